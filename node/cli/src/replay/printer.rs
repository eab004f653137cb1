//! Prints the records of a replay, and keeps count of how far it has come.

use super::bookmark::Bookmark;
use super::record_json;
use crate::error::CliResult;
use crate::terminal::output::{BufferedStdout, ProgressDisplay};
use crate::terminal::totals::ThroughputTotals;
use narad_core::plural::count_with_noun;
use narad_text::units;
use narad_wire::client::ReplayBatch;
use std::time::Instant;

pub(super) struct Printer {
    out: BufferedStdout,
    pub(super) progress: ProgressDisplay,
    as_json: bool,
    began: Instant,
    records: u64,
    bytes: u64,
    /// Damaged records that were passed over.
    pub(super) skipped: u64,
    pub(super) bookmark: Bookmark,
}

impl Printer {
    pub(super) fn new(as_json: bool, bookmark: Bookmark) -> Self {
        Self {
            out: BufferedStdout::new(),
            progress: ProgressDisplay::for_streaming_output(as_json),
            as_json,
            began: Instant::now(),
            records: 0,
            bytes: 0,
            skipped: 0,
            bookmark,
        }
    }

    pub(super) fn print(&mut self, partition: u32, batch: &ReplayBatch) -> CliResult {
        for replayed in &batch.records {
            if self.as_json {
                let mut line = record_json(replayed.offset.0, &replayed.record);
                if self.bookmark.only_partition.is_none() {
                    line["partition"] = partition.into();
                }
                self.out.write_json_line(&line)?;
            } else {
                self.out.write_record_line(&replayed.record.value)?;
            }
            self.bytes += replayed.record.bytes() as u64;
        }
        self.out.flush()?;

        self.records += batch.records.len() as u64;
        self.bookmark.set(partition, batch.next.0);
        let bytes_per_s = units::average_bytes_per_s(self.bytes, self.began.elapsed());
        let rate = units::format_rate(bytes_per_s);
        let message = format!("{} printed, {rate}", self.record_count());
        self.progress.set_message_if_terminal(message);
        Ok(())
    }

    pub(super) const fn has_printed(&self) -> bool {
        self.records > 0
    }

    fn record_count(&self) -> String {
        count_with_noun(units::format_count(self.records), "record", "records").to_string()
    }

    /// Prints the totals to standard error, apart from the records.
    pub(super) fn report(&self) {
        let totals = ThroughputTotals {
            records: self.records,
            bytes: self.bytes,
            took: self.began.elapsed(),
        };
        let next_offsets = self.bookmark.next_offsets().clone();
        let only_partition = self.bookmark.only_partition;
        let next_offset = only_partition.and_then(|only| next_offsets.get(&only));

        if self.as_json {
            let mut json = totals.to_json(&[("skipped", self.skipped)]);
            match next_offset {
                Some(offset) => json["next_offset"] = (*offset).into(),
                None => json["next_offsets"] = serde_json::json!(next_offsets),
            }
            return stderr_line!("{json}");
        }

        let next = next_offset.map(|offset| format!("; the next offset is {offset}"));
        self.progress.print_notice(&format!(
            "{} printed ({}){}",
            self.record_count(),
            totals.format_throughput(),
            next.unwrap_or_default()
        ));
    }
}
