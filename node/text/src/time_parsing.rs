//! Parses user-typed timestamps and ages.
//!
//! Invariants: a bare number counts from 1970, in seconds or ms, which differ by their digits; a
//! number with a unit is an age, and a date carries its `Z` or offset: nobody's time zone is
//! assumed.

use crate::names::truncated_and_redacted;
use crate::user_input::number;
use jiff::Timestamp;
use jiff::civil::Date;
use jiff::fmt::temporal::Pieces;
use std::time::{SystemTime, UNIX_EPOCH};

/// The range of Unix timestamps that are read as seconds: the years 2001 to 5138. As ms they would
/// be 1970 to 1973.
pub(crate) const SECONDS: std::ops::Range<u64> = 1_000_000_000..100_000_000_000;

/// The years for which a number of eight digits is taken for a date.
const YEARS: std::ops::RangeInclusive<i16> = 1970..=9999;

/// Parses `2026-11-29T14:30:00Z`, seconds or ms since 1970, or an age as `15m`; ms since 1970.
///
/// # Errors
/// A sentence for the user when it is none of these.
pub fn parse_timestamp_or_age(text: &str) -> Result<u64, String> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    let now = now.map_or(0, |since| {
        u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
    });
    parse_at(text.trim(), now).ok_or_else(|| {
        refusal(
            text.trim(),
            "2026-11-29T14:30:00Z, an age as 15m or 2h, or seconds or ms since 1970",
        )
    })
}

/// Parses the time at which a record is to run; ms since 1970.
pub fn parse_due_time(text: &str) -> Result<u64, String> {
    let text = text.trim();
    if number::normalize_number_text(text, true)?.is_none()
        && crate::units::parse_ms::<u64>(text).is_ok()
    {
        return Err(format!(
            "'{}' is a length of time; give it as a delay",
            truncated_and_redacted(text)
        ));
    }
    parse_at(text, 0).ok_or_else(|| {
        refusal(
            text,
            "2026-11-29T14:30:00Z, with Z or an offset such as +01:00, or seconds or ms since 1970",
        )
    })
}

/// The error message for text that is not a valid time.
fn refusal(text: &str, forms: &str) -> String {
    let is_day = |format| Date::strptime(format, text).is_ok();
    let cause =
        if number::parse_rounded_up(text, 0).is_ok_and(|number| number >= SECONDS.end * 1_000) {
            "has too many digits for ms"
        } else if is_day("%Y-%m-%d") || is_day("%Y%m%d") {
            "has no time of day"
        } else if date(&format!("{text}Z")).is_some() {
            "has no time zone"
        } else {
            "is no time"
        };
    format!("'{}' {cause}; write {forms}", truncated_and_redacted(text))
}

fn parse_at(text: &str, now: u64) -> Option<u64> {
    if let Some(digits) = number::normalize_number_text(text, true).ok()? {
        // A number like 20261129 is meant as a date. Read as ms it is in 1970, and would match
        // every record.
        let day = Date::strptime("%Y%m%d", format!("{digits:0>8}"));
        if day.is_ok_and(|day| YEARS.contains(&day.year())) {
            return None;
        }
        let number = number::parse_rounded_up(&digits, SECONDS.start).ok()?;
        // Accept fractional timestamps, as Python's `time.time()` gives.
        let ms = match SECONDS.contains(&number) {
            true => number::parse_rounded_up(&format!("{digits}e3"), 0).ok()?,
            false => number,
        };
        // Refuse microseconds and nanoseconds, which would silently match no record.
        return (ms < SECONDS.end * 1_000).then_some(ms);
    }
    if let Ok(age) = crate::units::parse_ms(text) {
        return Some(now.saturating_sub(age));
    }
    date(text)
}

/// A time of RFC 3339, which has a `Z` or an offset; ms since 1970.
fn date(text: &str) -> Option<u64> {
    // `date` prints a blank before the offset, and an unescaped + in a query arrives as one.
    let without_blank = || {
        let (time, offset) = text.rsplit_once(' ')?;
        let sign = if offset.starts_with(['+', '-']) {
            ""
        } else {
            "+"
        };
        timestamp(&format!("{}{sign}{offset}", time.trim_end()))
    };

    let time = timestamp(text).or_else(without_blank)?;
    u64::try_from(time.as_millisecond()).ok()
}

fn timestamp(text: &str) -> Option<Timestamp> {
    // The library takes offsets up to 25 hours, which can only be a slip.
    let offset = Pieces::parse(text).ok()?.to_numeric_offset()?;
    let is_possible = offset.seconds().abs() < 24 * 3_600;
    text.parse().ok().filter(|_| is_possible)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seconds_and_ms_since_1970_name_the_same_time() {
        assert_eq!(parse_at("1700000000", 0), Some(1_700_000_000_000));
        assert_eq!(parse_at("1700000000000", 0), Some(1_700_000_000_000));
        assert_eq!(parse_at("1700000000000000", 0), None);
        for text in ["1700000000.25", "1.70000000025e9", "1700000000249.5"] {
            assert_eq!(parse_due_time(text), Ok(1_700_000_000_250), "{text}");
        }
        for (text, cause) in [
            ("1700000000000000", "too many digits"),
            ("2026-11-29", "no time of day"),
            ("2026-11-29 14:30:00", "no time zone"),
            ("PT5M", "as a delay"),
        ] {
            assert!(parse_due_time(text).unwrap_err().contains(cause), "{text}");
        }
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
            "2000-03-01T05:30:00 05:30",
            "2000-03-01 05:30:00 0530",
            "2000-03-01 05:30:00 +0530",
            "2000-03-01 05:30:00  0530",
            "2000-02-29 16:00:00 -08:00",
            "2000-03-01 01:00:00+01",
            "2000-03-01t00:00:00z",
            "2000-03-01T01:00+01:00[Europe/Paris]",
            "20000301T000000Z",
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
            "2026-11-29 14:30",
            "2026-11-29 02:30:00 PM +0100",
            "2026-11-29 14:30:00 CET",
            "2026-11-29T14:30:00",
            "2026-02-29T00:00:00Z",
            "2026-13-01T00:00:00Z",
            "2026-11-29T24:00:00Z",
            "2026-11-29T14:30:00+25:00",
        ] {
            assert_eq!(parse(wrong), None, "{wrong}");
        }
    }
}
