//! Sizes, rates and durations as people write and read them.
//!
//! Invariants: a unit is never guessed. `KiB MiB GiB TiB` are powers of 1024, `KB MB GB TB` powers
//! of 1000, a bare number is bytes; anything else is refused with an example.

use crate::names::truncated_and_redacted;
use crate::user_input::{durations, number};
use narad_wire::duration::{parse_backoff, parse_duration};

/// Smallest number of ms whose fraction is rounded up. A smaller fractional value suggests that
/// seconds were meant.
const MS_FRACTIONS_FROM: u64 = 100;
/// Smallest timestamp whose fraction is rounded up. As ms, it is in 1973.
const POINT_FRACTIONS_FROM: u64 = 100_000_000_000;

const UNITS: [(&str, u64); 15] = [
    ("b", 1),
    ("byte", 1),
    ("bytes", 1),
    ("ki", 1 << 10),
    ("mi", 1 << 20),
    ("gi", 1 << 30),
    ("ti", 1 << 40),
    ("kib", 1 << 10),
    ("mib", 1 << 20),
    ("gib", 1 << 30),
    ("tib", 1 << 40),
    ("kb", 1_000),
    ("mb", 1_000_000),
    ("gb", 1_000_000_000),
    ("tb", 1_000_000_000_000),
];

/// Parses a size as `1536`, `1.5KiB`, `64 MiB`, `2GB`; bytes.
///
/// # Errors
/// A sentence for the user when it is no size or does not fit.
pub fn parse_size(text: &str) -> Result<u64, String> {
    let not_a_size = || {
        format!(
            "'{}' is not a size; write 4096, 64KiB, 1.5GiB or 2GB",
            truncated_and_redacted(text)
        )
    };

    let (digits, unit) = text
        .trim()
        .split_at(number::numeric_prefix_len(text.trim()));
    let unit = unit.trim().to_ascii_lowercase();
    if unit.is_empty() && !digits.is_empty() {
        return number::parse_integer(digits);
    }

    let number = number::normalize_number_text(digits, false)?.ok_or_else(not_a_size)?;
    if let "k" | "m" | "g" | "t" = unit.as_str() {
        let unit = unit.to_uppercase();
        return Err(format!(
            "'{number}{unit}' is ambiguous; write {number}{unit}iB for powers of 1024, or {number}{unit}B"
        ));
    }
    let (_, factor) = *UNITS
        .iter()
        .find(|(name, _)| *name == unit)
        .ok_or_else(not_a_size)?;

    // A whole number is multiplied exactly, since a float would round a large one.
    if let Ok(whole) = number.parse::<u64>() {
        return whole.checked_mul(factor).ok_or_else(not_a_size);
    }
    let fraction: f64 = number.parse().map_err(|_| not_a_size())?;
    let bytes = fraction * factor as f64;
    // 2^63 is exact as a float; beyond it a conversion would saturate silently.
    if !(0.0..9_223_372_036_854_775_808.0).contains(&bytes) {
        return Err(not_a_size());
    }
    Ok(bytes as u64)
}

/// Parses a rate as `2MiB/s` or `500KB`; bytes a second. `unlimited` and `0` are 0.
///
/// # Errors
/// A sentence for the user when it is no rate.
pub fn parse_byte_rate_limit(text: &str) -> Result<u64, String> {
    let trimmed = text.trim();
    if trimmed.eq_ignore_ascii_case("unlimited") || trimmed.eq_ignore_ascii_case("none") {
        return Ok(0);
    }
    match number::numeric_prefix_len(trimmed) {
        0 => Err(format!(
            "'{}' is not a rate; write 50MiB/s, 500KB/s or unlimited",
            truncated_and_redacted(text)
        )),
        _ => parse_byte_rate(trimmed),
    }
}

/// Parses a rate in bytes per second like [`parse_byte_rate_limit`], but 0 does not mean
/// `unlimited`.
///
/// # Errors
/// A sentence for the user when it is no rate.
pub fn parse_byte_rate(text: &str) -> Result<u64, String> {
    let text = text.trim();
    if text.ends_with("bps") || text.ends_with("bit/s") {
        return Err(format!(
            "'{}' counts bits; write bytes a second, as in 50MiB/s",
            truncated_and_redacted(text)
        ));
    }
    parse_size(
        text.strip_suffix("/s")
            .or_else(|| text.strip_suffix("ps"))
            .unwrap_or(text),
    )
}

/// Parses a length of time with a unit, or a number of ms; ms.
///
/// # Errors
/// A sentence for the user when it is none or does not fit.
pub fn parse_ms<T: TryFrom<u64>>(text: &str) -> Result<T, String> {
    let ms = match number::normalize_number_text(text, true)? {
        Some(_) => number::parse_rounded_up(text, MS_FRACTIONS_FROM)
            .map_err(|why| format!("{why} of ms; add a unit, as in 1.5s"))?,
        None => parse_duration(&durations::normalize_duration(text)?, 1)?,
    };
    T::try_from(ms).map_err(|_| format!("'{}' is too long", truncated_and_redacted(text)))
}

