//! The dispatcher of one ingress WAL: decides which records are sent where next.
//!
//! Invariants:
//! - a record leaves the WAL only when its owner has confirmed that it is durable, when it is
//!   durable in the WAL again under another partition, or when a Raft read barrier has confirmed that its
//!   topic is deleted;
//! - the records of one partition are sent in sequence order, one batch at a time, because the
//!   owner detects duplicates by the highest sequence that it has appended;
//! - each partition is retried independently, so one that is frozen or unreachable delays no other,
//!   and a node that does not answer takes only a few of the sends in flight;
//! - an applied change of owner, epoch or handoff takes effect at once, even if it is applied while
//!   a batch is in flight;
//! - a partition that the client named is never replaced;
//! - memory is bounded however long the WAL is: records that do not fit are read again later.

mod queue;
mod types;

#[cfg(test)]
mod tests;

pub use types::{
    BATCH_BYTES, BATCHES_IN_FLIGHT_MAX, DISPATCH_BATCH_RECORDS_MAX, DispatchEffect, DispatchInput,
    GUARANTEED_QUEUE_RECORDS, NODE_BATCHES_IN_FLIGHT_MAX, OWNER_RETRY_AFTER_MAX_MS,
    PARTITION_QUEUED_RECORDS_MAX, RECORDS_PER_WAL_READ, RETRY_MAX_MS, RETRY_MIN_MS, SendOutcome,
    TOTAL_QUEUED_RECORDS_MAX, WalRecordSummary,
};

use crate::ids::{MonoMs, NodeId, PartitionKey, TopicId, WalSeq};
use crate::meta::MetaState;
use crate::routing;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;
use alloc::vec::Vec;
use queue::{InFlightBatch, PartitionOwnerState, PartitionSendQueue};

/// Whether a WAL record is new to a partition that holds this WAL's records up to `mark` (0: none).
/// Any other record is a duplicate from a call whose answer was lost.
pub const fn is_new_wal_sequence(seq: WalSeq, mark: WalSeq) -> bool {
    seq.0 > mark.0
}

/// The dispatcher's state machine.
#[derive(Clone, Debug, Hash)]
pub struct WalDispatchMachine {
    state: Arc<MetaState>,
    queues: BTreeMap<PartitionKey, PartitionSendQueue>,
    queued: usize,
    /// The sequence number of the next WAL record to read.
    cursor: WalSeq,
    /// Whether the WAL may have durable records that the dispatcher has not read yet.
    unread: bool,
    /// A partition's send queue overflowed and has room again, so its records must be reread from the WAL.
    refill: bool,
    reading: bool,
    read_at: MonoMs,
    sends: usize,
    sends_to: BTreeMap<NodeId, usize>,
    /// The position of the round robin over the partitions.
    last_served: Option<PartitionKey>,
    /// Topics whose deletion a Raft read barrier has confirmed. A topic id is never reused.
    gone: BTreeSet<TopicId>,
    /// Topics missing from the local metadata, whose deletion a Raft read barrier has yet to confirm.
    missing: BTreeSet<TopicId>,
    /// The topics whose deletion the running Raft read barrier will confirm or refute.
    barrier_topics: Option<BTreeSet<TopicId>>,
    barrier_at: MonoMs,
}

