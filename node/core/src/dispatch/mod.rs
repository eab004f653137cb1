//! The dispatcher of one ingress WAL: decides which records are sent where next.
//!
//! A node that cannot append a record to its partition writes the record to an ingress WAL, and
//! confirms it to the producer. From then on the WAL may have the only copy. The dispatcher must
//! get the record to an owner, although owners freeze, move and die, and responses get lost.
//!
//! A WAL mixes the records of many partitions. If they were sent in WAL order, one unreachable
//! owner would block all the others. So the dispatcher sorts them into a queue for each partition,
//! and retries each queue independently. It is a pure state machine: the shard performs its
//! [effects](DispatchEffect), and reports their results as [inputs](DispatchInput).
//!
//! # An entry's way through the dispatcher
//!
//! ```text
//!   ┌────────────┐◀────────── a new entry, under another partition ───────────┐
//!   │ in the WAL │                                                            │
//!   └──┬─────────┘                                                            │
//! Read │     ▲ no room: read again later                                      │
//!      ▼     │                                                                │
//!   ┌────────┴───┐── Reroute: the owner is dead or a suspect ──▶┌───────────┐ │
//!   │            │◀─ failed ────────────────────────────────────┤ rerouting ├─┘
//!   │   queued   │                                              └─────┬─────┘
//!   │            ├── Send ──────────────────▶┌─────────┐              │ the new entry
//!   │            │◀─ refused, or no response ┤ sending │              │ is durable
//!   └──┬─────────┘                           └────┬────┘              ▼
//!      │                                          └─ appended ──▶┌──────┐
//!      └── Discard: a barrier shows that the topic is deleted ──▶│ done │
//!                                                                └──────┘
//! ```
//!
//! To *reroute* a record is to give it to another partition of its topic. A peer is *overdue* when
//! this node's probe of it is late, and a *suspect* once its probes have failed for a second. Only
//! the leader declares a node *dead*, after a much longer silence.
//!
//! Sending is idempotent. A partition remembers the highest sequence number that it has appended
//! from each WAL, and drops anything at or below that mark. Rerouting has no such protection,
//! because the other partition has never seen the record. So a record that the owner may have
//! stored is *in doubt*, and is rerouted only once the owner is dead. A dead owner may never
//! return, and a possible duplicate is then better than waiting indefinitely.
//!
//! # Invariants
//!
//! - An entry is done only when its record is durable at the owner, when the record is durable in
//!   the WAL under another partition, or when a Raft read barrier shows that its topic is deleted.
//!   The one exception is an entry that is damaged, and so cannot be read.
//! - A partition's records are sent in sequence order, one batch at a time. If a later record
//!   arrived first, the owner would drop the earlier records as duplicates, and they would be lost.
//! - A node that does not respond occupies only a few of the batches in flight.
//! - Nothing is sent to a peer that is overdue or a suspect. The records would be in doubt, and
//!   could no longer be rerouted around the peer.
//! - A *pinned* record is never rerouted. Its producer named the partition, or it has a dedup id,
//!   which only its own partition can check, or it was salvaged from an ordered topic.
//! - A change of owner, epoch or handoff ends a queue's backoff, even if a batch is in flight.
//! - Memory is bounded however long the WAL is. Records that do not fit are read again later.
//!
//! `tests/model.rs` checks for loss, order, pinning and memory in random histories. The other
//! invariants have cases in `tests.rs` and `tests/suspects.rs`.

mod batches;
mod dead_owners;
mod deleted_topics;
mod queue;
mod reading;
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
/// Any other record is a duplicate from a call whose response was lost.
pub const fn is_new_wal_sequence(seq: WalSeq, mark: WalSeq) -> bool {
    seq.0 > mark.0
}

