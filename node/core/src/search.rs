//! Which jobs a searched text matches. The node's listing and the command line's redrive share
//! this, so that a redrive moves what a search has shown.
//!
//! A record's text is compared as it is, and with JSON's escapes decoded. Unicode is not
//! normalised, so a decomposed letter does not match its composed form.

use crate::defaults::SEARCH_MAX_BYTES;
use crate::record::{RecordRef, header};
use alloc::string::String;
use core::fmt;

/// A text that is searched for, in any letter case. It is users' text, so `Debug` hides it.
#[derive(Clone)]
pub struct SearchText {
    folded: String,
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

/// Lower case, without the two differences that it leaves: Greek's sigma for the end of a word, and
/// the dot that stays of Turkish's capital İ.
fn fold_case(text: &str) -> String {
    let lower = text.to_lowercase();
    match lower.is_ascii() {
        true => lower,
        false => lower.replace('ς', "σ").replace("i\u{307}", "i"),
    }
}

/// The UTF-16 unit of the `\uXXXX` with which a text begins.
fn escaped_unit(text: &str) -> Option<u16> {
    let digits = text.strip_prefix("\\u")?.get(..4)?;
    u16::from_str_radix(digits, 16).ok()
}

/// The character of the JSON escape with which a text begins, and the escape's length in bytes.
fn escaped_char(text: &str) -> Option<(char, usize)> {
    if let Some(first) = escaped_unit(text) {
        let units = [first].into_iter().chain(escaped_unit(&text[6..]));
        let letter = char::decode_utf16(units).next()?.ok()?;
        return Some((letter, 6 * letter.len_utf16()));
    }

    let letter = match text[1..].chars().next()? {
        letter @ ('"' | '\\' | '/') => letter,
        'n' => '\n',
        'r' => '\r',
        't' => '\t',
        _ => return None,
    };
    Some((letter, 2))
}

/// Undoes the escapes of JSON, whose writers differ in what they escape: Python all but ASCII, Go
/// `&`, PHP `/`. The text need not be JSON; any other backslash stays.
fn unescape_json(mut text: &str) -> String {
    let mut plain = String::with_capacity(text.len());
    while let Some(backslash) = text.find('\\') {
        let (letter, len) = escaped_char(&text[backslash..]).unwrap_or(('\\', 1));
        plain.push_str(&text[..backslash]);
        plain.push(letter);
        text = &text[backslash + len..];
    }

    plain + text
}

impl SearchText {
    /// # Errors
    /// [`BadSearch`].
    pub fn new(text: &str) -> Result<Self, BadSearch> {
        if !(1..=SEARCH_MAX_BYTES).contains(&text.len()) {
            return Err(BadSearch);
        }

        Ok(Self {
            folded: fold_case(text),
        })
    }

    /// Whether the text is in the record's value, key, dedup id or producer's headers, or in the
    /// `reason` of its last failure or its death. Narad's other headers are left out: an order's
    /// number must not match an offset or a time.
    pub fn matches(&self, record: RecordRef<'_>, reason: Option<&str>) -> bool {
        let reasons = [
            reason.map(str::as_bytes),
            record.extras.header(header::REASON),
        ];
        let headers = record.extras.producers_headers();
        let mut parts = reasons
            .into_iter()
            .chain([
                record.key,
                record.extras.fields().dedup_id,
                Some(record.value),
            ])
            .flatten()
            .chain(headers.flat_map(|(name, value)| [name, value]));

        parts.any(|part| self.is_in(part))
    }

    fn is_in(&self, bytes: &[u8]) -> bool {
        let has_it = |text: &str| fold_case(text).contains(&self.folded);
        let text = String::from_utf8_lossy(bytes);

        has_it(&text) || (text.contains('\\') && has_it(&unescape_json(&text)))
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
            .dedup_id("id-9")
            .header(header::REASON, "no rate")
            .header(header::OFFSET, "4711")
            .header(header::DETAIL, "billing.py");
        record.key = Some(b"k-7".to_vec());

        for text in [
            "acme", "ΟΔΥΣ", "K-7", "ID-9", "tenant", "NORTH", "No Rate", "timeout",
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

        let record = Record::new(r#"["AT\u0026T", "https:\/\/a.b", "\u0130zmir", "C:\\new"]"#);
        for text in ["at&t", "https://a.b", "izmir", r"C:\new", r"\u0026"] {
            assert!(finds(text, &record), "{text}");
        }
    }

    #[test]
    fn what_is_no_whole_escape_stays() {
        for text in [
            "\\",
            "\\u12",
            "\\u12€",
            "\\é",
            "\\ud83d",
            "\\ud83d\\u12",
            "\\ude00x",
        ] {
            assert_eq!(unescape_json(text), text);
        }
    }

    #[test]
    fn an_empty_or_long_text_is_refused() {
        assert!(SearchText::new("").is_err());
        assert!(SearchText::new(&"x".repeat(SEARCH_MAX_BYTES)).is_ok());
        assert!(SearchText::new(&"x".repeat(SEARCH_MAX_BYTES + 1)).is_err());
    }
}
