//! The records that a load with dedup ids sends again on purpose.
//!
//! Invariants: a record is repeated at most once, so what waits here is a fraction of a few
//! seconds' load; a later repeat follows an acknowledged record only, so it cannot overtake the
//! previous one of its key.

use crate::limits::{BATCH_BYTES, BATCH_RECORDS, REPEAT_AFTER, REPEAT_EVERY};
use narad_wire::client::Record;
use std::collections::VecDeque;
use std::time::Instant;

/// Records that wait for their repeat, with its time and their number.
#[derive(Default)]
pub(super) struct Repeats(VecDeque<(Instant, usize, Record)>);

impl Repeats {
    /// Notes a record that is acknowledged for the first time.
    pub(super) fn acked(&mut self, number: usize, record: Record, now: Instant) {
        if number % REPEAT_EVERY == 1 {
            self.0.push_back((now + REPEAT_AFTER, number, record));
        }
    }

    /// Adds repeats to a new batch: of some of its own records, and of earlier ones whose time has
    /// come.
    pub(super) fn add_to(
        &mut self,
        numbers: &mut Vec<usize>,
        records: &mut Vec<Record>,
        now: Instant,
    ) {
        let own = numbers
            .iter()
            .zip(&*records)
            .filter(|(number, _)| *number % REPEAT_EVERY == 0);
        let mut again: Vec<_> = own
            .map(|(number, record)| (*number, record.clone()))
            .collect();
        let mut bytes = 0;
        while again.len() < BATCH_RECORDS
            && bytes < BATCH_BYTES
            && let Some((_, number, record)) = self.0.pop_front_if(|(due, ..)| *due <= now)
        {
            bytes += record.bytes();
            again.push((number, record));
        }
        for (number, record) in again {
            numbers.push(number);
            records.push(record);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_record_is_repeated_in_its_call_and_another_once_later() {
        let mut repeats = Repeats::default();
        let now = Instant::now();
        let record = |number: &usize| Record::new(number.to_string());
        (0..3).for_each(|number| repeats.acked(number, record(&number), now));
        let mut sent = |mut numbers: Vec<usize>, now| {
            let mut records = numbers.iter().map(record).collect();
            repeats.add_to(&mut numbers, &mut records, now);
            assert!(numbers.iter().map(record).eq(records));
            numbers
        };
        assert_eq!(sent(vec![15, 16], now), [15, 16, 15]);
        assert_eq!(sent(vec![17], now + REPEAT_AFTER), [17, 1]);
        assert_eq!(sent(vec![18], now + REPEAT_AFTER), [18]);
    }
}
