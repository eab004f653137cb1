//! Numbers as people and programs write them.
//!
//! Invariants: a separator that could mark either thousands or a fraction is refused, never
//! guessed.

use crate::names::truncated_and_redacted;

/// Whether `mark` is placed like a thousands separator, as in `1,234,567`.
fn is_grouped(text: &str, mark: char) -> bool {
    let is_digits = |group: &str| group.bytes().all(|byte| byte.is_ascii_digit());
    text.split_once(mark).is_some_and(|(first, rest)| {
        (1..=3).contains(&first.len())
            && is_digits(first)
            && !first.starts_with('0')
            && rest
                .split(mark)
                .all(|group| group.len() == 3 && is_digits(group))
    })
}

/// The length of the number that a text begins with.
pub(crate) fn numeric_prefix_len(text: &str) -> usize {
    let digits = |text: &str| text.bytes().take_while(u8::is_ascii_digit).count();
    let is_part = |byte: &u8| byte.is_ascii_digit() || b"+.,_".contains(byte);
    let mantissa = text.bytes().take_while(is_part).count();
    // An unescaped + in a query arrives as a blank.
    let exponent = text[mantissa..].strip_prefix(['e', 'E']);
    let exponent = exponent.map(|rest| rest.strip_prefix(['+', '-', ' ']).unwrap_or(rest));
    match exponent.filter(|rest| mantissa > 0 && digits(rest) > 0) {
        Some(rest) => text.len() - rest.len() + digits(rest),
        None => mantissa,
    }
}

/// Normalises a typed number to plain digits, with a point only if it has a fraction; `None` if the
/// text is no number. With `is_count` no unit follows, so `1,000` is a thousand and `1.000` is
/// ambiguous.
pub(crate) fn normalize_number_text(text: &str, is_count: bool) -> Result<Option<String>, String> {
    let text = text.trim();
    if text.is_empty() || numeric_prefix_len(text) < text.len() {
        return Ok(None);
    }

    let digits = text.strip_prefix('+').unwrap_or(text).replace('_', "");
    let separator = [',', '.']
        .into_iter()
        .find(|separator| is_grouped(&digits, *separator));
    let digits = match (separator, is_count) {
        // A number has only one decimal point, so repeated separators mark thousands.
        (Some(separator), _) if digits.matches(separator).count() > 1 => {
            digits.replace(separator, "")
        }
        (Some(','), true) => digits.replace(',', ""),
        (Some(separator @ ','), false) | (Some(separator), true) => {
            let thousands = digits.replace(separator, "");
            let fraction = digits
                .replace(separator, ".")
                .parse::<f64>()
                .unwrap_or_default();
            return Err(format!(
                "'{text}' is ambiguous; write {thousands} or {fraction}"
            ));
        }
        // Any other comma is a decimal point, and a blank is an exponent's + from a query.
        _ => digits.replace(',', ".").replace(' ', "+"),
    };

    // A float would round the last digits of a large whole number.
    if let Ok(whole) = digits.strip_suffix(".0").unwrap_or(&digits).parse::<u64>() {
        return Ok(Some(whole.to_string()));
    }
    let number = digits
        .parse::<f64>()
        .ok()
        .filter(|number| number.is_finite() && number.is_sign_positive());
    Ok(number.map(|number| number.to_string()))
}

/// Parses a non-negative integer. A fractional value is rounded up if it is at least
/// `fractions_from`, and refused otherwise.
pub(crate) fn parse_rounded_up(text: &str, fractions_from: u64) -> Result<u64, String> {
    if let Ok(whole) = text.parse() {
        return Ok(whole);
    }
    let wrong = |problem| format!("'{}' {problem}", truncated_and_redacted(text.trim()));
    let Some(digits) = normalize_number_text(text, true)? else {
        return Err(wrong(
            match text.trim().strip_prefix('-').map(numeric_prefix_len) {
                Some(1..) => "is negative",
                _ => "is not a number",
            },
        ));
    };
    let whole = digits
        .split('.')
        .next()
        .and_then(|whole| whole.parse::<u64>().ok());
    match whole.ok_or_else(|| wrong("is too large"))? {
        whole if !digits.contains('.') => Ok(whole),
        whole if whole >= fractions_from => Ok(whole.saturating_add(1)),
        _ => Err(wrong("is not a whole number")),
    }
}

/// A whole number, as in `5000`, `+5000`, `5000.0`, `5e3`, `5_000` or `5,000`.
pub fn parse_integer<T: TryFrom<u64>>(text: &str) -> Result<T, String> {
    let number = parse_rounded_up(text, u64::MAX)?;
    T::try_from(number).map_err(|_| format!("{number} is too large"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_whole_number_is_taken_in_any_notation_that_has_one_meaning() {
        for text in "5000|+5000| 5000\r|5000.0|5e3|5E+03|5e 03|0.5e4|5_000|5,000|5000,00".split('|')
        {
            assert_eq!(parse_integer(text), Ok(5_000_u32), "{text}");
        }
        assert_eq!(parse_integer("1.000.000"), Ok(1_000_000_u32));
        assert_eq!(parse_integer("9007199254740993.0"), Ok((1_u64 << 53) + 1));

        for (text, cause) in [
            ("1.000", "write 1000 or 1"),
            ("1.5", "not a whole number"),
            ("1,5", "not a whole number"),
            ("5e-1", "not a whole number"),
            ("-1", "negative"),
            ("1e10", "too large"),
            ("1e30", "too large"),
            ("1,00,0", "not a number"),
            ("0x10", "not a number"),
            ("1 2", "not a number"),
            ("inf", "not a number"),
            ("", "not a number"),
        ] {
            assert!(
                parse_integer::<u32>(text).unwrap_err().contains(cause),
                "{text}"
            );
        }
    }
}
