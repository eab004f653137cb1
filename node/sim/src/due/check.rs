//! J4, and what J1 and J3 mean for records with a due time.
//!
//! What this file keeps true: a check looks ahead only in a copy of the model.

use super::{DUE_TICKS, Model, STRIPPED, due};
use crate::check::{Check, Violation, broken};
use crate::disk::Record;
use narad_core::defaults::LEASE_GRACE_MS;
use narad_core::leases::Settle;

impl Model {
    /// J4. The owner's clock is ahead of the true time by no more than two clocks differ.
    pub(super) fn check_delivery(&self, record: Record) -> Result<(), Violation> {
        let Some(at) = due(record) else {
            return Ok(());
        };
        let early_ms = at.0.saturating_sub(self.now.0 + self.nodes[0].ahead_ms);
        if self.nodes[0].wrong_ms.is_some() {
            broken(
                Check::J4,
                format!("a doubted clock releases record {record}"),
            )
        } else if early_ms > 0 {
            broken(
                Check::J4,
                format!("record {record} comes {early_ms} ms early"),
            )
        } else {
            Ok(())
        }
    }

    /// The records of the log that nobody has acked, with their offsets.
    fn unacked(&self) -> impl Iterator<Item = (u64, Record)> {
        let all = self.copy.segments.iter();
        all.map(|(offset, record)| (offset, record & !STRIPPED))
            .filter(|(_, record)| !self.acked.contains(record))
    }

    /// J1 in this state, and J3 from it on.
    pub(super) fn audit(&self, late_max_ms: u64) -> Result<(), Violation> {
        let leases = &self.table.leases;
        for (offset, record) in self.unacked() {
            let mut ahead = leases.done_ranges().flat_map(|run| run.from.0..run.to.0);
            if offset < leases.frontier().0 || ahead.any(|done| done == offset) {
                return broken(Check::J1, format!("record {record} is done without an ack"));
            }
        }
        self.clone().check_progress(late_max_ms)
    }

    /// Consumers get the ready records at once, and each of the others by `late_max_ms` after its time.
    fn check_progress(mut self, late_max_ms: u64) -> Result<(), Violation> {
        for _ in 0..=2 * DUE_TICKS.len() {
            self.ask();
        }
        self.now.0 += LEASE_GRACE_MS;
        self.work_off()?;
        if let Some((_, record)) = self.unacked().find(|(_, record)| due(*record).is_none()) {
            return broken(Check::J3, format!("the ready record {record} is held back"));
        }
        self.nodes[0].wrong_ms = None;
        let mut waiting: Vec<_> = self.unacked().map(|(_, one)| (due(one), one)).collect();
        waiting.sort_unstable();
        for (at, record) in waiting {
            self.now.0 = self.now.0.max(at.unwrap_or_default().0 + late_max_ms);
            self.work_off()?;
            if !self.acked.contains(&record) {
                let what = format!("record {record} has not come {late_max_ms} ms after its time");
                return broken(Check::J3, what);
            }
        }
        Ok(())
    }

    fn work_off(&mut self) -> Result<(), Violation> {
        while self.consume(Some(Settle::Ack))? {}
        Ok(())
    }
}
