//! The dispatcher of one ingress WAL: decides which records are sent where next.
//!
//! Invariants:
//! - a record leaves the WAL only when its owner has confirmed that it is durable, when it is
//!   durable in the WAL again under another partition, or when a Raft read barrier has confirmed
//!   that its topic is deleted;
//! - the records of one partition are sent in sequence order, one batch at a time, because the
//!   owner detects duplicates by the highest sequence that it has appended;
//! - each partition is retried independently, so one that is frozen or unreachable delays no other,
//!   and a node that does not answer takes only a few of the sends in flight;
//! - an applied change of owner, epoch or handoff takes effect at once, even if it is applied while
//!   a batch is in flight;
//! - nothing is sent to a peer that is overdue or a suspect. A suspect's unsent records are
//!   rerouted, and those that it may have stored wait until it answers or is dead;
//! - a partition that the client named is never replaced;
//! - memory is bounded however long the WAL is: records that do not fit are read again later;
//! - an event visits only the queues that it concerns.

mod batches;
mod dead_owners;
mod queue;
mod schedule;
mod types;

#[cfg(test)]
mod tests;

pub use types::{
    BATCH_BYTES, BATCHES_IN_FLIGHT_MAX, DISPATCH_BATCH_RECORDS_MAX, DispatchEffect, DispatchInput,
    GUARANTEED_QUEUE_RECORDS, NODE_BATCHES_IN_FLIGHT_MAX, OWNER_RETRY_AFTER_MAX_MS,
    PARTITION_QUEUED_RECORDS_MAX, RECORDS_PER_WAL_READ, RETRY_MAX_MS, RETRY_MIN_MS,
    SEND_OVERDUE_MS, SendOutcome, TOTAL_QUEUED_RECORDS_MAX, WalRecordSummary,
};

use crate::ids::{MonoMs, NodeId, PartitionIndex, PartitionKey, TopicId, WalSeq};
use crate::meta::MetaState;
use crate::suspicion::Suspects;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::ops::RangeInclusive;
use dead_owners::DeadOwners;
use queue::{PartitionOwnerState, PartitionSendQueue};
use schedule::{Destination, SendSchedule};

/// Whether a WAL record is new to a partition that holds this WAL's records up to `mark` (0: none).
/// Any other record is a duplicate from a call whose answer was lost.
pub const fn is_new_wal_sequence(seq: WalSeq, mark: WalSeq) -> bool {
    seq.0 > mark.0
}

fn keys_of(topic: TopicId) -> RangeInclusive<PartitionKey> {
    let key = |index| PartitionKey {
        topic,
        partition: PartitionIndex(index),
    };
    key(0)..=key(u32::MAX)
}

/// The dispatcher's state machine.
#[derive(Clone, Debug, Hash)]
pub struct WalDispatchMachine {
    node: NodeId,
    state: Arc<MetaState>,
    suspects: Suspects,
    /// An earlier process may have sent any record below this sequence number.
    recovered_end: WalSeq,
    queues: BTreeMap<PartitionKey, PartitionSendQueue>,
    queued: usize,
    schedule: SendSchedule,
    dead_owners: DeadOwners,
    /// The sequence number of the next WAL record to read.
    cursor: WalSeq,
    /// Whether the WAL may have durable records that the dispatcher has not read yet.
    unread: bool,
    /// Queues that overflowed and have room again, so their records must be reread from the WAL.
    refill: BTreeSet<PartitionKey>,
    /// Queues that the end of the running read removes, if they have no records then.
    drained: BTreeSet<PartitionKey>,
    reading: bool,
    read_at: MonoMs,
    sends: usize,
    sends_to: BTreeMap<NodeId, batches::OpenSends>,
    /// Topics whose deletion a Raft read barrier has confirmed. A topic id is never reused.
    gone: BTreeSet<TopicId>,
    /// Topics missing from the local metadata, whose deletion a Raft read barrier has yet to
    /// confirm.
    missing: BTreeSet<TopicId>,
    /// The topics whose deletion the running Raft read barrier will confirm or refute.
    barrier_topics: Option<BTreeSet<TopicId>>,
    barrier_at: MonoMs,
}

