//! J6, and what J1 to J4 mean in an ordered topic.
//!
//! What this file keeps true: a check looks ahead only in a copy of the model.

use super::{KEYS, Model, SALVAGED, TICK_MS, key};
use crate::check::{Check, Violation, broken};
use crate::disk::Record;
use narad_core::defaults::LEASES_MAX;
use narad_core::ids::Offset;
use narad_core::leases::Settle;

impl Model {
    /// The records of the log that the table does not hold for done.
    fn open_records(&self) -> impl Iterator<Item = (Offset, Record)> {
        let leases = &self.table.leases;
        let all = self.copy.segments.iter();
        all.map(|(at, one)| (Offset(at), one)).filter(|(at, _)| {
            let mut done = leases.done_ranges();
            *at >= leases.frontier() && !done.any(|run| run.from <= *at && *at < run.to)
        })
    }

    /// An earlier record of the same key that is still to come.
    pub(super) fn ahead_of(&self, offset: Offset) -> Option<Record> {
        let own = key(self.record(offset));
        let mut earlier = self.open_records().take_while(|(at, _)| *at < offset);
        earlier.find_map(|(_, record)| (key(record) == own).then_some(record))
    }

    fn is_due(&self, record: Record) -> bool {
        self.due(record).is_none_or(|at| at <= self.clock().wall)
    }

    /// J6 by what the producer and the consumers were told.
    pub(super) fn check_order(&self, record: Record) -> Result<(), Violation> {
        let mut earlier = self.answered.range(..record);
        match earlier.find(|one| key(**one) == key(record) && !self.finished.contains(one)) {
            Some(first) if record < SALVAGED => {
                let what = format!("record {record} comes before {first} is done");
                broken(Check::J6, what)
            }
            _ => Ok(()),
        }
    }

    pub(super) fn check_delivery(&self, offset: Offset) -> Result<(), Violation> {
        let record = self.record(offset);
        self.check_order(record)?;
        if let Some(first) = self.ahead_of(offset) {
            let what = format!("record {record} comes before {first} has come again");
            return broken(Check::J6, what);
        }
        let mut running = self.leases.iter().filter(|lease| lease.until > self.now);
        let is_held = running.any(|lease| key(lease.record) == key(record));
        if self.is_exact && (is_held || self.finished.contains(&record)) {
            let what = format!("record {record} is done, or its key is in flight");
            return broken(Check::J2, what);
        }
        match self.is_due(record) {
            true => Ok(()),
            false => broken(Check::J4, format!("record {record} comes early")),
        }
    }

    /// J1 in this state, and J3 and J6 from it on.
    pub(super) fn audit(&self) -> Result<(), Violation> {
        for (at, record) in self.copy.segments.iter() {
            if self.open_records().any(|(_, open)| open == record) {
                continue;
            }
            if !self.finished.contains(&record) {
                return broken(Check::J1, format!("record {record} is done without an ack"));
            }
            // Its consumers would be left with the older record's state.
            if let Some(first) = self
                .ahead_of(Offset(at))
                .filter(|_| self.table.asking.is_none())
            {
                let what = format!("record {first} comes again, and {record} behind it does not");
                return broken(Check::J6, what);
            }
        }
        self.clone().check_progress()
    }

    /// A key that waits holds no other back, and with time every key comes to its end.
    fn check_progress(mut self) -> Result<(), Violation> {
        for _ in 0..=2 * KEYS.len() {
            self.ask();
        }
        self.work_off()?;
        let held_back = self.open_records().find(|(at, record)| {
            self.is_due(*record) && !self.delivered.contains(record) && self.ahead_of(*at).is_none()
        });
        // Under a low bound, leases and retries may take all the room.
        if let Some((_, record)) = held_back
            && self.policy.max_leases as usize == LEASES_MAX
        {
            return broken(Check::J3, format!("the ready record {record} is held back"));
        }
        // Each round ends a wait of each key.
        for _ in 0..KEYS.len() {
            self.now.0 += TICK_MS;
            self.work_off()?;
        }
        let mut all = self.copy.shown_from(0);
        match all.find(|record| !self.finished.contains(record)) {
            Some(record) => broken(Check::J6, format!("record {record} never comes")),
            None => Ok(()),
        }
    }

    fn work_off(&mut self) -> Result<(), Violation> {
        self.move_spent();
        while self.consume(Some(Settle::Ack))? {}
        Ok(())
    }
}
