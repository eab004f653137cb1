//! Chooses which waiting consumer of a topic a record wakes. A node's shards share one [`Waiters`]
//! for each topic.
//!
//! A woken consumer has a *poll right* at a partition. It asks that partition's shard for records,
//! and then passes the right on, also if it has left or got nothing. So one record wakes one
//! consumer, however many wait.
//!
//! Invariants: while a partition is ready and a consumer that could take its records is parked,
//! some consumer has a poll right at it.

use crate::ids::{PartitionIndex, ShardIndex};
use alloc::collections::BTreeMap;

/// What a waiting consumer can take, and where it waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Waiter {
    /// The consumer also polls other nodes, or is another node. Other consumers go first, since
    /// they need no further hop.
    pub is_local_only: bool,
    /// The only partition that it consumes.
    pub partition: Option<PartitionIndex>,
    /// The shard that has its connection.
    pub shard: ShardIndex,
}

/// Consumers that can take the same records, and have the same priority.
type Class = (bool, Option<PartitionIndex>);

/// Identifies a parked consumer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(Class, u64);

/// The right and the duty to ask a partition's shard for records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct PollRight {
    /// The partition that has records.
    pub partition: PartitionIndex,
    /// The shard that owns it.
    pub owner: ShardIndex,
}

/// A consumer that is no longer parked, and must be given its poll right.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Woken<W> {
    /// What the consumer has parked with.
    pub waker: W,
    /// The shard on which it waits.
    pub shard: ShardIndex,
}

/// A topic's ready partitions and parked consumers on one node. `W` wakes a consumer.
#[derive(Clone, Debug, Hash)]
pub struct Waiters<W> {
    ready: BTreeMap<PartitionIndex, ShardIndex>,
    by_age: BTreeMap<Ticket, Woken<W>>,
    parks: u64,
}

impl<W> Default for Waiters<W> {
    fn default() -> Self {
        Self {
            ready: BTreeMap::new(),
            by_age: BTreeMap::new(),
            parks: 0,
        }
    }
}

impl<W> Waiters<W> {
    /// Notes that a partition has a record for any consumer, and wakes one.
    #[must_use]
    pub fn set_ready(&mut self, right: PollRight) -> Option<Woken<W>> {
        self.ready.insert(right.partition, right.owner);
        self.wake(right)
    }

    /// Notes that a partition has no such record any more.
    pub fn clear_ready(&mut self, partition: PartitionIndex) {
        self.ready.remove(&partition);
    }

    /// The poll right that a consumer takes instead of parking, because records have arrived since
    /// it last looked.
    pub fn poll_right_for(&self, waiter: Waiter) -> Option<PollRight> {
        let (&partition, &owner) = match waiter.partition {
            Some(only) => self.ready.get_key_value(&only),
            None => self.ready.first_key_value(),
        }?;
        Some(PollRight { partition, owner })
    }

    /// Parks a consumer for which there is no [poll right](Self::poll_right_for).
    pub fn park(&mut self, waiter: Waiter, waker: W) -> Ticket {
        self.parks += 1;
        let ticket = Ticket((waiter.is_local_only, waiter.partition), self.parks);
        let shard = waiter.shard;
        self.by_age.insert(ticket, Woken { waker, shard });
        ticket
    }

    /// Removes a parked consumer. `None` means that it was woken, so it has a right to pass on.
    pub fn remove(&mut self, ticket: Ticket) -> Option<Woken<W>> {
        self.by_age.remove(&ticket)
    }

    /// Wakes the next consumer if the partition is still ready.
    #[must_use]
    pub fn pass_on(&mut self, right: PollRight) -> Option<Woken<W>> {
        let is_ready = self.ready.contains_key(&right.partition);
        is_ready.then(|| self.wake(right))?
    }

    /// Wakes the consumer that has waited longest for such records. Preferring the partition's own
    /// shard would save two messages, but give one worker nearly all jobs of a quiet topic.
    #[must_use]
    pub fn wake(&mut self, right: PollRight) -> Option<Woken<W>> {
        let first = |class| {
            let mut of_class = self
                .by_age
                .range(Ticket(class, 0)..=Ticket(class, u64::MAX));
            of_class.next().map(|(ticket, _)| *ticket)
        };
        let ticket = [false, true].into_iter().find_map(|is_local_only| {
            let firsts = [None, Some(right.partition)].map(|only| first((is_local_only, only)));
            firsts.into_iter().flatten().min_by_key(|ticket| ticket.1)
        })?;
        self.remove(ticket)
    }

    /// Removes all parked consumers, and drops what would wake them.
    pub fn remove_all(&mut self) {
        self.by_age.clear();
    }

    /// Whether no consumer is parked.
    pub fn is_empty(&self) -> bool {
        self.by_age.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::vec::Vec;

    const RIGHT: PollRight = PollRight {
        partition: PartitionIndex(1),
        owner: ShardIndex(0),
    };

    fn waiter(is_local_only: bool, partition: Option<u32>, shard: u32) -> Waiter {
        Waiter {
            is_local_only,
            partition: partition.map(PartitionIndex),
            shard: ShardIndex(shard),
        }
    }

    #[test]
    fn the_longest_wait_goes_first_and_other_nodes_last() {
        let mut waiters = Waiters::default();
        waiters.park(waiter(true, None, 0), "another node");
        waiters.park(waiter(false, Some(2), 0), "another partition");
        waiters.park(waiter(false, None, 3), "far");
        waiters.park(waiter(false, Some(1), 0), "near");
        waiters.park(waiter(false, None, 0), "near and later");
        assert!(waiters.pass_on(RIGHT).is_none());
        let first = waiters.set_ready(RIGHT);
        let order = core::iter::successors(first, |_| waiters.pass_on(RIGHT));
        let order: Vec<_> = order.map(|woken| woken.waker).collect();
        assert_eq!(order, ["far", "near", "near and later", "another node"]);
    }
}
