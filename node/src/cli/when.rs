//! Points in time as people write them.
//!
//! What this file keeps true: a bare number counts from 1970, in seconds or ms, which differ by their digits; a
//! number with a unit is an age, and a date carries its `Z` or offset: nobody's time zone is assumed.

use std::time::{SystemTime, UNIX_EPOCH};

/// Numbers that count as seconds: as such they are the years 2001 to 5138, as ms they would be 1970 to 1973.
const SECONDS: std::ops::Range<u64> = 1_000_000_000..100_000_000_000;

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

fn parse_at(text: &str, now: u64) -> Option<u64> {
    if let Ok(number) = text.parse::<u64>() {
        // 20261129 is meant as a day. As ms it is in 1970, and would find everything.
        if days_since_1970(number / 10_000, number / 100 % 100, number % 100).is_some() {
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

/// A date with `Z`, or with an offset such as `+01:00`.
fn date(text: &str) -> Option<u64> {
    let text = text.replace(',', ".");
    if let Some(utc) = text.strip_suffix('Z') {
        return local(utc);
    }
    let (time, offset) = text.split_at(text.rfind(['+', '-'])?);
    let digits = offset[1..].replace(':', "");
    let clock = digits
        .parse::<u64>()
        .ok()
        .filter(|clock| digits.len() == 4 && *clock < 2_400 && clock % 100 < 60)?;
    let ms = (clock / 100 * 60 + clock % 100) * 60_000;
    Some(if offset.starts_with('+') {
        local(time)?.saturating_sub(ms)
    } else {
        local(time)? + ms
    })
}

/// `YYYY-MM-DDThh:mm[:ss[.fff]]`.
fn local(text: &str) -> Option<u64> {
    let (day, time) = text.split_once(['T', ' '])?;
    let [year, month, day] = numbers(day, '-')?;
    let whole_minute = numbers(&format!("{time}:0"), ':');
    let (time, fraction) = time.split_once('.').unwrap_or((time, "0"));
    let [hour, minute, second] = numbers(time, ':').or(whole_minute)?;
    let fraction: String = fraction.chars().chain("000".chars()).take(3).collect();
    let fraction: u64 = fraction.parse().ok()?;
    if hour > 23 || minute > 59 || second > 59 {
        return None;
    }
    let hours = days_since_1970(year, month, day)? * 24 + hour;
    Some((hours * 3_600 + minute * 60 + second) * 1_000 + fraction)
}

/// `None` for a day that the calendar does not have.
fn days_since_1970(year: u64, month: u64, day: u64) -> Option<u64> {
    let february = 28 + u64::from(is_leap(year));
    let days_of = [31, february, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31];
    let month = usize::try_from(month.checked_sub(1)?).ok()?;
    if !(1970..=9999).contains(&year) || !(1..=*days_of.get(month)?).contains(&day) {
        return None;
    }
    let years: u64 = (1970..year)
        .map(|year| 365 + u64::from(is_leap(year)))
        .sum();
    Some(years + days_of[..month].iter().sum::<u64>() + day - 1)
}

const fn is_leap(year: u64) -> bool {
    year.is_multiple_of(4) && (!year.is_multiple_of(100) || year.is_multiple_of(400))
}

fn numbers(text: &str, separator: char) -> Option<[u64; 3]> {
    let parts: Vec<u64> = text
        .split(separator)
        .map(|part| part.parse().ok())
        .collect::<Option<_>>()?;
    parts.try_into().ok()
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
