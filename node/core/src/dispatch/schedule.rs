//! Which of the dispatcher's queues sends next, so that no event visits them all.
//!
//! Invariants: a queue is ready, has a due time, or is not listed. One that is not listed has a
//! batch in flight, or is parked until a record or a change of the metadata concerns it.

use crate::ids::{MonoMs, NodeId, PartitionKey};
use alloc::collections::{BTreeMap, BTreeSet};

/// Where a ready queue's next batch goes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Destination {
    /// Back into the WAL, under other partitions.
    Reroute,
    /// To the partition's owner.
    Owner(NodeId),
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Listing {
    /// The number is the queue's place among all ready ones.
    Ready(Destination, u64),
    Due(MonoMs),
}

/// The queues that can send now, first come first served, and those that pause before a retry.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct SendSchedule {
    listings: BTreeMap<PartitionKey, Listing>,
    ready: BTreeMap<Destination, BTreeMap<u64, PartitionKey>>,
    due: BTreeSet<(MonoMs, PartitionKey)>,
    last_place: u64,
}

impl SendSchedule {
    /// Lists a queue as ready. One that is ready for this destination already keeps its place.
    pub(super) fn set_ready(&mut self, key: PartitionKey, to: Destination) {
        if matches!(self.listings.get(&key), Some(Listing::Ready(known, _)) if *known == to) {
            return;
        }

        self.remove(key);
        self.last_place += 1;
        let line = self.ready.entry(to.clone()).or_default();
        line.insert(self.last_place, key);
        self.listings
            .insert(key, Listing::Ready(to, self.last_place));
    }

    pub(super) fn set_due(&mut self, key: PartitionKey, at: MonoMs) {
        self.remove(key);
        self.due.insert((at, key));
        self.listings.insert(key, Listing::Due(at));
    }

    pub(super) fn remove(&mut self, key: PartitionKey) {
        match self.listings.remove(&key) {
            Some(Listing::Ready(to, place)) => {
                let line = self.ready.get_mut(&to).expect("a ready queue is in a line");
                line.remove(&place);
                if line.is_empty() {
                    self.ready.remove(&to);
                }
            }
            Some(Listing::Due(at)) => {
                self.due.remove(&(at, key));
            }
            None => {}
        }
    }

    pub(super) fn is_listed(&self, key: PartitionKey) -> bool {
        self.listings.contains_key(&key)
    }

    pub(super) fn next_due(&self) -> Option<MonoMs> {
        self.due.first().map(|(at, _)| *at)
    }

    /// Takes a queue whose pause is over.
    pub(super) fn take_due(&mut self, now: MonoMs) -> Option<PartitionKey> {
        let (_, key) = *self.due.first().filter(|(at, _)| *at <= now)?;
        self.remove(key);
        Some(key)
    }

    /// Takes the queue that has been ready longest, of those whose destination has room.
    pub(super) fn take_ready(
        &mut self,
        has_room: impl Fn(&Destination) -> bool,
    ) -> Option<PartitionKey> {
        let lines = self.ready.iter().filter(|(to, _)| has_room(to));
        let (_, &key) = lines.filter_map(|(_, line)| line.first_key_value()).min()?;
        self.remove(key);
        Some(key)
    }
}