/// Parses a duration into ms. Any value but 0 needs a unit, since some queue systems count in
/// seconds and others in ms.
///
/// # Errors
/// A message for the user if the text is invalid.
pub fn parse_duration_requiring_unit(text: &str) -> Result<u64, String> {
    match number::normalize_number_text(text, true)? {
        Some(bare) if bare != "0" => Err(format!(
            "time unit needed; write it with its unit, as in {bare}s or {bare}ms"
        )),
        _ => parse_ms(text),
    }
}

/// Rewrites a retry backoff in the notation that nodes take.
///
/// # Errors
/// A message for the user if the text is invalid.
pub fn normalize_backoff_text(text: &str) -> Result<String, String> {
    // In a backoff range typed with three dots, the third would otherwise be parsed as the
    // maximum's decimal point.
    let mark = if text.contains("...") { "..." } else { ".." };
    let ends: Result<Vec<_>, _> = text
        .split(mark)
        .map(durations::normalize_duration)
        .collect();
    let plain = ends?.join(mark);
    parse_backoff(&plain).map(|_| plain)
}

/// Parses the number of a field or setting, whose name ends in its unit.
///
/// # Errors
/// A message for the user if the text is invalid.
pub fn parse_in_unit_of_setting(name: &str, text: &str) -> Result<u64, String> {
    if let Ok(whole) = text.parse() {
        return Ok(whole);
    }
    match name {
        _ if text.trim_start().starts_with('-') => number::parse_integer(text),
        "at_ms" | "time_ms" | "timestamp_ms" => {
            number::parse_rounded_up(text, POINT_FRACTIONS_FROM)
        }
        _ if name.ends_with("_ms") => parse_ms(text),
        _ if name.ends_with("_bytes") || name == "memory" => parse_size(text),
        "bytes_per_s" => parse_byte_rate_limit(text),
        _ if name.ends_with("_bytes_per_s") => parse_byte_rate(text),
        _ => number::parse_integer(text),
    }
}

/// Parses a length of time with a unit, or a number of seconds.
///
/// # Errors
/// A message for the user if the text is invalid.
pub fn parse_seconds(text: &str) -> Result<std::time::Duration, String> {
    let ms = match number::normalize_number_text(text, true)? {
        Some(seconds) => parse_ms(&format!("{seconds}s")),
        None => parse_ms(text),
    };
    ms.map(std::time::Duration::from_millis)
}

