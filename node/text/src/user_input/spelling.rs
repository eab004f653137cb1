//! Detects whether a name is a variant spelling or a typo of a known name.

/// The longest input that is checked for typos. A longer one resembles no known name.
const NAME_MAX_BYTES: usize = 64;
/// Known names at least this long match with up to two typos. Shorter ones would match unrelated
/// words.
const TWO_SLIPS_BYTES: usize = 9;
/// Suffixes that denote a unit or a plural.
const UNITS: [&str; 15] = [
    "s",
    "ms",
    "us",
    "ns",
    "sec",
    "secs",
    "seconds",
    "millis",
    "milliseconds",
    "min",
    "minutes",
    "hours",
    "days",
    "bytes",
    "mb",
];

/// A name normalised for typo matching: without case and punctuation, and both with and without its
/// unit suffix.
pub(crate) struct NormalizedName {
    whole: String,
    forms: Vec<String>,
}

/// How a name differs from a known one, the closest first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum MisspellingKind {
    /// The names differ only in case and punctuation.
    Style,
    /// The names differ only in a unit suffix or a plural ending.
    Ending,
    /// A letter is missing, added, wrong or swapped with the next.
    Typo,
    /// Both a typo and a different suffix.
    TypoAndEnding,
}

fn fold(name: &str) -> String {
    name.chars()
        .filter(|c| c.is_alphanumeric())
        .flat_map(char::to_lowercase)
        .collect()
}

impl NormalizedName {
    /// Normalises a known name, which may end in a unit or a plural, for typo matching.
    pub(crate) fn of_known_name(name: &str) -> Self {
        let bare = ["_ms", "_bytes", "s"]
            .into_iter()
            .find_map(|unit| name.strip_suffix(unit));
        Self {
            whole: fold(name),
            forms: [name].into_iter().chain(bare).map(fold).collect(),
        }
    }

    /// Normalises a name that a user typed. Its first word counts too, as in `headers[trace]`,
    /// `&amp;delay` and `delay%3D5s`.
    pub(crate) fn of_user_input(name: &str) -> Self {
        let first_word = name
            .trim_start_matches("amp;")
            .split(|c: char| !c.is_alphanumeric() && !matches!(c, '_' | '-'))
            .find(|word| !word.is_empty());
        let words = [name]
            .into_iter()
            .chain(first_word.filter(|word| *word != name));
        let mut forms = Vec::new();
        for word in words.filter(|word| word.len() <= NAME_MAX_BYTES).map(fold) {
            let bare = UNITS.iter().filter_map(|unit| word.strip_suffix(unit));
            forms.extend(bare.map(str::to_owned));
            forms.push(word);
        }
        Self {
            whole: fold(name),
            forms,
        }
    }

    /// How this name is a misspelling of `known`; `None` if it is an unrelated word.
    pub(crate) fn classify_misspelling(&self, known: &Self) -> Option<MisspellingKind> {
        let any = |alike: fn(&str, &str) -> bool| {
            self.forms
                .iter()
                .any(|form| known.forms.iter().any(|known| alike(form, known)))
        };
        if self.whole == known.whole {
            Some(MisspellingKind::Style)
        } else if any(|form, known| form == known) {
            Some(MisspellingKind::Ending)
        } else if is_slip(&self.whole, &known.whole) {
            Some(MisspellingKind::Typo)
        } else {
            any(is_slip).then_some(MisspellingKind::TypoAndEnding)
        }
    }
}

fn is_slip(given: &str, known: &str) -> bool {
    let most = if known.len() < TWO_SLIPS_BYTES { 1 } else { 2 };
    if known.len() < 3 || given.len().abs_diff(known.len()) > most {
        return false;
    }
    // A different first letter is not treated as a typo: `relay` is not `delay`, and `leader` is
    // not `header`.
    let begins_alike = match (given.as_bytes(), known.as_bytes()) {
        ([a, b, ..], [x, y, ..]) => a == x || a == y || b == x,
        _ => false,
    };
    begins_alike && strsim::osa_distance(given, known) <= most
}

/// The known name that was probably meant.
pub fn closest_known_name<'a>(
    given: &str,
    known: impl IntoIterator<Item = &'a str>,
) -> Option<&'a str> {
    let given = NormalizedName::of_user_input(given);
    let near = known.into_iter().filter_map(|name| {
        Some((
            given.classify_misspelling(&NormalizedName::of_known_name(name))?,
            name.len(),
            name,
        ))
    });
    near.min().map(|(.., name)| name)
}

/// A "did you mean" suffix for an error message, with the [`closest_known_name`] known name; empty
/// if none is close.
pub fn did_you_mean_hint<'a>(given: &str, known: impl IntoIterator<Item = &'a str>) -> String {
    closest_known_name(given, known)
        .map(|name| format!("; did you mean {name}?"))
        .unwrap_or_default()
}
