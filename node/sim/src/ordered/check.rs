//! J6, and what J1 to J4 mean in an ordered topic.
//!
//! What this file keeps true: a check looks ahead only in a copy of the model.

use super::{KEYS, Lease, Model, SALVAGED, TICK_MS, key};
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
        self.all_ahead_of(offset).next()
    }

    fn all_ahead_of(&self, offset: Offset) -> impl Iterator<Item = Record> {
        let own = key(self.record(offset));
        let earlier = self.open_records().take_while(move |(at, _)| *at < offset);
        earlier.filter_map(move |(_, record)| (key(record) == own).then_some(record))
    }

    fn is_due(&self, record: Record) -> bool {
        self.due(record).is_none_or(|at| at <= self.clock().wall)
    }

    /// J6 by what the producer and the consumers were told.
    pub(super) fn check_order(&self, record: Record, run: &[Lease]) -> Result<(), Violation> {
        let earlier = self.answered.range(..record);
        let mut earlier = earlier.filter(|one| run.iter().all(|lease| lease.record != **one));
        match earlier.find(|one| key(**one) == key(record) && !self.finished.contains(one)) {
            Some(first) if record < SALVAGED => {
                let what = format!("record {record} comes before {first} is done");
                broken(Check::J6, what)
            }
            _ => Ok(()),
        }
    }

    /// The leases from `run` on have just gone to the same consumer, in order.
    pub(super) fn check_delivery(&self, offset: Offset, run: usize) -> Result<(), Violation> {
        let (record, (others, run)) = (self.record(offset), self.leases.split_at(run));
        self.check_order(record, run)?;
        let is_in_run = |first: &Record| run.iter().any(|lease| lease.record == *first);
        if let Some(first) = self.all_ahead_of(offset).find(|first| !is_in_run(first)) {
            let what = format!("record {record} comes before {first} has come again");
            return broken(Check::J6, what);
        }
        // A head comes again while the rest of its run is held, as in SQS.
        let counts = |lease: &&Lease| !self.policy.runs || lease.offset <= offset;
        let mut running = others
            .iter()
            .filter(|lease| lease.until > self.now)
            .filter(counts);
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
                .filter(|_| self.table.asking.is_none() && !self.acked_ahead.contains(&record))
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
