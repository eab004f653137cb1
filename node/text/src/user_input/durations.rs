//! Durations in the notations of other tools, rewritten as numbers with units.

use super::number;
use crate::names::truncated_and_redacted;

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

    let rewritten = match text.strip_prefix(['P', 'p']) {
        Some(period) => iso(&period.to_ascii_lowercase())?,
        None => clock(text),
    };

    let mut rest = rewritten.as_deref().unwrap_or(text);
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

/// Rewrites the part of an ISO 8601 duration after its `P`. An `m` before the `t` means months.
fn iso(period: &str) -> Result<Option<String>, String> {
    let (days, time) = period.split_once('t').unwrap_or((period, ""));
    if !period.starts_with(|c: char| c == 't' || c.is_ascii_digit()) {
        return Ok(None);
    }
    // Some libraries write every part, as in P0Y0M0DT0H5M0S.
    let days = days.trim_start_matches("0y").trim_start_matches("0m");
    if days.contains(['y', 'm']) {
        return Err(
            "months and years have no fixed length; write days, as in P30D, or minutes, as in PT5M"
                .into(),
        );
    }
    Ok(Some(format!("{days}{time}").replace(',', ".")))
}

/// `H:MM:SS`, as Python and .NET print it, with their days in front: `2 days, 0:05:00` and
/// `2.00:05:00`.
fn clock(text: &str) -> Option<String> {
    let [front, minutes, seconds] = text.split(':').collect::<Vec<_>>()[..] else {
        return None;
    };
    let is_sexagesimal = |part: &str| part.split('.').next().is_some_and(|whole| whole.len() == 2);
    (is_sexagesimal(minutes) && is_sexagesimal(seconds))
        .then(|| format!("{}h{minutes}m{seconds}s", front.replacen('.', "d", 1)))
}
