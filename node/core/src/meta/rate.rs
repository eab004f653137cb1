//! The setting `max_rate`, and its text: `100/s`, `5/min`, `1/h`.

use crate::defaults::RATE_COUNT_MAX;
use core::fmt;
use serde::{Deserialize, Serialize};

/// The time in which a [`Rate`] counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RateUnit {
    /// `/s`
    Second,
    /// `/min`
    Minute,
    /// `/h`
    Hour,
}

impl RateUnit {
    /// The unit's length.
    pub const fn ms(self) -> u64 {
        match self {
            Self::Second => 1_000,
            Self::Minute => 60_000,
            Self::Hour => 3_600_000,
        }
    }

    /// What follows the slash.
    pub const fn symbol(self) -> &'static str {
        match self {
            Self::Second => "s",
            Self::Minute => "min",
            Self::Hour => "h",
        }
    }
}

/// How many deliveries a topic may start in a unit of time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Rate {
    /// The number of deliveries, retries included.
    pub count: u32,
    /// The time in which they count.
    pub per: RateUnit,
}

/// A text is not a rate, or its count is out of range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BadRate;

impl fmt::Display for BadRate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "max_rate is a whole number from 1 to {RATE_COUNT_MAX} and a unit, as in 100/s, 5/min or 1/h; or off"
        )
    }
}

impl core::error::Error for BadRate {}

impl Rate {
    /// Reads a rate. `off` and the empty text mean none. `0` is refused, since it could mean no
    /// limit or no delivery.
    pub fn parse(text: &str) -> Result<Option<Self>, BadRate> {
        let text = text.trim().to_ascii_lowercase();
        if matches!(&*text, "" | "off") {
            return Ok(None);
        }
        let (count, symbol) = text.split_once('/').ok_or(BadRate)?;
        let per = match symbol.trim() {
            "s" | "sec" | "second" => RateUnit::Second,
            "m" | "min" | "minute" => RateUnit::Minute,
            "h" | "hour" => RateUnit::Hour,
            _ => return Err(BadRate),
        };
        let rate = Self {
            count: count.trim().parse().map_err(|_| BadRate)?,
            per,
        };
        rate.check_range().map(|()| Some(rate))
    }

    pub(super) fn check_range(self) -> Result<(), BadRate> {
        let is_in_range = (1..=RATE_COUNT_MAX).contains(&self.count);
        is_in_range.then_some(()).ok_or(BadRate)
    }
}

impl fmt::Display for Rate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.count, self.per.symbol())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::string::ToString;

    #[test]
    fn a_rate_is_shown_as_it_was_written() {
        for text in ["1/s", "1000000/s", "5/min", "60/min", "2/h"] {
            assert_eq!(Rate::parse(text).unwrap().unwrap().to_string(), text);
        }
        for (text, shown) in [("5/m", "5/min"), ("5 / Sec", "5/s"), ("5/hour", "5/h")] {
            assert_eq!(Rate::parse(text).unwrap().unwrap().to_string(), shown);
        }
        assert_eq!([Rate::parse("OFF"), Rate::parse("")], [Ok(None); 2]);
        for text in "0 0/s 100 1.5/s -1/s 1000001/s 5/ms 5/ /s 5/s/s".split(' ') {
            assert_eq!(Rate::parse(text), Err(BadRate), "{text}");
        }
    }
}
