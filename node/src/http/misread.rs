//! What is said of a request or a line that is not understood.

/// Characters of a user's text that a message quotes.
const QUOTED_CHARS: usize = 64;

/// What was not understood, and what to do next.
#[derive(Clone)]
pub(crate) struct Misread {
    pub(crate) message: String,
    pub(crate) hint: String,
}

impl Misread {
    pub(crate) fn new(message: impl Into<String>, hint: impl Into<String>) -> Self {
        Self {
            message: message.into(),
            hint: hint.into(),
        }
    }

    /// Says where it is.
    pub(super) fn at(mut self, place: impl std::fmt::Display) -> Self {
        self.message = format!("{place}: {}", self.message);
        self
    }
}

pub(super) fn quoted(text: &str) -> String {
    format!("{:?}", text.chars().take(QUOTED_CHARS).collect::<String>())
}

/// The one value of fields that mean the same.
pub(super) fn agreed<T: PartialEq, const N: usize>(
    fields: [(&str, Option<T>); N],
) -> Result<Option<T>, Misread> {
    let mut given = fields
        .into_iter()
        .filter_map(|(name, value)| Some((name, value?)));
    let Some((name, value)) = given.next() else {
        return Ok(None);
    };
    match given.find(|(_, other)| *other != value) {
        Some((other, _)) => Err(Misread::new(
            format!("{name} and {other} mean the same, and differ"),
            "send only one of them",
        )),
        None => Ok(Some(value)),
    }
}
