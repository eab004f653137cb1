//! The dispatcher's queue for one partition.
//!
//! Invariants: sequences ascend; every record below `known_to` has been seen, so reading the WAL
//! again adds no record twice; at most one batch is in flight.

use super::{
    BATCH_BYTES, DISPATCH_BATCH_RECORDS_MAX, GUARANTEED_QUEUE_RECORDS, OWNER_RETRY_AFTER_MAX_MS,
    PARTITION_QUEUED_RECORDS_MAX, RETRY_MAX_MS, RETRY_MIN_MS, WalRecordSummary,
};
use crate::ids::{Epoch, HandoffId, MonoMs, NodeId, PartitionKey, WalSeq};
use crate::meta::MetaState;
use alloc::collections::{BTreeSet, VecDeque};
use alloc::vec::Vec;

/// The part of the metadata that decides whether a retry may succeed.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct PartitionOwnerState {
    owner: NodeId,
    epoch: Epoch,
    handoff: Option<HandoffId>,
    alive: bool,
}

impl PartitionOwnerState {
    pub(super) fn from_metadata(state: &MetaState, key: PartitionKey) -> Option<Self> {
        let topic = state.topics.get(&key.topic)?;
        let assignment = topic.partitions.get(key.partition.0 as usize)?;
        Some(Self {
            owner: assignment.owner.clone(),
            epoch: assignment.epoch,
            handoff: assignment.target.as_ref().and_then(|t| t.handoff),
            alive: state.is_alive(&assignment.owner),
        })
    }
}

/// The batch of a partition's WAL records that is being sent or rerouted.
#[derive(Clone, Debug, Hash)]
pub(super) enum InFlightBatch {
    /// The queue's first `count` records are being sent to the partition's owner.
    Send { to: NodeId, count: usize },
    /// These records are being rewritten to the WAL under another partition.
    Reroute { seqs: Vec<WalSeq> },
}

#[derive(Clone, Copy, Debug, Hash)]
struct Pending {
    seq: WalSeq,
    bytes: u64,
    pinned: bool,
}

/// The pending records of one partition, and the state of their retries.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct PartitionSendQueue {
    pending: VecDeque<Pending>,
    /// The number of pending records whose producer chose the partition, so that they cannot be
    /// rerouted.
    pinned: usize,
    /// The queue has seen every WAL record of its partition below this sequence number.
    pub(super) known_to: WalSeq,
    /// Records at or above `known_to` were read and did not fit in the queue, so they must be
    /// reread from the WAL.
    pub(super) overflowed: bool,
    pub(super) in_flight: Option<InFlightBatch>,
    /// The earliest time of the next attempt; `None` means at once.
    pub(super) retry_at: Option<MonoMs>,
    pub(super) backoff_ms: u64,
    /// The partition owner's state at the latest send attempt.
    pub(super) attempt_state: Option<PartitionOwnerState>,
}

impl PartitionSendQueue {
    pub(super) fn len(&self) -> usize {
        self.pending.len()
    }

    /// The number of queued records that cannot be rerouted to another partition.
    pub(super) const fn pinned_record_count(&self) -> usize {
        self.pinned
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// Whether the partition has no records left, in this queue or in the part of the WAL that was
    /// read.
    pub(super) fn is_fully_drained(&self) -> bool {
        self.is_empty() && self.in_flight.is_none() && !self.overflowed
    }

    /// Whether the queue has overflowed and has room again.
    pub(super) fn needs_refill_from_wal(&self) -> bool {
        self.overflowed && self.len() < GUARANTEED_QUEUE_RECORDS / 2
    }

    /// Queues a record that was read, unless it was seen before or does not fit. Returns whether it
    /// was queued.
    pub(super) fn try_enqueue(&mut self, entry: WalRecordSummary, window_full: bool) -> bool {
        if entry.seq < self.known_to || self.overflowed {
            return false;
        }
        if self.len() >= PARTITION_QUEUED_RECORDS_MAX
            || (window_full && self.len() >= GUARANTEED_QUEUE_RECORDS)
        {
            self.overflowed = true;
            self.known_to = entry.seq;
            return false;
        }
        self.known_to = WalSeq(entry.seq.0 + 1);
        self.pinned += usize::from(entry.pinned);
        self.pending.push_back(Pending {
            seq: entry.seq,
            bytes: entry.bytes,
            pinned: entry.pinned,
        });
        true
    }

    pub(super) fn has_batch_to_send(&self) -> bool {
        self.in_flight.is_none() && !self.is_empty()
    }

    /// The next batch of queued records to send to the partition's owner.
    pub(super) fn peek_next_batch(&self) -> Vec<WalSeq> {
        bounded(self.pending.iter())
    }

    /// The next batch of queued records that may be rerouted to another partition.
    pub(super) fn peek_reroutable_batch(&self) -> Vec<WalSeq> {
        bounded(self.pending.iter().filter(|pending| !pending.pinned))
    }

    pub(super) fn pop_front_records(&mut self, count: usize) -> Vec<WalSeq> {
        let count = count.min(self.len());
        let gone = self.pending.drain(..count);
        let pinned = &mut self.pinned;
        gone.inspect(|p| *pinned -= usize::from(p.pinned))
            .map(|p| p.seq)
            .collect()
    }

    /// Removes these records, and returns how many of them were queued.
    pub(super) fn remove(&mut self, seqs: &[WalSeq]) -> usize {
        let gone: BTreeSet<&WalSeq> = seqs.iter().collect();
        let before = self.len();
        self.pending.retain(|pending| !gone.contains(&pending.seq));
        self.pinned = self.pending.iter().filter(|pending| pending.pinned).count();
        before - self.len()
    }

    pub(super) fn clear_timing_state(&mut self) {
        self.retry_at = None;
        self.backoff_ms = 0;
        self.attempt_state = None;
    }

    /// Allows the next attempt at once, after a success or a change of the owner's state.
    pub(super) fn reset_backoff(&mut self) {
        self.backoff_ms = 0;
        self.retry_at = None;
    }

    pub(super) fn back_off_after_failure(&mut self, now: MonoMs, advice_ms: u64) {
        self.backoff_ms = (self.backoff_ms * 2).clamp(RETRY_MIN_MS, RETRY_MAX_MS);
        let wait_ms = self.backoff_ms.max(advice_ms.min(OWNER_RETRY_AFTER_MAX_MS));
        self.retry_at = Some(now.plus_ms(wait_ms));
    }
}

fn bounded<'a>(from: impl Iterator<Item = &'a Pending>) -> Vec<WalSeq> {
    let mut seqs = Vec::new();
    let mut bytes = 0;
    for pending in from {
        bytes += pending.bytes;
        if !seqs.is_empty() && (bytes > BATCH_BYTES || seqs.len() >= DISPATCH_BATCH_RECORDS_MAX) {
            break;
        }
        seqs.push(pending.seq);
    }
    seqs
}
