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
//! the leader declares a node *dead*, after a much longer silence. A partition that has *failed*,
//! because its log takes no writes, is treated as if its owner were a suspect.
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
//! - An owner's backlog is read again only once, and new records do not wait behind it.
//!
//! `tests/model.rs` checks for loss, order, pinning and memory in random histories. The other
//! invariants have cases in `tests.rs`, `tests/suspects.rs` and `tests/backlogs.rs`.

mod batches;
mod deleted_topics;
mod invariants;
mod owners;
mod queue;
mod reading;
mod refills;
mod schedule;
mod types;
mod windows;

#[cfg(test)]
mod tests;

pub use types::{
    BATCH_BYTES, BATCHES_IN_FLIGHT_MAX, BYTES_PER_WAL_READ, DISPATCH_BATCH_RECORDS_MAX,
    DispatchEffect, DispatchInput, NODE_BATCHES_IN_FLIGHT_MAX, OWNER_RETRY_AFTER_MAX_MS,
    PARTITION_QUEUED_RECORDS_MAX, QUEUED_MAX, RECORDS_PER_WAL_READ, RETRY_MAX_MS, RETRY_MIN_MS,
    SEND_OVERDUE_MS, SendOutcome, Tally, WalRecordSummary,
};

use crate::ids::{MonoMs, NodeId, PartitionIndex, PartitionKey, TopicId, WalSeq};
use crate::meta::MetaState;
use crate::suspicion::Suspects;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::ops::RangeInclusive;
use owners::OwnerSums;
use queue::{PartitionOwnerState, PartitionSendQueue};
use reading::OpenRead;
use refills::Refills;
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
    /// The records in all queues.
    queued: Tally,
    schedule: SendSchedule,
    /// The space that the waiting records take in the WAL.
    waiting_bytes: OwnerSums,
    /// The records that only a dead owner can take.
    stranded_records: OwnerSums,
    /// Saves each queue of a topic a look at all its partitions. It holds for one version of the
    /// metadata and the suspects.
    has_usable_owner: BTreeMap<TopicId, bool>,
    /// The sequence number of the first WAL record that was never read.
    cursor: WalSeq,
    /// Whether the WAL may have durable records that the dispatcher has not read yet.
    unread: bool,
    refills: Refills,
    /// Whether the latest read was a refill.
    has_refilled_last: bool,
    reading: Option<OpenRead>,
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
    is_stopping: bool,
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
            queued: Tally::default(),
            schedule: SendSchedule::default(),
            waiting_bytes: OwnerSums::default(),
            stranded_records: OwnerSums::default(),
            has_usable_owner: BTreeMap::new(),
            cursor: WalSeq(1),
            unread: true,
            refills: Refills::default(),
            has_refilled_last: false,
            reading: None,
            read_at: MonoMs(0),
            sends: 0,
            sends_to: BTreeMap::new(),
            deleted_topics: BTreeSet::new(),
            missing_topics: BTreeSet::new(),
            barrier_topics: None,
            barrier_at: MonoMs(0),
            is_stopping: false,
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
                self.reading = None;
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
            DispatchInput::Stop => self.is_stopping = true,
        }

        // Any input can make new work possible. The read is requested last, so that it does not
        // return records that an earlier effect of this step marks as done.
        self.send(now, &mut effects);
        self.request_barrier(now, &mut effects);
        self.request_read(now, &mut effects);
        effects
    }

    /// Whether a send or a reroute is in flight.
    pub const fn has_open_batches(&self) -> bool {
        self.sends > 0
    }

    /// Whether a record is queued, so that its content is needed soon.
    pub fn is_queued(&self, key: PartitionKey, seq: WalSeq) -> bool {
        self.queues
            .get(&key)
            .is_some_and(|queue| queue.contains(seq))
    }

    /// A sequence number below which all records of a topic, or of one of its partitions, are done.
    pub fn done_below(&self, topic: TopicId, partition: Option<PartitionIndex>) -> WalSeq {
        let queues = self.queues.range(keys_of(topic));
        queues
            .filter(|(key, _)| partition.is_none_or(|wanted| key.partition == wanted))
            .map(|(_, queue)| queue.done_below())
            .fold(self.cursor, WalSeq::min)
    }

    /// The number of records that wait for each partition of one topic, or of all topics.
    pub fn waiting_records(&self, topic: Option<TopicId>) -> impl Iterator<Item = (TopicId, u64)> {
        let queues = match topic {
            Some(topic) => self.queues.range(keys_of(topic)),
            None => self.queues.range(..),
        };
        queues.map(|(key, queue)| (key.topic, queue.waiting.records))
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
        copy.waiting_bytes = OwnerSums::default();
        copy.stranded_records = OwnerSums::default();
        copy.has_usable_owner.clear();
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
    pub const fn queued_record_count(&self) -> u64 {
        self.queued.records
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
            return self.recheck_owners(self.queues.keys().copied().collect(), effects);
        }

        // A partition's failure or repair also decides where its siblings' records may go.
        let differing = self.suspects.failures_differing_from(&old);
        let topics = BTreeSet::from_iter(differing.map(|copy| copy.key.topic));
        if !topics.is_empty() {
            let keys = topics.into_iter().flat_map(|topic| self.queues_of(topic));
            self.recheck_owners(keys.collect(), effects);
        }
    }

    /// Reschedules queues whose owners may have changed, gone away or come back.
    fn recheck_owners(&mut self, keys: Vec<PartitionKey>, effects: &mut Vec<DispatchEffect>) {
        // That cache was computed from the previous metadata and suspects.
        self.has_usable_owner.clear();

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
        self.adjust_window(key, first_reroutable, effects);
        self.count_by_owner(key, first_reroutable.is_some());

        let destination = self.find_destination(key, first_reroutable);
        let queue = &self.queues[&key];
        match (destination, queue.retry_at) {
            (Some(to), None) => self.schedule.set_ready(key, to),
            (Some(_), Some(at)) => self.schedule.set_due(key, at),
            (None, _) => self.schedule.remove(key),
        }

        if queue.is_finished() {
            self.queues.remove(&key);
        }
    }

    /// The lowest sequence number of a queue that may be rerouted. Returns `None` if the
    /// partition is usable, or if no other partition of the topic is.
    fn first_reroutable(&mut self, key: PartitionKey) -> Option<WalSeq> {
        let topic = self.state.topics.get(&key.topic)?;
        let owner = &topic.partitions.get(key.partition.0 as usize)?.owner;
        let is_usable = |index| {
            self.suspects
                .can_route_to_partition(&self.state, topic, index)
        };
        if is_usable(key.partition) {
            return None;
        }

        let mut partitions = (0..topic.partitions.len() as u32).map(PartitionIndex);
        let look = || partitions.any(is_usable);
        if !*self.has_usable_owner.entry(topic.id).or_insert_with(look) {
            return None;
        }

        let queue = self.queues.get(&key)?;
        Some(queue.first_reroutable(self.state.is_alive(owner)))
    }

    /// Changes a queue, and keeps the total of queued records right.
    fn change_queue<T>(
        &mut self,
        key: PartitionKey,
        change: impl FnOnce(&mut PartitionSendQueue) -> T,
    ) -> T {
        let queue = self.queues.get_mut(&key).expect("it is listed");

        self.queued.subtract(queue.queued);
        let result = change(queue);
        self.queued.add(queue.queued);
        result
    }

    /// Where a queue's next batch goes, or `None` if no batch can start. Also notes whether the
    /// queue's topic is missing.
    fn find_destination(
        &mut self,
        key: PartitionKey,
        first_reroutable: Option<WalSeq>,
    ) -> Option<Destination> {
        let queue = self.queues.get(&key)?;
        let Some(topic) = self.state.topics.get(&key.topic) else {
            // A topic that was lost in a quorum recovery is missing too, but nobody deleted it. Its
            // records must wait for a salvage, so no barrier may discard them.
            let is_explained = self.deleted_topics.contains(&key.topic)
                || self.state.was_topic_lost_in_recovery(key.topic);
            if queue.is_idle() && !queue.is_finished() && !is_explained {
                self.missing_topics.insert(key.topic);
            }
            return None;
        };

        // Only a damaged WAL can name a partition that its topic lacks. Such records wait, and
        // count as undispatched.
        let owner = &topic.partitions.get(key.partition.0 as usize)?.owner;
        if self
            .suspects
            .can_route_to_partition(&self.state, topic, key.partition)
        {
            if !queue.has_batch_to_send() {
                return None;
            }
            return Some(Destination::Owner(owner.clone()));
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
