//! The headers, due times and dedup ids of a ledger's records.
//!
//! Invariants: all follow from a record's identity; a delay counts from a time taken before the
//! produce call, so only a record that really came too soon is early.

use super::Ledger;
use crate::limits::DELAY_MAX;
use narad_wire::client::{Record, WallMs};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// What records carry beside key and value.
#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub struct Carried {
    /// Give each record three headers, and prove that they come back
    #[arg(long)]
    pub headers: bool,
    /// Give half of the records a delay or a time of up to 3 s, and prove that none comes early
    #[arg(long)]
    pub delays: bool,
    /// Give each record a dedup id, send some again, and prove that none is stored twice
    #[arg(long)]
    pub dedup: bool,
    /// Give each record a key, and prove that a key's records come one after the other; the topic
    /// must be ordered
    #[arg(long)]
    pub ordered: bool,
}

/// This machine's time, which is compared with the nodes'.
pub fn wall_ms() -> WallMs {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    WallMs(since.unwrap_or_default().as_millis() as u64)
}

impl Ledger {
    /// In the order of their names, as HTTP returns them. No UTF-8 holds the byte 0xff.
    fn headers_of(&self, number: usize) -> Vec<(&'static str, Vec<u8>)> {
        if !self.carried.headers {
            return Vec::new();
        }
        let sum = self.entries[number].content.to_le_bytes();
        vec![
            ("bytes", [&[0xff, 0][..], &sum].concat()),
            ("number", number.to_string().into()),
            ("run", self.run.clone().into()),
        ]
    }

    /// Gives a record of [`Ledger::next`] what it is to carry. It is sent after `now`.
    pub fn equip(&mut self, number: usize, mut record: Record, now: WallMs) -> Record {
        for (name, value) in self.headers_of(number) {
            record = record.header(name, value);
        }
        if self.carried.dedup {
            record = record.dedup_id(format!("{}-{number}", self.run));
        }
        let entry = &mut self.entries[number];
        if !self.carried.delays || number % 4 < 2 {
            return record;
        }
        let delay_ms = 1 + entry.content % DELAY_MAX.as_millis() as u64;
        entry.due = WallMs(now.0 + delay_ms);
        match entry.content >> 63 {
            0 => record.delay(Duration::from_millis(delay_ms)),
            _ => record.at(entry.due),
        }
    }

    /// Counts a record of this run as wrong if its headers are not those that were sent, and says
    /// whether they are.
    pub fn check_headers(&mut self, record: &Record) -> bool {
        let Some(number) = self.number_of(&record.value) else {
            return true;
        };
        let sent = self.headers_of(number);
        let sent = sent.iter().map(|(name, value)| (*name, &value[..]));
        let right = record.extras.headers().eq(sent);
        self.wrong += u64::from(!right);
        right
    }

    /// Counts a delivery as early if it was received before its record's time.
    pub fn check_time(&mut self, record: &Record, received: WallMs) {
        let number = self.number_of(&record.value);
        self.early += u64::from(number.is_some_and(|number| received < self.entries[number].due));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: WallMs = WallMs(1_800_000_000_000);

    fn sent(count: usize) -> (Ledger, Vec<Record>) {
        let mut ledger = Ledger::new("r1".into());
        ledger.carried = Carried {
            headers: true,
            delays: true,
            dedup: true,
            ordered: false,
        };
        let records = (0..count).map(|_| {
            let (number, value) = ledger.next(None, b"x");
            ledger.equip(number, Record::new(value), NOW)
        });
        let records = records.collect();
        (ledger, records)
    }

    #[test]
    fn headers_that_are_stripped_changed_or_of_another_record_are_wrong() {
        let (mut ledger, records) = sent(2);
        let record = &records[0];
        assert!(ledger.check_headers(record));
        let bytes = record.extras.header("bytes").unwrap();
        let as_text = String::from_utf8_lossy(bytes).into_owned();
        let swapped = Record {
            extras: records[1].extras.clone(),
            ..record.clone()
        };
        for wrong in [
            Record::new(record.value.clone()),
            record.clone().header("bytes", as_text),
            record.clone().header("more", ""),
            swapped,
        ] {
            assert!(!ledger.check_headers(&wrong), "{wrong:?}");
        }
        assert_eq!(ledger.totals(false).wrong, 4);
    }

    #[test]
    fn a_second_copy_in_the_logs_is_stored_twice_though_nobody_has_got_it() {
        let (mut ledger, records) = sent(2);
        assert_ne!(records[0].extras.dedup_id(), records[1].extras.dedup_id());
        assert!(ledger.acked(0) && !ledger.acked(0));
        for (number, stored_twice) in [(0, 0), (1, 0), (0, 1)] {
            ledger.logged(None, &records[number].value);
            let totals = ledger.totals(true);
            assert_eq!(
                (totals.stored_twice, totals.repeated),
                (stored_twice, Some(1))
            );
        }
    }

    #[test]
    fn a_record_is_early_until_the_time_that_it_asks_for() {
        let (mut ledger, records) = sent(100);
        let mut times = 0;
        for record in &records {
            let fields = record.extras.as_ref().fields();
            times += u64::from(fields.at.is_some());
            let due = fields.at.unwrap_or(WallMs(NOW.0 + fields.delay_ms));
            let before = ledger.early;
            ledger.check_time(record, due);
            assert_eq!(ledger.early, before);
            ledger.check_time(record, WallMs(due.0 - 1));
            assert_eq!(ledger.early, before + u64::from(due > NOW));
        }
        let totals = ledger.totals(false);
        assert_eq!((totals.delayed, totals.early), (50, 50));
        assert!((1..50).contains(&times), "both forms are used");
    }
}
