//! Points in time as people write them.
//!
//! What this file keeps true: a bare number counts from 1970, in seconds or ms, which differ by their digits; a
//! number with a unit is an age, and a date carries its `Z` or offset: nobody's time zone is assumed.

use chrono::{DateTime, Datelike, NaiveDate};
use std::time::{SystemTime, UNIX_EPOCH};

/// Numbers that count as seconds: as such they are the years 2001 to 5138, as ms they would be 1970 to 1973.
const SECONDS: std::ops::Range<u64> = 1_000_000_000..100_000_000_000;

/// Record times begin in 1970, and a year has four digits.
const YEARS: std::ops::RangeInclusive<i32> = 1970..=9999;

/// Parses `2026-11-29T14:30:00Z`, seconds or ms since 1970, or an age as `15m`; ms since 1970.
///
/// # Errors
/// A sentence for the user when it is none of these.
pub fn parse_time(text: &str) -> Result<u64, String> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    let now = now.map_or(0, |since| {
        u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
    });
    parse_at(text.trim(), now).ok_or_else(|| {
        format!(
            "'{text}' is no time; write 2026-11-29T14:30:00Z, an age as 15m or 2h, or seconds or ms since 1970"
        )
    })
}

/// Parses the time at which a record is to run; ms since 1970.
///
/// # Errors
/// A sentence for the user.
pub fn parse_due(text: &str) -> Result<u64, String> {
    let text = text.trim();
    if text.parse::<u64>().is_err() && crate::units::parse_ms::<u64>(text).is_ok() {
        return Err(format!("'{text}' is a length of time; give it as a delay"));
    }
    // Python's `time.time()` has a fraction.
    if let Ok(seconds) = text.parse::<f64>()
        && SECONDS.contains(&(seconds as u64))
    {
        return Ok((seconds * 1e3).ceil() as u64);
    }
    let shown = crate::faults::shown(text);
    parse_at(text, 0).ok_or_else(|| {
        format!("'{shown}' is no time; write 2026-11-29T14:30:00Z, with Z or an offset such as +01:00, or seconds or ms since 1970")
    })
}

fn parse_at(text: &str, now: u64) -> Option<u64> {
    if let Ok(number) = text.parse::<u64>() {
        // 20261129 is meant as a day. As ms it is in 1970, and would find everything.
        let day = NaiveDate::parse_from_str(&format!("{number:08}"), "%Y%m%d");
        if day.is_ok_and(|day| YEARS.contains(&day.year())) {
            return None;
        }
        let ms = if SECONDS.contains(&number) {
            number * 1_000
        } else {
            number
        };
        // Microseconds and nanoseconds would find nothing, in silence.
        return (ms < SECONDS.end * 1_000).then_some(ms);
    }
    if let Ok(age) = crate::units::parse_ms(text) {
        return Some(now.saturating_sub(age));
    }
    date(text)
}

/// `YYYY-MM-DDThh:mm[:ss[.fff]]` with `Z`, or with an offset such as `+01:00`.
fn date(text: &str) -> Option<u64> {
    let text = text.replace(',', ".").replacen(' ', "T", 1);
    let formats = ["%Y-%m-%dT%H:%M:%S%.f%#z", "%Y-%m-%dT%H:%M%#z"];
    let mut parsed = formats
        .iter()
        .flat_map(|format| DateTime::parse_from_str(&text, format));
    let time = parsed.find(|time| YEARS.contains(&time.year()))?;
    Some(u64::try_from(time.timestamp_millis()).unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seconds_and_ms_since_1970_name_the_same_time() {
        assert_eq!(parse_at("1700000000", 0), Some(1_700_000_000_000));
        assert_eq!(parse_at("1700000000000", 0), Some(1_700_000_000_000));
        assert_eq!(parse_at("1700000000000000", 0), None);
    }

    #[test]
    fn times_are_taken_as_they_are_meant() {
        let now = 1_000_000_000;
        let parse = |text| parse_at(text, now);
        assert_eq!(parse("1234"), Some(1_234));
        assert_eq!(parse("15m"), Some(now - 15 * 60_000));
        assert_eq!(parse("2h"), Some(now - 7_200_000));
        assert_eq!(parse("99999d"), Some(0), "older than everything");
        assert_eq!(parse("1970-01-01T00:00:00Z"), Some(0));
        for same in [
            "2000-03-01T05:30:00+05:30",
            "2000-02-29T16:00:00-0800",
            "2000-03-01T05:30+05:30",
            "2000-03-01T00:00:00,000000001+00:00",
        ] {
            assert_eq!(parse(same), Some(951_868_800_000), "{same}");
        }
        assert_eq!(parse("2000-03-01T00:00:00Z"), Some(951_868_800_000));
        assert_eq!(parse("2026-11-29T14:30:05.25Z"), Some(1_795_962_605_250));
        for wrong in [
            "",
            "yesterday",
            "5 parsecs",
            "2026-11-29",
            "20261129",
            "2026-11-29T14:30.5Z",
            "2026-11-29T14:30:00",
            "2026-02-29T00:00:00Z",
            "2026-13-01T00:00:00Z",
            "2026-11-29T24:00:00Z",
        ] {
            assert_eq!(parse(wrong), None, "{wrong}");
        }
    }
}
