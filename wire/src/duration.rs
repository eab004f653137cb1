//! Parses and formats human-readable durations and retry backoffs.

use narad_core::leases::Backoff;
use std::time::Duration;

/// Parses a length of time as `500ms`, `30s`, `1h30m` or `7d`, in ms. A bare number counts in
/// `bare_ms`.
///
/// # Errors
/// A message for the user if the text is not a duration.
pub fn parse_duration(text: &str, bare_ms: u64) -> Result<u64, String> {
    let text = text.trim();
    let ms = match text.parse::<u64>() {
        Ok(number) => number.checked_mul(bare_ms),
        // Reject `5M` as ambiguous: humantime reads five months, but users may mean minutes.
        Err(_) if text.contains('M') => None,
        // Round up to whole ms, so that a tiny duration does not become 0, which often means "no
        // limit".
        Err(_) => humantime::parse_duration(text)
            .ok()
            .and_then(|time| time.as_nanos().div_ceil(1_000_000).try_into().ok()),
    };
    ms.ok_or_else(|| format!("'{text}' is not a length of time; write 500ms, 30s, 15m, 2h or 7d"))
}

/// Parses a retry backoff: `1s..10m`, or one length of time for a constant wait. Empty, `0` and
/// `none` mean none.
///
/// # Errors
/// A message for the user if the text is not a backoff.
pub fn parse_backoff(text: &str) -> Result<Option<Backoff>, String> {
    if ["", "0", "none"].contains(&text.trim()) {
        return Ok(None);
    }
    let (min, max) = text.split_once("..").unwrap_or((text, text));
    // Require a unit, because users could mean seconds or minutes by a bare number.
    let has_unit = |part: &str| part.trim().parse::<u64>().is_err();
    match (parse_duration(min, 1), parse_duration(max, 1)) {
        (Ok(min_ms), Ok(max_ms)) if has_unit(min) && has_unit(max) => {
            Ok(Some(Backoff { min_ms, max_ms }))
        }
        _ => Err(format!(
            "'{}' is not a retry backoff; write the shortest and the longest wait, as in 1s..10m",
            text.chars()
                .take(40)
                .flat_map(char::escape_debug)
                .collect::<String>()
        )),
    }
}

/// Formats a retry backoff in the syntax that [`parse_backoff`] accepts.
pub fn show_backoff(backoff: Backoff) -> String {
    let show = |ms| humantime::format_duration(Duration::from_millis(ms));
    format!("{}..{}", show(backoff.min_ms), show(backoff.max_ms)).replace(' ', "")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backoff_is_read_as_it_is_shown_and_a_typo_is_refused() {
        for (text, shown) in [
            ("1s..10m", "1s..10m"),
            (" 500ms .. 90m ", "500ms..1h30m"),
            ("5s", "5s..5s"),
        ] {
            let backoff = parse_backoff(text).unwrap().unwrap();
            assert_eq!(show_backoff(backoff), shown);
            assert_eq!(parse_backoff(shown), Ok(Some(backoff)));
        }

        assert_eq!(parse_backoff(""), Ok(None));
        for typo in [
            "1s-10m",
            "1s...10m",
            "..10m",
            "1s..",
            "1..10m",
            "30",
            "1s..10M",
            "1s..2s..3s",
        ] {
            assert!(
                parse_backoff(typo).unwrap_err().contains("1s..10m"),
                "{typo}"
            );
        }
    }
}
