//! Notices a number whose unit was probably forgotten, as in `--retention-ms 7`.
//!
//! A command refuses such a number, and any explicit unit avoids that. A node's own settings only
//! cause a warning, since a node must start after an upgrade as it did before.

use crate::units::{format_millis, format_rate, format_size};
use crate::user_input::number::parse_rounded_up;

const SECOND_MS: u64 = 1_000;
const HOUR_MS: u64 = 3_600_000;
const HOUR_S: u64 = 3_600;
const DAY_S: u64 = 86_400;
const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;

/// How an option reads a number without a unit.
#[derive(Clone, Copy)]
enum Reading {
    /// Milliseconds, where a user probably means `likely_unit`.
    Millis {
        plausible_from: u64,
        likely_unit: &'static str,
    },
    Bytes {
        plausible_from: u64,
    },
    BytesPerSecond,
    /// Seconds, where other options take milliseconds.
    Seconds,
    /// Seconds, where other tools take days.
    Lifetime,
    /// A time since 1970.
    Timestamp,
}

/// Options that are missing here refuse implausible numbers, or have none.
fn reading_of(option: &str) -> Option<Reading> {
    let millis = |plausible_from, likely_unit| Reading::Millis {
        plausible_from,
        likely_unit,
    };
    let bytes = |plausible_from| Reading::Bytes { plausible_from };

    Some(match option {
        // An hour in milliseconds is more than a month in seconds.
        "retention_ms" | "scrub_every_ms" => millis(HOUR_MS, "d"),
        "dedup_window_ms" | "delay" => millis(HOUR_MS, "s"),
        "visibility_ms" | "disk_hung_after_ms" | "freeze_ttl_ms" | "stop_timeout_ms" => {
            millis(SECOND_MS, "s")
        }
        "retention_bytes" | "quota_bytes" => bytes(MIB),
        "max_record_bytes" | "cache_bytes" => bytes(KIB),
        "rate" | "scrub_bytes_per_s" => Reading::BytesPerSecond,
        "time_limit" | "grace" | "postpone_for" | "for_seconds" | "wait" => Reading::Seconds,
        "lifetime" => Reading::Lifetime,
        "at" | "from_time" => Reading::Timestamp,
        _ => return None,
    })
}

impl Reading {
    fn is_plausible(self, number: u64) -> bool {
        match self {
            Self::Millis { plausible_from, .. } => {
                // A round number such as 60000 was probably converted to milliseconds.
                let looks_converted = number.is_multiple_of(10 * SECOND_MS);

                // 86400 and 1800 are round only as seconds, whereas 45000 is round either way.
                let looks_like_seconds = number.is_multiple_of(DAY_S)
                    || (number.is_multiple_of(HOUR_S / 2) && !number.is_multiple_of(SECOND_MS));

                looks_converted || (number >= plausible_from && !looks_like_seconds)
            }
            Self::Bytes { plausible_from } => number >= plausible_from,
            Self::BytesPerSecond => number > KIB,
            Self::Seconds => !number.is_multiple_of(SECOND_MS) || number.is_multiple_of(HOUR_S),
            Self::Lifetime => number >= DAY_S,
            Self::Timestamp => number >= crate::time_parsing::SECONDS.start,
        }
    }

    /// What the number means, and what to write instead.
    fn explain(self, number: u64) -> String {
        let as_seconds = || format_millis(number.saturating_mul(SECOND_MS));
        let (meaning, likely_unit, actual_unit) = match self {
            // Nobody means thousands of days.
            Self::Millis { .. } if number >= SECOND_MS => (format_millis(number), "s", "ms"),
            Self::Millis { likely_unit, .. } => (format_millis(number), likely_unit, "ms"),
            Self::Bytes {
                plausible_from: MIB,
            } => (format_size(number), "MiB", "B"),
            Self::Bytes { .. } => (format_size(number), "KiB", "B"),
            Self::BytesPerSecond => (format_rate(number), "MiB/s", "B/s"),
            Self::Seconds => (as_seconds(), "ms", "s"),
            Self::Lifetime => (as_seconds(), "d", "s"),
            Self::Timestamp => {
                return "a time in January 1970; see --help for the other forms".into();
            }
        };

        format!("{meaning}; add one, as in {number}{likely_unit} or {number}{actual_unit}")
    }
}

/// A warning to follow an option's name, if its value `text` has no unit and is implausible without
/// one. `option` is the name of its field, as in `retention_ms`.
pub fn forgotten_unit_warning(option: &str, text: &str) -> Option<String> {
    let reading = reading_of(option)?;

    // A rate of `100/s` looks like records, but counts bytes.
    let digits = text.trim().trim_end_matches("/s");
    let number = parse_rounded_up(digits, 0).ok()?;

    // Zero is the same in every unit.
    if number == 0 || reading.is_plausible(number) {
        return None;
    }
    Some(format!(
        "{number} has no unit, so it means {}",
        reading.explain(number)
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_implausible_number_is_explained() {
        for (option, text, meaning) in [
            ("retention_ms", "7", "7 ms; add one, as in 7d or 7ms"),
            ("retention_ms", "604,800", "10m04s; add one, as in 604800s"),
            ("dedup_window_ms", "3600", "3.6 s"),
            ("retention_ms", "7776000", "2h09m"),
            ("visibility_ms", "1800", "1.8 s"),
            ("quota_bytes", "50", "50 B"),
            ("rate", "100/s", "100 B/s"),
            ("grace", "5e3", "1h23m"),
            ("lifetime", "365", "6m05s; add one, as in 365d"),
            ("from_time", "15", "a time in January 1970"),
        ] {
            let warning = forgotten_unit_warning(option, text).expect(option);
            assert!(warning.contains(&format!("means {meaning}")), "{warning}");
        }
    }

    #[test]
    fn units_zeros_counts_and_plausible_numbers_pass() {
        for (option, text) in [
            ("retention_ms", "7ms"),
            ("retention_bytes", "0"),
            ("dedup_window_ms", "60000"),
            ("visibility_ms", "1500"),
            ("visibility_ms", "45000"),
            ("retention_ms", "604800000"),
            ("rate", "100B/s"),
            ("rate", "adaptive"),
            ("time_limit", "30"),
            ("time_limit", "36000"),
            ("at", "1700000000"),
            ("partitions", "7"),
        ] {
            assert_eq!(forgotten_unit_warning(option, text), None, "{option}");
        }
    }
}
