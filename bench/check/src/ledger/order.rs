//! The order of the keys of a ledger's records.
//!
//! Invariants: a key belongs to one lane, which has one call under way, so its records are
//! acknowledged in the order of their numbers; only first deliveries are judged, since a crash may
//! bring done records back.

use super::Ledger;
use crate::limits::{KEY_RECORDS, KEYS_AT_ONCE};
use std::collections::HashMap;

#[derive(Debug)]
struct Link {
    /// The previous record of its key.
    before: Option<usize>,
    has_come: bool,
    /// Its consumer has begun to ack it.
    is_done: bool,
}

/// Empty unless the topic is ordered.
#[derive(Debug, Default)]
pub(super) struct Order {
    /// By the number of the record.
    links: Vec<Link>,
    last_of_key: HashMap<Vec<u8>, usize>,
    records_of_lane: HashMap<usize, usize>,
    pub(super) out_of_order: u64,
}

impl Order {
    /// Notes the key of the ledger's next record.
    pub(super) fn add(&mut self, key: &[u8]) {
        self.links.push(Link {
            before: self.last_of_key.insert(key.to_vec(), self.links.len()),
            has_come: false,
            is_done: false,
        });
    }
}

impl Ledger {
    /// The key of a lane's next record. Keys come and go, so that long jobs do not bound the rate.
    pub fn next_key(&mut self, lane: usize) -> Vec<u8> {
        let records = self.order.records_of_lane.entry(lane).or_default();
        let round = *records / (KEYS_AT_ONCE * KEY_RECORDS);
        let nth = *records % KEYS_AT_ONCE;
        *records += 1;
        format!("{lane}-{round}-{nth}").into()
    }

    /// Judges the records of one consume call. One is in order if the previous one of its key is
    /// done, or stands before it in this call.
    pub fn check_order(&mut self, numbers: &[usize]) {
        let order = &mut self.order;
        for (nth, number) in numbers.iter().enumerate() {
            let Some(link) = order.links.get_mut(*number) else {
                continue;
            };
            if !std::mem::replace(&mut link.has_come, true)
                && let Some(before) = link.before
                && !order.links[before].is_done
                && !numbers[..nth].contains(&before)
            {
                order.out_of_order += 1;
            }
        }
    }

    /// Their consumer is about to ack these records.
    pub fn done(&mut self, numbers: &[usize]) {
        for number in numbers {
            if let Some(link) = self.order.links.get_mut(*number) {
                link.is_done = true;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records 0, 1 and 2 share a key, and 3 has another one. Each call is acked at once, or never.
    fn out_of_order(calls: &[&[usize]], are_acked: bool) -> Option<u64> {
        let mut ledger = Ledger::new("r1".into());
        ledger.carried.ordered = true;
        for key in [b"a", b"a", b"a", b"b"] {
            ledger.next(Some(key), b"x");
        }
        for numbers in calls {
            ledger.check_order(numbers);
            ledger.done(if are_acked { numbers } else { &[] });
        }
        ledger.totals(false).out_of_order
    }

    #[test]
    fn a_record_that_overtakes_one_of_its_key_is_out_of_order() {
        assert_eq!(out_of_order(&[&[3], &[0], &[1, 2]], true), Some(0));
        assert_eq!(out_of_order(&[&[0], &[2], &[2], &[1]], true), Some(1));
        assert_eq!(out_of_order(&[&[1, 0]], true), Some(1));
    }

    #[test]
    fn a_record_that_comes_while_another_consumer_holds_its_key_is_out_of_order() {
        assert_eq!(out_of_order(&[&[0], &[3], &[1]], false), Some(1));
    }

    #[test]
    fn records_that_come_again_after_a_crash_are_in_order() {
        assert_eq!(out_of_order(&[&[0], &[1], &[0], &[1], &[2]], true), Some(0));
    }

    #[test]
    fn a_key_has_several_records_and_one_lane() {
        let mut ledger = Ledger::new("r1".into());
        let mut lanes_of_key = HashMap::<_, Vec<_>>::new();
        for lane in (0..2).cycle().take(4 * KEYS_AT_ONCE * KEY_RECORDS) {
            lanes_of_key
                .entry(ledger.next_key(lane))
                .or_default()
                .push(lane);
        }
        assert!(
            lanes_of_key
                .values()
                .all(|lanes| *lanes == [lanes[0]; KEY_RECORDS])
        );
    }
}