impl WalDispatchMachine {
    /// A dispatcher on `node` that will read the whole WAL, which ended at `recovered_end` when it
    /// was opened.
    pub fn new(node: NodeId, state: Arc<MetaState>, recovered_end: WalSeq) -> Self {
        Self {
            node,
            state,
            suspects: Suspects::default(),
            recovered_end,
            queues: BTreeMap::new(),
            queued: 0,
            schedule: SendSchedule::default(),
            dead_owners: DeadOwners::default(),
            cursor: WalSeq(1),
            unread: true,
            refill: BTreeSet::new(),
            drained: BTreeSet::new(),
            reading: false,
            read_at: MonoMs(0),
            sends: 0,
            sends_to: BTreeMap::new(),
            gone: BTreeSet::new(),
            missing: BTreeSet::new(),
            barrier_topics: None,
            barrier_at: MonoMs(0),
        }
    }

    /// Takes one input and returns the effects to perform.
    #[must_use]
    pub fn step(&mut self, now: MonoMs, input: DispatchInput) -> Vec<DispatchEffect> {
        let mut effects = Vec::new();
        match input {
            DispatchInput::Applied(state) => self.apply(state, &mut effects),
            DispatchInput::Suspected(suspects) => self.suspect(suspects, &mut effects),
            DispatchInput::Arrived => self.unread = true,
            DispatchInput::Read { entries, exhausted } => {
                self.take(&entries, exhausted, &mut effects);
            }
            DispatchInput::ReadFailed => {
                self.reading = false;
                self.unread = true;
                self.read_at = now.plus_ms(RETRY_MAX_MS);
            }
            DispatchInput::Sent { key, end } => self.sent(now, key, end, &mut effects),
            DispatchInput::Rerouted { key, durable } => {
                self.rerouted(now, key, durable, &mut effects);
            }
            DispatchInput::Barrier { confirmed } => self.barrier(now, confirmed, &mut effects),
            DispatchInput::Tick => {}
        }

        self.send(now, &mut effects);
        self.request_barrier(now, &mut effects);
        self.read(now, &mut effects);
        effects
    }

    /// Counts, by owner, the queued records that only a dead owner can take: pinned records, and
    /// all records of a topic without a living owner.
    pub fn records_waiting_for_dead_owners(&self) -> BTreeMap<NodeId, u64> {
        self.dead_owners.records_by_owner.clone()
    }

    /// The number of records that wait for each partition of one topic, or of all topics.
    pub fn waiting_records(&self, topic: Option<TopicId>) -> impl Iterator<Item = (TopicId, u64)> {
        let queues = match topic {
            Some(topic) => self.queues.range(keys_of(topic)),
            None => self.queues.range(..),
        };
        queues.map(|(key, queue)| (key.topic, queue.waiting_count))
    }

    /// When the next tick is due; `None` while no timer is pending.
    pub fn next_wake(&self) -> Option<MonoMs> {
        let retry = self.schedule.next_due();
        let wanted = self.wants_read();
        let read = wanted.then_some(self.read_at);
        let ask =
            (!self.missing.is_empty() && self.barrier_topics.is_none()).then_some(self.barrier_at);
        [retry, read, ask].into_iter().flatten().min()
    }

    /// A copy without timers, backoffs and the applied state, for model checks: two dispatchers
    /// that eventually do the same then compare equal. The model holds the applied state itself.
    pub fn without_timing_state(&self) -> Self {
        let mut same = self.clone();
        same.state = Arc::new(MetaState::default());
        same.schedule = SendSchedule::default();
        same.dead_owners = DeadOwners::default();
        same.sends_to
            .values_mut()
            .for_each(|sends| sends.owed_since = MonoMs(0));
        same.read_at = MonoMs(0);
        same.barrier_at = MonoMs(0);
        same.queues
            .values_mut()
            .for_each(PartitionSendQueue::clear_timing_state);
        same
    }

    /// The number of records in all queues.
    pub const fn queued_record_count(&self) -> usize {
        self.queued
    }

    fn apply(&mut self, state: Arc<MetaState>, effects: &mut Vec<DispatchEffect>) {
        if state.applied < self.state.applied {
            // Ignore metadata that is older than the version already seen.
            return;
        }

        let old = core::mem::replace(&mut self.state, state);
        self.missing.retain(|topic| {
            !self.state.topics.contains_key(topic) && !self.state.was_topic_lost_in_recovery(*topic)
        });

        self.review(self.queues_changed_since(&old), effects);
    }

