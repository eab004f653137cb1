//! Which jobs a searched text matches. The node's listing and the command line's redrive share
//! this, so that a redrive moves what a search has shown.

use crate::defaults::SEARCH_MAX_BYTES;
use crate::record::{RecordRef, header};
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt::{self, Write};

/// A text that is searched for, in any letter case. It is users' text, so `Debug` hides it.
#[derive(Clone)]
pub struct SearchText {
    /// The ways to write it, in lower case.
    spellings: Vec<String>,
}

impl fmt::Debug for SearchText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SearchText").finish_non_exhaustive()
    }
}

/// A searched text is empty or too long.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BadSearch;

impl fmt::Display for BadSearch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a searched text has 1 to {SEARCH_MAX_BYTES} bytes")
    }
}

impl core::error::Error for BadSearch {}

/// Greek has a second small sigma for the end of a word, and a searched text may end anywhere.
fn fold_case(text: &str) -> String {
    let lower = text.to_lowercase();
    match lower.contains('ς') {
        true => lower.replace('ς', "σ"),
        false => lower,
    }
}

/// The text as it stands in a string of JSON whose writer escapes all but ASCII, as Python's does.
fn escape_as_json(text: &str) -> String {
    let mut escaped = String::new();
    for unit in text.encode_utf16() {
        let _ = match u8::try_from(unit).map(char::from) {
            Ok(plain @ ('"' | '\\')) => write!(escaped, "\\{plain}"),
            Ok(plain) if plain.is_ascii() => write!(escaped, "{plain}"),
            _ => write!(escaped, "\\u{unit:04x}"),
        };
    }

    escaped
}

/// The text with a capital at the start of each word, as names are written.
fn capitalise(text: &str) -> String {
    let mut capitalised = String::new();
    let mut is_in_word = false;
    for letter in text.chars() {
        match is_in_word {
            true => capitalised.extend(letter.to_lowercase()),
            false => capitalised.extend(letter.to_uppercase()),
        }
        is_in_word = letter.is_alphabetic();
    }

    capitalised
}

impl SearchText {
    /// # Errors
    /// [`BadSearch`].
    pub fn new(text: &str) -> Result<Self, BadSearch> {
        if !(1..=SEARCH_MAX_BYTES).contains(&text.len()) {
            return Err(BadSearch);
        }

        // An escape hides its letter's case, so each usual case is a spelling of its own.
        let cases = [
            text.into(),
            text.to_lowercase(),
            text.to_uppercase(),
            capitalise(text),
        ];
        let escaped = cases.iter().map(|case| fold_case(&escape_as_json(case)));
        let mut spellings: Vec<_> = escaped.chain([fold_case(text)]).collect();
        spellings.sort_unstable();
        spellings.dedup();

        Ok(Self { spellings })
    }

    /// Whether the text is in the record's value, key or producer's headers, or in the `reason` of
    /// its last failure or its death. Narad's other headers are left out: an order's number must
    /// not match an offset or a time.
    pub fn matches(&self, record: RecordRef<'_>, reason: Option<&str>) -> bool {
        let reasons = [
            reason.map(str::as_bytes),
            record.extras.header(header::REASON),
        ];
        let headers = record.extras.producers_headers();
        let mut parts = reasons
            .into_iter()
            .chain([record.key, Some(record.value)])
            .flatten()
            .chain(headers.flat_map(|(name, value)| [name, value]));

        parts.any(|part| self.is_in(part))
    }

    fn is_in(&self, bytes: &[u8]) -> bool {
        let text = fold_case(&String::from_utf8_lossy(bytes));
        let mut spellings = self.spellings.iter();
        spellings.any(|spelling| text.contains(spelling.as_str()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::Record;

    fn finds(text: &str, record: &Record) -> bool {
        let search = SearchText::new(text).unwrap();
        search.matches(record.as_ref(), Some("Timeout"))
    }

    #[test]
    fn a_text_is_found_in_any_case_and_in_each_part_that_users_wrote() {
        let mut record = Record::new(&b"\xff ACME \xce\x9f\xce\x94\xce\xa5\xce\xa3\xce\xa3"[..])
            .header("tenant", "north")
            .header(header::REASON, "no rate")
            .header(header::OFFSET, "4711")
            .header(header::DETAIL, "billing.py");
        record.key = Some(b"k-7".to_vec());

        for text in [
            "acme", "ΟΔΥΣ", "K-7", "tenant", "NORTH", "No Rate", "timeout",
        ] {
            assert!(finds(text, &record), "{text}");
        }
        for text in ["4711", "billing", "narad", "acmes", ".*"] {
            assert!(!finds(text, &record), "{text}");
        }
    }

    #[test]
    fn a_name_is_found_in_json_that_escapes_it() {
        let record = Record::new(r#"{"name": "\u00c9mile M\u00FCller \"\ud83d\ude00\""}"#);

        for text in ["Émile Müller", "émile müller", "MÜLLER", "\"😀\""] {
            assert!(finds(text, &record), "{text}");
        }
        assert!(!finds("Möller", &record));
    }

    #[test]
    fn an_empty_or_long_text_is_refused() {
        assert!(SearchText::new("").is_err());
        assert!(SearchText::new(&"x".repeat(SEARCH_MAX_BYTES)).is_ok());
        assert!(SearchText::new(&"x".repeat(SEARCH_MAX_BYTES + 1)).is_err());
    }
}
