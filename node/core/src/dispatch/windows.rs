//! Gives the dispatcher's memory to the queues that can use it.
//!
//! The shell keeps the content of each queued record, so that a send reads nothing. Records that
//! wait for hours must not take that room.

use super::queue::seqs_of;
use super::refills::{GroupId, Member};
use super::types::{CROWDED, REFILL_WINDOW};
use super::{
    DispatchEffect, PARTITION_QUEUED_RECORDS_MAX, RECORDS_PER_WAL_READ, WalDispatchMachine,
};
use crate::ids::{PartitionKey, WalSeq};
use alloc::vec::Vec;

/// What can become of a queue's records for now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outlook {
    /// They are sent, or are discarded with their topic.
    Flowing,
    /// The owner is away, and records from this sequence number on may be rerouted.
    Rerouting(WalSeq),
    /// The owner keeps refusing them. One record is enough to notice when that ends.
    Stuck,
    /// They have nowhere to go until the metadata or the suspects change.
    Parked,
}

impl WalDispatchMachine {
    /// Moves a queue's window to the records that can make progress, and asks for its refill.
    pub(super) fn adjust_window(
        &mut self,
        key: PartitionKey,
        first_reroutable: Option<WalSeq>,
        effects: &mut Vec<DispatchEffect>,
    ) {
        let is_crowded = !self.queued.is_below(CROWDED);
        let known_to = self.queues[&key].known_to;

        let mut evicted = self.change_queue(key, |queue| queue.restore_skipped(first_reroutable));
        let outlook = self.outlook(key, first_reroutable);
        evicted.extend(self.change_queue(key, |queue| match outlook {
            Outlook::Rerouting(first) => queue.skip_waiting(first, is_crowded),
            Outlook::Stuck if is_crowded => queue.shrink_to(1),
            Outlook::Parked if is_crowded => queue.shrink_to(0),
            Outlook::Flowing | Outlook::Stuck | Outlook::Parked => Vec::new(),
        }));

        if !evicted.is_empty() {
            let seqs = seqs_of(&evicted);
            effects.push(DispatchEffect::Evict { seqs });
        }
        if let Some(read) = &mut self.reading
            && self.queues[&key].known_to < known_to
        {
            read.rewound.insert(key);
        }

        self.update_refills(key, outlook);
    }

    fn outlook(&self, key: PartitionKey, first_reroutable: Option<WalSeq>) -> Outlook {
        if let Some(first) = first_reroutable {
            return Outlook::Rerouting(first);
        }

        let queue = &self.queues[&key];
        let is_usable = |topic| {
            self.suspects
                .can_route_to_partition(&self.state, topic, key.partition)
        };
        match self.state.topics.get(&key.topic) {
            None if self.deleted_topics.contains(&key.topic) => Outlook::Flowing,
            None => Outlook::Parked,
            Some(topic) if !is_usable(topic) => Outlook::Parked,
            Some(_) if queue.is_stuck && queue.len() > 0 => Outlook::Stuck,
            Some(_) => Outlook::Flowing,
        }
    }

    fn update_refills(&mut self, key: PartitionKey, outlook: Outlook) {
        let queue = self.queues.get_mut(&key).expect("it is being rescheduled");
        let has_caught_up = queue.is_complete() && queue.refilled.records == 0;
        queue.has_backlog = !has_caught_up && (queue.has_backlog || outlook != Outlook::Flowing);

        self.refills.remove(key);
        let is_blocked = matches!(outlook, Outlook::Stuck | Outlook::Parked);
        if is_blocked || (!queue.has_overflow() && queue.refilled.records == 0) {
            return;
        }

        // A queue without room for a whole read holds up its group, or it would be left behind.
        let has_room = queue.len() + RECORDS_PER_WAL_READ <= PARTITION_QUEUED_RECORDS_MAX;
        let held = match has_room || !queue.has_overflow() {
            true => queue.refilled,
            false => REFILL_WINDOW,
        };

        let member = Member {
            group: GroupId {
                owner: self.state.assignment(key).map(|at| at.owner.clone()),
                has_backlog: queue.has_backlog,
            },
            overflow_from: queue.has_overflow().then_some(queue.known_to),
            held,
        };
        self.refills.add(key, member);
    }
}