impl WalDispatchMachine {
    /// A dispatcher that will read the whole WAL.
    pub fn new(state: Arc<MetaState>) -> Self {
        Self {
            state,
            queues: BTreeMap::new(),
            queued: 0,
            cursor: WalSeq(1),
            unread: true,
            refill: false,
            reading: false,
            read_at: MonoMs(0),
            sends: 0,
            sends_to: BTreeMap::new(),
            last_served: None,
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
            DispatchInput::Applied(state) => self.apply(state),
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
        let mut waiting = BTreeMap::new();
        for (key, queue) in self.queues.iter().filter(|(_, queue)| !queue.is_empty()) {
            let Some(topic) = self.state.topics.get(&key.topic) else {
                continue;
            };
            let Some(assignment) = topic.partitions.get(key.partition.0 as usize) else {
                continue;
            };
            if self.state.is_alive(&assignment.owner) {
                continue;
            }
            let elsewhere =
                routing::pick_other_live_partition(&self.state, topic, key.partition, 0);
            let records = match elsewhere {
                Some(_) => queue.pinned_record_count(),
                None => queue.len(),
            };
            if records > 0 {
                *waiting.entry(assignment.owner.clone()).or_default() += records as u64;
            }
        }
        waiting
    }

    /// When the next tick is due; `None` while no timer is pending.
    pub fn next_wake(&self) -> Option<MonoMs> {
        let retry = self
            .queues
            .values()
            .filter(|queue| queue.in_flight.is_none() && !queue.is_empty())
            .filter_map(|queue| queue.retry_at)
            .min();
        let wanted = (self.unread || self.refill) && !self.reading;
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
        (same.read_at, same.barrier_at) = (MonoMs(0), MonoMs(0));
        same.queues
            .values_mut()
            .for_each(PartitionSendQueue::clear_timing_state);
        same
    }

    /// The number of records in all queues.
    pub const fn queued_record_count(&self) -> usize {
        self.queued
    }

    fn apply(&mut self, state: Arc<MetaState>) {
        if state.applied < self.state.applied {
            // Ignore metadata that is older than the version already seen.
            return;
        }
        self.state = state;
        self.missing
            .retain(|topic| !self.state.topics.contains_key(topic));
        for (key, queue) in &mut self.queues {
            if queue.retry_at.is_some()
                && queue.attempt_state != PartitionOwnerState::from_metadata(&self.state, *key)
            {
                queue.reset_backoff();
            }
        }
    }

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
        for entry in entries {
            self.cursor = self.cursor.max(WalSeq(entry.seq.0 + 1));
            if self.gone.contains(&entry.key.topic) {
                discarded
                    .entry(entry.key.topic)
                    .or_default()
                    .push(entry.seq);
                continue;
            }
            let window_full = self.queued >= TOTAL_QUEUED_RECORDS_MAX;
            let queue = self.queues.entry(entry.key).or_default();
            self.queued += usize::from(queue.try_enqueue(*entry, window_full));
        }
        for (topic, seqs) in discarded {
            effects.push(DispatchEffect::Discard { topic, seqs });
        }
        self.queues.retain(|_, queue| !queue.is_fully_drained());
    }

    fn sent(
        &mut self,
        now: MonoMs,
        key: PartitionKey,
        end: SendOutcome,
        effects: &mut Vec<DispatchEffect>,
    ) {
        let Some(queue) = self.queues.get_mut(&key) else {
            return;
        };
        let Some(InFlightBatch::Send { to, count }) = queue.in_flight.take() else {
            return;
        };
        self.sends -= 1;
        if let Some(sends) = self.sends_to.get_mut(&to) {
            *sends -= 1;
            if *sends == 0 {
                self.sends_to.remove(&to);
            }
        }
        match end {
            SendOutcome::Appended => {
                let seqs = queue.pop_front_records(count);
                self.queued -= seqs.len();
                queue.reset_backoff();
                effects.push(DispatchEffect::Done { seqs });
            }
            // The assignment changed while the batch was in flight, so the backoff and the owner's
            // advice are obsolete.
            SendOutcome::Again { .. }
                if queue.attempt_state != PartitionOwnerState::from_metadata(&self.state, key) =>
            {
                queue.reset_backoff();
            }
            SendOutcome::Again { retry_after_ms } => {
                queue.back_off_after_failure(now, retry_after_ms)
            }
        }
        self.clean_up(key);
    }

