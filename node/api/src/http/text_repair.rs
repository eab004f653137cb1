//! Repairs invalid text in a nack's body. The reason may be any output of a failed job, and must
//! not make the nack fail.

use narad_text::json::fields::{detect_compression, skip_whitespace_and_bom};
use std::fmt::Write;

/// Returns the body with invalid characters replaced by U+FFFD. In the strings of JSON, control
/// characters are escaped. `None` if it is compressed, or invalid before any reason has begun.
pub(super) fn replace_invalid_characters(body: &[u8]) -> Option<String> {
    let text = String::from_utf8_lossy(body);
    if detect_compression(body).is_some() || text.starts_with(char::REPLACEMENT_CHARACTER) {
        return None;
    }

    if !skip_whitespace_and_bom(&text).starts_with(['{', '[']) {
        return Some(text.into_owned());
    }

    let mut repaired = String::with_capacity(text.len());
    let mut rest = &*text;
    let mut is_in_string = false;
    while let Some(character) = rest.chars().next() {
        let mut length = character.len_utf8();
        match character {
            '\\' if is_in_string => {
                let (escape_length, replacement) = escape(rest);
                length = escape_length;
                repaired += replacement;
            }
            '\0'..' ' if is_in_string => {
                write!(repaired, "\\u{:04x}", u32::from(character)).ok()?
            }
            _ => {
                is_in_string ^= character == '"';
                repaired.push(character);
            }
        }
        rest = &rest[length..];
    }

    Some(repaired)
}

/// Returns the length of the JSON escape sequence at the start of `text`, and its valid
/// replacement.
fn escape(text: &str) -> (usize, &str) {
    let unit = |at: usize| {
        let digits = text.get(at..at + 6)?.strip_prefix("\\u")?;
        u16::from_str_radix(digits, 16)
            .ok()
            .filter(|_| !digits.starts_with('+'))
    };
    match (unit(0), unit(6)) {
        (Some(0xd800..0xdc00), Some(0xdc00..0xe000)) => (12, &text[..12]),
        (Some(0xd800..0xe000), _) => (6, "\u{fffd}"),
        (Some(_), _) => (6, &text[..6]),
        _ if text[1..].starts_with(['"', '\\', '/', 'b', 'f', 'n', 'r', 't']) => (2, &text[..2]),
        // A backslash that escapes nothing stands for itself.
        _ => (1, "\\\\"),
    }
}