/// Bytes in at most four digits and a binary unit: `0 B`, `999 B`, `1.5 KiB`, `12.3 GiB`.
pub fn format_size(bytes: u64) -> String {
    const NAMES: [&str; 6] = ["KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
    if bytes < 1024 {
        return format!("{bytes} B");
    }
    let mut value = bytes as f64 / 1024.0;
    let mut name = 0;
    while value >= 1023.95 && name + 1 < NAMES.len() {
        value /= 1024.0;
        name += 1;
    }
    if value < 99.95 {
        format!("{value:.1} {}", NAMES[name])
    } else {
        format!("{value:.0} {}", NAMES[name])
    }
}

/// Formats a sum of sizes, of which some are unknown unless it `is_whole`.
pub fn format_partly_known_size(bytes: u64, is_whole: bool) -> String {
    match (is_whole, bytes) {
        (true, _) => format_size(bytes),
        (false, 0) => "size not known yet".into(),
        (false, _) => format!("at least {}", format_size(bytes)),
    }
}

/// The average rate in bytes per second.
pub fn average_bytes_per_s(bytes: u64, took: std::time::Duration) -> u64 {
    (bytes as f64 / took.as_secs_f64().max(0.001)) as u64
}

/// Formats bytes per second, in the units of [`format_size`].
pub fn format_rate(bytes_per_s: u64) -> String {
    format!("{}/s", format_size(bytes_per_s))
}

/// Microseconds as `870 us`, `4.31 ms`, `1.20 s`.
pub fn format_micros(us: u64) -> String {
    match us {
        0..1_000 => format!("{us} us"),
        1_000..1_000_000 => format!("{:.2} ms", us as f64 / 1e3),
        _ => format!("{:.2} s", us as f64 / 1e6),
    }
}

/// Milliseconds as `950 ms`, `12.5 s`, `3m05s`, `2h07m`.
pub fn format_millis(ms: u64) -> String {
    let seconds = ms / 1_000;
    match seconds {
        0 => format!("{ms} ms"),
        1..60 => format!("{:.1} s", ms as f64 / 1e3),
        60..3_600 => format!("{}m{:02}s", seconds / 60, seconds % 60),
        _ => format!("{}h{:02}m", seconds / 3_600, seconds % 3_600 / 60),
    }
}

/// As [`format_millis`], but never rounded, for a time that somebody has set.
pub fn format_exact_millis(ms: u64) -> String {
    let step_ms = match ms / 1_000 {
        0 => 1,
        1..60 => 100,
        60..3_600 => 1_000,
        _ => 60_000,
    };
    match ms.is_multiple_of(step_ms) {
        true => format_millis(ms),
        false => humantime::format_duration(std::time::Duration::from_millis(ms)).to_string(),
    }
}

/// A whole number with its thousands set apart: `1,234,567`.
pub fn format_count(number: u64) -> String {
    let digits = number.to_string();
    let mut out = String::with_capacity(digits.len() + digits.len() / 3);
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            out.push(',');
        }
        out.push(digit);
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lengths_of_time_take_units_and_bare_numbers_keep_theirs() {
        for (text, ms) in [
            ("250", 250),
            ("7d", 604_800_000),
            ("1h30m", 5_400_000),
            (" 1.5 s", 1_500),
            ("1us", 1),
            ("5e3", 5_000),
            ("1500.25", 1_501),
            ("+5 S", 5_000),
            ("1,5s", 1_500),
            ("1_500MS", 1_500),
            ("1h0m0.5s", 3_600_500),
            ("500µs", 1),
            ("PT5M", 300_000),
            ("P0Y0M1DT1H0M0,5S", 90_000_500),
            ("0:05:00", 300_000),
            ("1 day, 0:00:01.500000", 86_401_500),
            ("1 Hour, 30 Minutes", 5_400_000),
        ] {
            assert_eq!(parse_ms::<u64>(text), Ok(ms), "{text}");
        }

        assert_eq!(parse_seconds("90"), parse_seconds("1m30s"));
        for text in ["", "5M", "-1s", "1.5", "7 apples", "50d"] {
            assert!(parse_ms::<u32>(text).is_err(), "{text}");
        }
    }

    #[test]
    fn what_has_two_meanings_is_refused_with_both() {
        for (parsed, cause) in [
            (parse_ms("5M"), "minutes or months"),
            (parse_ms("P5M"), "no fixed length"),
            (parse_ms("1,500s"), "1500 or 1.5"),
            (parse_ms("5:00"), "not a length of time"),
            (parse_ms("PT"), "not a length of time"),
            (parse_duration_requiring_unit("5.0"), "5s or 5ms"),
            (parse_size("2G"), "2GiB"),
            (parse_size("1,024MiB"), "1024 or 1.024"),
            (parse_byte_rate_limit("100Mbps"), "bits"),
            (
                parse_in_unit_of_setting("at_ms", "1700000000.5"),
                "not a whole number",
            ),
        ] {
            assert!(
                parsed.as_ref().is_err_and(|why| why.contains(cause)),
                "{cause}: {parsed:?}"
            );
        }

        assert_eq!(parse_seconds("1.5"), parse_seconds("1500ms"));
        assert_eq!(
            normalize_backoff_text("PT1S .. 10 Min"),
            Ok("1s..10min".into())
        );
        assert!(normalize_backoff_text("1s...10m").is_err());
    }

    #[test]
    fn sizes_are_parsed_by_their_unit() {
        assert_eq!(parse_size("4096"), Ok(4096));
        assert_eq!(parse_size("64KiB"), Ok(64 << 10));
        assert_eq!(parse_size("1.5 GiB"), Ok(3 << 29));
        assert_eq!(parse_size("2GB"), Ok(2_000_000_000));
        assert_eq!(parse_size("7b"), Ok(7));
        assert_eq!(parse_size("512Mi"), Ok(512 << 20));
        assert_eq!(parse_size("1e+06"), Ok(1_000_000));
        for wrong in [
            "",
            "GiB",
            "1k",
            "-1",
            "1..5KiB",
            "99999999999TiB",
            "1 GiB/s",
            "nan",
        ] {
            assert!(parse_size(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn rates_are_parsed() {
        assert_eq!(parse_byte_rate_limit("50MiB/s"), Ok(50 << 20));
        assert_eq!(parse_byte_rate_limit("500KB"), Ok(500_000));
        assert_eq!(parse_byte_rate_limit("unlimited"), Ok(0));
        assert_eq!(parse_byte_rate_limit("0"), Ok(0));
        assert!(parse_byte_rate_limit("fast").is_err());
    }

    #[test]
    fn figures_are_short() {
        assert_eq!(format_size(0), "0 B");
        assert_eq!(format_size(1023), "1023 B");
        assert_eq!(format_size(1536), "1.5 KiB");
        assert_eq!(format_size((1 << 20) - 1), "1.0 MiB");
        assert_eq!(format_size(123 << 30), "123 GiB");
        assert_eq!(format_size(u64::MAX), "16.0 EiB");
        assert_eq!(format_rate(2 << 20), "2.0 MiB/s");
        assert_eq!(format_micros(870), "870 us");
        assert_eq!(format_micros(4_310), "4.31 ms");
        assert_eq!(format_millis(185_000), "3m05s");
        assert_eq!(format_millis(12_500), "12.5 s");
        assert_eq!(format_count(1_234_567), "1,234,567");
        assert_eq!(format_count(12), "12");
    }
}