    fn rerouted(
        &mut self,
        now: MonoMs,
        key: PartitionKey,
        durable: bool,
        effects: &mut Vec<DispatchEffect>,
    ) {
        let Some(queue) = self.queues.get_mut(&key) else {
            return;
        };
        let Some(InFlightBatch::Reroute { seqs }) = queue.in_flight.take() else {
            return;
        };
        self.sends -= 1;
        if durable {
            self.queued -= queue.remove(&seqs);
            queue.reset_backoff();
            effects.push(DispatchEffect::Done { seqs });
        } else if queue.attempt_state != PartitionOwnerState::from_metadata(&self.state, key) {
            queue.reset_backoff();
        } else {
            queue.back_off_after_failure(now, 0);
        }
        self.clean_up(key);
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
            self.discard(topic, effects);
        }
    }

    /// Discards the queued records of a deleted topic, except in queues with a batch in flight.
    fn discard(&mut self, topic: TopicId, effects: &mut Vec<DispatchEffect>) {
        let keys: Vec<PartitionKey> = self
            .queues
            .keys()
            .copied()
            .filter(|key| key.topic == topic)
            .collect();
        for key in keys {
            let queue = self.queues.get_mut(&key).expect("listed above");
            if queue.in_flight.is_some() {
                continue;
            }
            let seqs = queue.pop_front_records(usize::MAX);
            self.queued -= seqs.len();
            if !seqs.is_empty() {
                effects.push(DispatchEffect::Discard { topic, seqs });
            }
            self.clean_up(key);
        }
    }

    /// Removes a finished queue, or requests a refill for one that overflowed.
    fn clean_up(&mut self, key: PartitionKey) {
        let Some(queue) = self.queues.get_mut(&key) else {
            return;
        };
        self.refill |= queue.needs_refill_from_wal();
        // All records that the queue has seen are done, so a later read will not find them. A read
        // in flight still may, so the queue stays until that read ends.
        if queue.is_fully_drained() && !self.reading {
            self.queues.remove(&key);
        }
    }

    fn send(&mut self, now: MonoMs, effects: &mut Vec<DispatchEffect>) {
        let ready: Vec<PartitionKey> = self
            .queues
            .iter()
            .filter(|(_, queue)| queue.is_ready_to_send(now))
            .map(|(key, _)| *key)
            .collect();
        // Round robin: begin after the partition that was served last.
        let start = match self.last_served {
            Some(last_served) => ready.partition_point(|key| *key <= last_served),
            None => 0,
        };
        let (before, behind) = ready.split_at(start);
        for key in behind.iter().chain(before) {
            if self.sends >= BATCHES_IN_FLIGHT_MAX {
                break;
            }
            if let Some(effect) = self.send_one(now, *key) {
                self.sends += 1;
                self.last_served = Some(*key);
                effects.push(effect);
            }
        }
        let gone: Vec<TopicId> = ready
            .iter()
            .map(|key| key.topic)
            .filter(|topic| self.gone.contains(topic))
            .collect();
        for topic in gone {
            self.discard(topic, effects);
        }
    }

    fn send_one(&mut self, now: MonoMs, key: PartitionKey) -> Option<DispatchEffect> {
        let queue = self.queues.get_mut(&key)?;
        let Some(topic) = self.state.topics.get(&key.topic) else {
            if !self.gone.contains(&key.topic) {
                self.missing.insert(key.topic);
            }
            return None;
        };
        // Only a damaged WAL can name a partition that its topic lacks. Such records wait, and
        // count as undispatched.
        let assignment = topic.partitions.get(key.partition.0 as usize)?;
        if !self.state.is_alive(&assignment.owner) {
            let seqs = queue.peek_reroutable_batch();
            let to = seqs.first().and_then(|first| {
                let hash = routing::stable_hash(&first.0.to_le_bytes());
                routing::pick_other_live_partition(&self.state, topic, key.partition, hash)
            });
            let Some(to) = to else {
                queue.wait_for_metadata_change(
                    now,
                    PartitionOwnerState::from_metadata(&self.state, key),
                );
                return None;
            };
            queue.in_flight = Some(InFlightBatch::Reroute { seqs: seqs.clone() });
            queue.attempt_state = PartitionOwnerState::from_metadata(&self.state, key);
            return Some(DispatchEffect::Reroute { key, to, seqs });
        }
        let to = assignment.owner.clone();
        let sends = self.sends_to.entry(to.clone()).or_insert(0);
        if *sends >= NODE_BATCHES_IN_FLIGHT_MAX {
            return None;
        }
        *sends += 1;
        let seqs = queue.peek_next_batch();
        queue.in_flight = Some(InFlightBatch::Send {
            to: to.clone(),
            count: seqs.len(),
        });
        queue.attempt_state = PartitionOwnerState::from_metadata(&self.state, key);
        Some(DispatchEffect::Send {
            key,
            to,
            epoch: assignment.epoch,
            seqs,
        })
    }

    fn request_barrier(&mut self, now: MonoMs, effects: &mut Vec<DispatchEffect>) {
        if self.barrier_topics.is_none() && !self.missing.is_empty() && now >= self.barrier_at {
            self.barrier_topics = Some(self.missing.clone());
            effects.push(DispatchEffect::Barrier);
        }
    }

    fn read(&mut self, now: MonoMs, effects: &mut Vec<DispatchEffect>) {
        if (self.unread || self.refill) && !self.reading && now >= self.read_at {
            // The cursor may go back only here, between reads, so that a read's entries follow on
            // from what each queue has seen.
            for queue in self
                .queues
                .values_mut()
                .filter(|q| q.needs_refill_from_wal())
            {
                queue.overflowed = false;
                self.cursor = self.cursor.min(queue.known_to);
            }
            self.refill = false;
            self.unread = false;
            self.reading = true;
            effects.push(DispatchEffect::Read {
                from: self.cursor,
                max: RECORDS_PER_WAL_READ,
            });
        }
    }
}
