//! The totals that produce, consume and similar commands print when they finish.
//!
//! Invariants: all commands use the same names for their totals, in text and in JSON.

use narad_text::units;
use serde_json::{Map, Value};
use std::time::Duration;

/// The records and bytes that a CLI command has processed, and the time that it took.
pub(crate) struct ThroughputTotals {
    /// The number of records processed.
    pub records: u64,
    /// The total size of the processed records, in bytes.
    pub bytes: u64,
    /// How long the command ran.
    pub took: Duration,
}

impl ThroughputTotals {
    /// The totals as JSON, with the command-specific counts in `more`.
    pub(crate) fn to_json(&self, more: &[(&str, u64)]) -> Value {
        let common = [
            ("records", self.records),
            ("bytes", self.bytes),
            ("elapsed_ms", self.elapsed_ms()),
            (
                "bytes_per_s",
                units::average_bytes_per_s(self.bytes, self.took),
            ),
        ];
        let counts = common.iter().chain(more);
        let body: Map<String, Value> = counts
            .map(|(name, count)| ((*name).to_owned(), (*count).into()))
            .collect();
        Value::Object(body)
    }

    /// The totals as text: the bytes, the time and the speed.
    pub(crate) fn format_throughput(&self) -> String {
        format!(
            "{} in {}, {}",
            units::format_size(self.bytes),
            units::format_millis(self.elapsed_ms()),
            units::format_rate(units::average_bytes_per_s(self.bytes, self.took))
        )
    }

    fn elapsed_ms(&self) -> u64 {
        u64::try_from(self.took.as_millis()).unwrap_or(u64::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn programs_get_the_common_counts_and_the_command_s_own() {
        let totals = ThroughputTotals {
            records: 3,
            bytes: 4_096,
            took: Duration::from_secs(2),
        };
        let told = json!({
            "records": 3,
            "bytes": 4_096,
            "elapsed_ms": 2_000,
            "bytes_per_s": 2_048,
            "skipped": 7,
        });
        assert_eq!(totals.to_json(&[("skipped", 7)]), told);
        assert_eq!(totals.format_throughput(), "4.0 KiB in 2.0 s, 2.0 KiB/s");
    }
}
