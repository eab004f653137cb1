//! Chooses which of a node's waiting consumers poll a topic's other owners, so that idle consumers
//! cost no traffic.
//!
//! Only the *head* of a line polls every owner. A consumer that gets records sends *scouts*, which
//! poll that owner once each. So the polls of a busy owner multiply with every round trip, and
//! those of an idle one die out.
//!
//! Invariants: a line that is not empty has exactly one head.

use crate::ids::MonoMs;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::ops::Bound::{Excluded, Unbounded};

/// The scouts for each answer with records. With its successor, a head then makes three polls of
/// one.
const SCOUTS: usize = 2;

/// A consumer's place in a line: the end of its wait, and a serial number.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Place(MonoMs, u64);

/// Waiting consumers that could take the same records. `W` reaches a consumer.
#[derive(Clone, Debug, Hash)]
pub struct PollLine<W> {
    head: Option<Place>,
    others: BTreeMap<Place, W>,
    last_scout: Place,
    joins: u64,
}

impl<W> Default for PollLine<W> {
    fn default() -> Self {
        Self {
            head: None,
            others: BTreeMap::new(),
            last_scout: Place::default(),
            joins: 0,
        }
    }
}

impl<W: Clone> PollLine<W> {
    /// Adds a consumer that waits `until` then. Returns its place, and whether it is the head.
    pub fn join(&mut self, until: MonoMs, consumer: W) -> (Place, bool) {
        self.joins += 1;
        let place = Place(until, self.joins);
        let is_head = *self.head.get_or_insert(place) == place;
        if !is_head {
            self.others.insert(place, consumer);
        }
        (place, is_head)
    }

    /// Removes a consumer, and returns the new head if there is one. That is the consumer with the
    /// longest wait ahead, since every change of the head starts a poll at each owner.
    #[must_use]
    pub fn leave(&mut self, place: Place) -> Option<W> {
        if self.head != Some(place) {
            self.others.remove(&place);
            return None;
        }
        let (head, consumer) = self.others.pop_last().unzip();
        self.head = head;
        consumer
    }

    /// The next consumers, in turn, that are to poll an owner which has just had records.
    pub fn next_scouts(&mut self) -> Vec<W> {
        let after = self.others.range((Excluded(self.last_scout), Unbounded));
        let in_turn = after.chain(self.others.range(..=self.last_scout));
        let (places, scouts): (Vec<Place>, _) = in_turn
            .take(SCOUTS)
            .map(|(place, consumer)| (*place, consumer.clone()))
            .unzip();
        self.last_scout = places.last().copied().unwrap_or_default();
        scouts
    }

    /// Whether no consumer waits.
    pub const fn is_empty(&self) -> bool {
        self.head.is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_wait_leads_next_and_scouts_take_turns() {
        let mut line = PollLine::default();
        let [head, ..] = [1, 9, 2, 3].map(|until| line.join(MonoMs(until), until));
        assert!(head.1);
        assert_eq!([line.next_scouts(), line.next_scouts()], [[2, 3], [9, 2]]);
        assert_eq!(line.leave(head.0), Some(9));
        assert_eq!(line.next_scouts(), [3, 2]);
    }
}
