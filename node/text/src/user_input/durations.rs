//! Durations in the notations of other tools, rewritten as numbers with units.

use super::number;
use crate::names::truncated_and_redacted;
use jiff::{Span, SpanRelativeTo};

/// Rewrites a length of time that has units, as `1h 30M 0s`, `PT1H30M` or `1:30:00`, for
/// [`narad_wire::duration::parse_duration`]. Unrecognised text is left unchanged, for that parser
/// to refuse.
pub(crate) fn normalize_duration(text: &str) -> Result<String, String> {
    let text = text.trim();
    // Refuse here, because the duration parser's error would quote overlong text or a token.
    if truncated_and_redacted(text) != text {
        return Err(format!(
            "'{}' is not a length of time",
            truncated_and_redacted(text)
        ));
    }

    if (text.starts_with(['P', 'p']) || text.contains(':'))
        && let Ok(span) = text.parse()
    {
        return span_in_seconds(span);
    }

    let mut rest = text;
    let mut normalized = String::new();
    // Each round takes one number and its unit.
    while !rest.is_empty() {
        let (digits, after) = rest.split_at(number::numeric_prefix_len(rest));
        let after = after.trim_start();
        let unit_len = after
            .find(|c: char| !c.is_alphabetic())
            .unwrap_or(after.len());
        let (unit, after) = after.split_at(unit_len);

        let Some(digits) =
            number::normalize_number_text(digits, false)?.filter(|_| !unit.is_empty())
        else {
            return Ok(text.into());
        };
        if unit == "M" {
            return Err(format!(
                "'{}' may be minutes or months; write m for minutes, or days as d",
                truncated_and_redacted(text)
            ));
        }

        normalized += &(digits + &unit.to_lowercase().replace(['µ', 'μ'], "u"));
        rest = after.trim_start_matches([' ', ',']);
    }
    Ok(normalized)
}

/// Writes a duration of ISO 8601, or a clock's `H:MM:SS`, as seconds with their fraction.
fn span_in_seconds(span: Span) -> Result<String, String> {
    let duration = span.to_duration(SpanRelativeTo::days_are_24_hours());
    let duration = duration.map_err(
        |_| "months and years have no fixed length; write days, as in P30D, or minutes, as in PT5M",
    )?;

    let seconds = duration.as_secs();
    Ok(match duration.subsec_nanos() {
        0 => format!("{seconds}s"),
        nanoseconds => format!("{seconds}s{nanoseconds}ns"),
    })
}
