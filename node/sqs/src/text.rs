//! The characters that SQS takes.

use data_encoding::HEXLOWER_PERMISSIVE;
use std::ops::RangeInclusive;

/// Longest piece of a request that an error repeats.
const SHOWN_MAX_BYTES: usize = 300;

/// Whether XML can carry it.
pub(crate) const fn is_xml(c: char) -> bool {
    !matches!(c, '\0'..='\x08' | '\x0b' | '\x0c' | '\x0e'..='\x1f' | '\u{fffe}' | '\u{ffff}')
}

/// Whether it may be in a message.
pub(crate) fn is_message_text(text: &str) -> bool {
    // Without an early exit, the common case is vectorised.
    let is_plain = |all, byte: u8| all & (byte >= b' ') & (byte != 0xef);
    text.bytes().fold(true, is_plain) || text.chars().all(is_xml)
}

/// The text of these bytes, if it may be in a message.
pub(crate) fn message_text(bytes: &[u8]) -> Option<&str> {
    str::from_utf8(bytes)
        .ok()
        .filter(|text| is_message_text(text))
}

/// Whether it may name a queue, a batch's entry or a permission.
pub(crate) fn is_name(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    (1..=80).contains(&text.len()) && text.bytes().all(is_allowed)
}

/// A whole number within a range, also as those write it who keep numbers as floats: `30.0`, `3e1`.
pub(crate) fn whole_number(text: &str, range: &RangeInclusive<u32>) -> Result<u32, String> {
    let least = *range.start();
    let most = *range.end();
    match text.trim().parse::<f64>() {
        Ok(number) if number.fract() == 0.0 && (least.into()..=most.into()).contains(&number) => {
            Ok(number as u32)
        }
        _ => Err(format!(
            "it must be a whole number from {least} to {most}, not {:?}",
            shown(text)
        )),
    }
}

pub(crate) fn shown(text: &str) -> &str {
    &text[..text.floor_char_boundary(SHOWN_MAX_BYTES)]
}

pub(crate) fn hex(bytes: &[u8]) -> String {
    HEXLOWER_PERMISSIVE.encode(bytes)
}

pub(crate) fn unhex<const N: usize>(text: &str) -> Option<[u8; N]> {
    let bytes = HEXLOWER_PERMISSIVE.decode(text.as_bytes()).ok()?;
    bytes.try_into().ok()
}