    fn suspect(&mut self, suspects: Suspects, effects: &mut Vec<DispatchEffect>) {
        let old = core::mem::replace(&mut self.suspects, suspects);

        // A busy peer is often overdue. That changes no queue's destination.
        if !old.iter().eq(self.suspects.iter()) {
            self.review(self.queues.keys().copied().collect(), effects);
        }
    }

    /// Reschedules queues whose owners may have changed, gone away or come back.
    fn review(&mut self, keys: Vec<PartitionKey>, effects: &mut Vec<DispatchEffect>) {
        self.dead_owners.forget_usable_owners();

        for key in keys {
            let owner = self.owner_state(key);
            let queue = self.queues.get_mut(&key).expect("it is listed");
            if queue.attempt_state != owner {
                queue.reset_backoff();
            }
            self.reschedule(key, effects);
        }
    }

    fn owner_state(&self, key: PartitionKey) -> Option<PartitionOwnerState> {
        PartitionOwnerState::of(&self.state, &self.suspects, key)
    }

    /// The queues of the topics that differ from `old`, or all if a member has died or come back.
    fn queues_changed_since(&self, old: &MetaState) -> Vec<PartitionKey> {
        if self.queues.is_empty() || self.state.living_members_differ_from(old) {
            return self.queues.keys().copied().collect();
        }

        let topics = self.state.topics_differing_from(old);
        topics.flat_map(|topic| self.queues_of(topic)).collect()
    }

    fn queues_of(&self, topic: TopicId) -> impl Iterator<Item = PartitionKey> {
        self.queues.range(keys_of(topic)).map(|(key, _)| *key)
    }

    /// Adds the records of a finished WAL read to their partitions' queues, and discards those of
    /// deleted topics.
    fn take(
        &mut self,
        entries: &[WalRecordSummary],
        exhausted: bool,
        effects: &mut Vec<DispatchEffect>,
    ) {
        self.reading = false;
        // If records arrived during the read, `Arrived` has set `unread` already.
        self.unread |= !exhausted && !entries.is_empty();
        let mut discarded: BTreeMap<TopicId, Vec<WalSeq>> = BTreeMap::new();
        let mut changed_queues = core::mem::take(&mut self.drained);
        for entry in entries {
            self.cursor = self.cursor.max(WalSeq(entry.seq.0 + 1));
            if self.gone.contains(&entry.key.topic) {
                discarded
                    .entry(entry.key.topic)
                    .or_default()
                    .push(entry.seq);
                continue;
            }
            let is_window_full = self.queued >= TOTAL_QUEUED_RECORDS_MAX;
            let new_queue = || PartitionSendQueue::in_doubt_below(self.recovered_end);
            let queue = self.queues.entry(entry.key).or_insert_with(new_queue);
            self.queued += usize::from(queue.try_enqueue(*entry, is_window_full));
            changed_queues.insert(entry.key);
        }

        for (topic, seqs) in discarded {
            effects.push(DispatchEffect::Discard { topic, seqs });
        }
        for key in changed_queues {
            self.reschedule(key, effects);
        }
    }

    fn barrier(&mut self, now: MonoMs, confirmed: bool, effects: &mut Vec<DispatchEffect>) {
        let Some(barrier_topics) = self.barrier_topics.take() else {
            return;
        };
        self.barrier_at = now.plus_ms(RETRY_MAX_MS);
        if !confirmed {
            return;
        }
        for topic in barrier_topics {
            if !self.missing.remove(&topic) {
                continue;
            }
            self.gone.insert(topic);
            let keys: Vec<PartitionKey> = self.queues_of(topic).collect();
            for key in keys {
                self.reschedule(key, effects);
            }
        }
    }

    /// Decides what a queue does next. Every change of a queue, or of its metadata, ends here.
    fn reschedule(&mut self, key: PartitionKey, effects: &mut Vec<DispatchEffect>) {
        self.discard_if_topic_is_gone(key, effects);
        let first_reroutable = self.first_reroutable(key);
        self.make_way(key, first_reroutable);

        let destination = self.find_destination(key, first_reroutable);
        let Some(queue) = self.queues.get(&key) else {
            return;
        };

        match (destination, queue.retry_at) {
            (Some(to), None) => self.schedule.set_ready(key, to),
            (Some(_), Some(at)) => self.schedule.set_due(key, at),
            (None, _) => self.schedule.remove(key),
        }

        if queue.needs_refill_from_wal() {
            self.refill.insert(key);
        }

        // A read in flight may still find records that are done, and a later one records that are
        // in doubt. Only the queue knows that of them, so it stays until those reads have ended.
        let is_needed = self.reading || (self.unread && queue.awaits_records(self.cursor));
        if queue.is_drained() && is_needed {
            self.drained.insert(key);
        } else if queue.is_drained() {
            self.queues.remove(&key);
        }
    }