/// The range that contains every partition key of a topic.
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
    /// Where the WAL ended when it was opened. An earlier dispatcher may have sent any record below
    /// this sequence number, so all of those records are in doubt.
    recovered_end: WalSeq,
    queues: BTreeMap<PartitionKey, PartitionSendQueue>,
    /// The number of records in all queues.
    queued: usize,
    schedule: SendSchedule,
    dead_owners: DeadOwners,
    /// The sequence number of the next WAL record to read.
    cursor: WalSeq,
    /// Whether the WAL may have durable records that the dispatcher has not read yet.
    unread: bool,
    /// Queues that overflowed and have room again, so their records must be reread from the WAL.
    refill: BTreeSet<PartitionKey>,
    /// Queues to visit when the next read ends, even if it has no records for them. An empty queue
    /// would otherwise never be removed.
    recheck_after_read: BTreeSet<PartitionKey>,
    /// Whether a read of the WAL is in flight.
    reading: bool,
    /// The earliest time of the next read.
    read_at: MonoMs,
    /// The number of sends and reroutes in flight.
    sends: usize,
    /// The sends in flight to each node.
    sends_to: BTreeMap<NodeId, batches::OpenSends>,
    /// Topics whose deletion a Raft read barrier has confirmed. A topic id is never reused.
    deleted_topics: BTreeSet<TopicId>,
    /// Topics missing from the local metadata, whose deletion a Raft read barrier has yet to
    /// confirm.
    missing_topics: BTreeSet<TopicId>,
    /// The topics whose deletion the running Raft read barrier will confirm or refute.
    barrier_topics: Option<BTreeSet<TopicId>>,
    /// The earliest time of the next barrier.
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
            recheck_after_read: BTreeSet::new(),
            reading: false,
            read_at: MonoMs(0),
            sends: 0,
            sends_to: BTreeMap::new(),
            deleted_topics: BTreeSet::new(),
            missing_topics: BTreeSet::new(),
            barrier_topics: None,
            barrier_at: MonoMs(0),
        }
    }

    /// Takes one input and returns the effects to perform.
    #[must_use]
    pub fn step(&mut self, now: MonoMs, input: DispatchInput) -> Vec<DispatchEffect> {
        let mut effects = Vec::new();
        match input {
            DispatchInput::Applied(state) => self.on_metadata(state, &mut effects),
            DispatchInput::Suspected(suspects) => self.on_suspects(suspects, &mut effects),
            DispatchInput::Arrived => self.unread = true,
            DispatchInput::Read { entries, exhausted } => {
                self.on_read(&entries, exhausted, &mut effects);
            }
            DispatchInput::ReadFailed => {
                self.reading = false;
                self.unread = true;
                // Without a pause, a failing disk would be read in a busy loop.
                self.read_at = now.plus_ms(RETRY_MAX_MS);
            }
            DispatchInput::Sent { key, end } => self.sent(now, key, end, &mut effects),
            DispatchInput::Rerouted { key, durable } => {
                self.rerouted(now, key, durable, &mut effects);
            }
            DispatchInput::Barrier { confirmed } => self.on_barrier(now, confirmed, &mut effects),
            DispatchInput::Tick => {}
        }

        // Any input can make new work possible. The read is requested last, so that it does not
        // return records that an earlier effect of this step marks as done.
        self.send(now, &mut effects);
        self.request_barrier(now, &mut effects);
        self.request_read(now, &mut effects);
        effects
    }

    /// Counts, by owner, the queued records that only a dead owner can take. These are pinned
    /// records, and all records of a topic whose owners are all dead or suspects.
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
        let mut read_at = None;
        if self.wants_read() {
            read_at = Some(self.read_at);
        }

        let mut barrier_at = None;
        if self.wants_barrier() {
            barrier_at = Some(self.barrier_at);
        }

        let retry_at = self.schedule.next_due();
        [retry_at, read_at, barrier_at].into_iter().flatten().min()
    }

    /// A copy without timers, backoffs and metadata, for model checking. Two dispatchers that
    /// differ only in when they will act then have the same hash, so the model explores only one of
    /// them. The model keeps the metadata itself.
    pub fn without_timing_state(&self) -> Self {
        let mut copy = self.clone();
        copy.state = Arc::new(MetaState::default());
        copy.schedule = SendSchedule::default();
        copy.dead_owners = DeadOwners::default();
        copy.sends_to
            .values_mut()
            .for_each(|sends| sends.owed_since = MonoMs(0));
        copy.read_at = MonoMs(0);
        copy.barrier_at = MonoMs(0);
        copy.queues
            .values_mut()
            .for_each(PartitionSendQueue::clear_timing_state);
        copy
    }

    /// The number of records in all queues.
    pub const fn queued_record_count(&self) -> usize {
        self.queued
    }

    fn on_metadata(&mut self, state: Arc<MetaState>, effects: &mut Vec<DispatchEffect>) {
        // Versions can arrive out of order, because newer metadata overtakes the version that a
        // barrier has queued. Going back could make an existing topic look deleted.
        if state.applied < self.state.applied {
            return;
        }

        let old = core::mem::replace(&mut self.state, state);

        // A missing topic may have appeared, or may turn out to be lost in a quorum recovery. If it
        // stayed in this set, the running barrier would discard its records.
        self.missing_topics.retain(|topic| {
            !self.state.topics.contains_key(topic) && !self.state.was_topic_lost_in_recovery(*topic)
        });

        self.recheck_owners(self.queues_changed_since(&old), effects);
    }

    fn on_suspects(&mut self, suspects: Suspects, effects: &mut Vec<DispatchEffect>) {
        let old = core::mem::replace(&mut self.suspects, suspects);

        // `iter` leaves out peers that are only overdue. A busy peer is often overdue, and that
        // changes no queue's destination, so it is not worth a visit to every queue.
        if !old.iter().eq(self.suspects.iter()) {
            self.recheck_owners(self.queues.keys().copied().collect(), effects);
        }
    }

    /// Reschedules queues whose owners may have changed, gone away or come back.
    fn recheck_owners(&mut self, keys: Vec<PartitionKey>, effects: &mut Vec<DispatchEffect>) {
        // That cache was computed from the previous metadata and suspects.
        self.dead_owners.forget_usable_owners();

        for key in keys {
            let owner = self.owner_state(key);
            let queue = self.queues.get_mut(&key).expect("it is listed");

            // The backoff was for a failure under other conditions. Keeping it would make records
            // wait after a move's cutover, although the new owner is ready.
            if queue.attempt_state != owner {
                queue.reset_backoff();
            }
            self.reschedule(key, effects);
        }
    }

    fn owner_state(&self, key: PartitionKey) -> Option<PartitionOwnerState> {
        PartitionOwnerState::of(&self.state, &self.suspects, key)
    }

    /// The queues that a change of metadata can affect: those of the changed topics, or all queues
    /// if a member has died or come back. This keeps an unrelated change cheap when many queues
    /// wait.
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

    /// Decides what a queue does next. This must be called whenever a queue's records or its owner
    /// change, or one of its batches ends. Nothing polls the queues, so a queue that is not
    /// rescheduled would wait indefinitely.
    fn reschedule(&mut self, key: PartitionKey, effects: &mut Vec<DispatchEffect>) {
        // Discarding and skipping change what the queue holds, so they come before the choice of a
        // destination.
        self.discard_if_topic_is_deleted(key, effects);
        let first_reroutable = self.first_reroutable(key);
        self.skip_or_restore(key, first_reroutable);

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

        if !queue.is_finished() {
            return;
        }

        // Even an empty queue knows which records it has seen and which are in doubt. A read in
        // flight may return records that were finished after it began, and a later read may bring
        // back records in doubt. A new queue would take both kinds as unsent, and rerouting them
        // would store them twice. So the queue stays until those reads have ended.
        if self.reading || (self.unread && queue.awaits_records(self.cursor)) {
            self.recheck_after_read.insert(key);
        } else {
            self.queues.remove(&key);
        }
    }

    /// The lowest sequence number of a queue that may be rerouted. Returns `None` if the
    /// partition's owner is usable, or if no other partition of the topic has a usable owner.
    fn first_reroutable(&mut self, key: PartitionKey) -> Option<WalSeq> {
        let topic = self.state.topics.get(&key.topic)?;
        let owner = &topic.partitions.get(key.partition.0 as usize)?.owner;
        if self.suspects.can_route_to(&self.state, owner) {
            return None;
        }
        if !self
            .dead_owners
            .can_reroute(&self.state, &self.suspects, topic)
        {
            return None;
        }

        let queue = self.queues.get(&key)?;
        Some(queue.first_reroutable(self.state.is_alive(owner)))
    }

    /// Calls [`PartitionSendQueue::skip_or_restore`], and keeps the total of queued records right.
    fn skip_or_restore(&mut self, key: PartitionKey, first_reroutable: Option<WalSeq>) {
        if let Some(queue) = self.queues.get_mut(&key) {
            let before = queue.len();
            queue.skip_or_restore(first_reroutable);
            self.queued -= before - queue.len();
        }
    }

    /// Where a queue's next batch goes, or `None` if no batch can start. Also notes whether the
    /// queue's topic is missing, and how many of its records wait for a dead owner.
    fn find_destination(
        &mut self,
        key: PartitionKey,
        first_reroutable: Option<WalSeq>,
    ) -> Option<Destination> {
        // The queue's records are counted again below if its owner is still dead.
        self.dead_owners.remove(key);

        let queue = self.queues.get(&key)?;
        let Some(topic) = self.state.topics.get(&key.topic) else {
            // A topic that was lost in a quorum recovery is missing too, but nobody deleted it. Its
            // records must wait for a salvage, so no barrier may discard them.
            if queue.has_batch_to_send() && !self.state.was_topic_lost_in_recovery(key.topic) {
                self.missing_topics.insert(key.topic);
            }
            return None;
        };

        // Only a damaged WAL can name a partition that its topic lacks. Such records wait, and
        // count as undispatched.
        let owner = &topic.partitions.get(key.partition.0 as usize)?.owner;
        if self.suspects.can_route_to(&self.state, owner) {
            if !queue.has_batch_to_send() {
                return None;
            }
            return Some(Destination::Owner(owner.clone()));
        }

        if !self.state.is_alive(owner) {
            let stranded_records = match first_reroutable {
                Some(_) => queue.pinned_record_count(),
                None => queue.len(),
            };
            self.dead_owners.add(key, owner, stranded_records as u64);
        }

        // Records stay queued until their reroute ends, so a second reroute would copy the same
        // records again. A send in flight is no obstacle, as `first_reroutable` lies beyond it.
        let has_batch = queue.reroutable_batch(first_reroutable?).next().is_some();
        if !has_batch || queue.reroute.is_some() {
            return None;
        }
        Some(Destination::Reroute)
    }
}
