//! The error for a request or input line that cannot be parsed.

/// Most characters of a user's input that an error message quotes.
const QUOTED_CHARS: usize = 64;

/// A parse error, with a hint on how to fix the input.
#[derive(Clone)]
pub struct InputError {
    pub message: String,
    pub hint: String,
}

impl InputError {
    pub fn new(message: impl Into<String>, hint: impl Into<String>) -> Self {
        Self {
            message: message.into(),
            hint: hint.into(),
        }
    }

    /// An empty value usually comes from an unset variable, so it must not count as absent.
    pub fn empty_value(name: &str) -> Self {
        Self::new(
            format!("{name} has no value"),
            format!("give {name} a value, or leave it out"),
        )
    }

    /// Adds the error's location in the input to the message.
    pub fn with_location(mut self, place: impl std::fmt::Display) -> Self {
        self.message = format!("{place}: {}", self.message);
        self
    }
}

pub fn quote_truncated(text: &str) -> String {
    format!("{:?}", text.chars().take(QUOTED_CHARS).collect::<String>())
}

/// Returns the value of a group of alias fields. Fails if they conflict.
pub fn merge_alias_fields<T: PartialEq, const N: usize>(
    fields: [(&str, Option<T>); N],
) -> Result<Option<T>, InputError> {
    let mut given = fields
        .into_iter()
        .filter_map(|(name, value)| Some((name, value?)));
    let Some((name, value)) = given.next() else {
        return Ok(None);
    };
    match given.find(|(_, other)| *other != value) {
        Some((other, _)) => Err(InputError::new(
            format!("{name} and {other} mean the same, and differ"),
            "send only one of them",
        )),
        None => Ok(Some(value)),
    }
}