    /// Discards the queued records of a deleted topic, once no batch of them is in flight.
    fn discard_if_topic_is_gone(&mut self, key: PartitionKey, effects: &mut Vec<DispatchEffect>) {
        let topic = key.topic;
        let Some(queue) = self.queues.get_mut(&key) else {
            return;
        };

        if self.gone.contains(&topic) && queue.has_batch_to_send() {
            let seqs = Vec::from_iter(queue.take_all().iter().map(|pending| pending.seq));
            self.queued -= seqs.len();
            effects.push(DispatchEffect::Discard { topic, seqs });
        }
    }

    /// The lowest sequence of a queue that may be rerouted, if its owner is away and another
    /// partition can take its records.
    fn first_reroutable(&mut self, key: PartitionKey) -> Option<WalSeq> {
        let topic = self.state.topics.get(&key.topic)?;
        let owner = &topic.partitions.get(key.partition.0 as usize)?.owner;
        let takes_detour = !self.suspects.can_route_to(&self.state, owner)
            && self
                .dead_owners
                .can_reroute(&self.state, &self.suspects, topic);

        let queue = self.queues.get(&key).filter(|_| takes_detour)?;
        Some(queue.first_reroutable(self.state.is_alive(owner)))
    }

    fn make_way(&mut self, key: PartitionKey, first_reroutable: Option<WalSeq>) {
        if let Some(queue) = self.queues.get_mut(&key) {
            let before = queue.len();
            queue.make_way(first_reroutable);
            self.queued -= before - queue.len();
        }
    }

    /// Where a queue's next batch goes, if it has one that can go. Notes what else it waits for.
    fn find_destination(
        &mut self,
        key: PartitionKey,
        first_reroutable: Option<WalSeq>,
    ) -> Option<Destination> {
        self.dead_owners.remove(key);
        let queue = self.queues.get(&key)?;
        let Some(topic) = self.state.topics.get(&key.topic) else {
            // Nobody has deleted a topic that a recovery lost, so its records wait for a salvage.
            if queue.has_batch_to_send() && !self.state.was_topic_lost_in_recovery(key.topic) {
                self.missing.insert(key.topic);
            }
            return None;
        };

        // Only a damaged WAL can name a partition that its topic lacks. Such records wait, and
        // count as undispatched.
        let owner = &topic.partitions.get(key.partition.0 as usize)?.owner;
        if self.suspects.can_route_to(&self.state, owner) {
            return queue.has_batch_to_send().then(|| Some(owner.clone()));
        }

        if !self.state.is_alive(owner) {
            let bound_records = match first_reroutable {
                Some(_) => queue.pinned_record_count(),
                None => queue.len(),
            };
            self.dead_owners.add(key, owner, bound_records as u64);
        }

        let has_batch = queue.reroutable_batch(first_reroutable?).next().is_some();
        (has_batch && queue.reroute.is_none()).then_some(None)
    }

    fn request_barrier(&mut self, now: MonoMs, effects: &mut Vec<DispatchEffect>) {
        if self.barrier_topics.is_none() && !self.missing.is_empty() && now >= self.barrier_at {
            self.barrier_topics = Some(self.missing.clone());
            effects.push(DispatchEffect::Barrier);
        }
    }

    fn wants_read(&self) -> bool {
        (self.unread || !self.refill.is_empty()) && !self.reading
    }

    fn read(&mut self, now: MonoMs, effects: &mut Vec<DispatchEffect>) {
        if !self.wants_read() || now < self.read_at {
            return;
        }

        // The cursor may go back only here, between reads, so that a read's entries follow on
        // from what each queue has seen.
        for key in core::mem::take(&mut self.refill) {
            let queue = self
                .queues
                .get_mut(&key)
                .expect("an overflowed queue stays");
            queue.overflowed = false;
            self.cursor = self.cursor.min(queue.known_to);
            self.drained.insert(key);
        }

        self.unread = false;
        self.reading = true;
        effects.push(DispatchEffect::Read {
            from: self.cursor,
            max: RECORDS_PER_WAL_READ,
        });
    }
}
