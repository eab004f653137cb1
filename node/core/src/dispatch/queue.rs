//! The dispatcher's queue for one partition.
//!
//! Each send begins at the lowest pending record. So the records *in doubt*, which the owner may
//! have stored, are always the queue's front, and one sequence number tells them from the unsent.
//!
//! ```text
//!   skipped  │  in doubt  │  unsent  │  overflow, only in the WAL
//!                     doubt_end   known_to
//! ```
//!
//! While the owner is away, records that must wait for it could fill the queue, and keep those in
//! the overflow from their detour. They are then *skipped*: dropped from memory, and read again
//! before the next send.
//!
//! Invariants: sequences ascend; every record below `known_to` has been seen, so reading the WAL
//! again adds no record twice; at most one send and one reroute are open, and share no record.

use super::{
    BATCH_BYTES, DISPATCH_BATCH_RECORDS_MAX, GUARANTEED_QUEUE_RECORDS, OWNER_RETRY_AFTER_MAX_MS,
    PARTITION_QUEUED_RECORDS_MAX, RETRY_MAX_MS, RETRY_MIN_MS, WalRecordSummary,
};
use crate::ids::{Epoch, HandoffId, MonoMs, NodeId, PartitionKey, WalSeq};
use crate::meta::MetaState;
use crate::suspicion::Suspects;
use alloc::collections::VecDeque;
use alloc::vec::Vec;

/// What decides whether a retry may succeed.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct PartitionOwnerState {
    owner: NodeId,
    epoch: Epoch,
    handoff: Option<HandoffId>,
    alive: bool,
    pub(super) is_suspect: bool,
}

impl PartitionOwnerState {
    pub(super) fn of(state: &MetaState, suspects: &Suspects, key: PartitionKey) -> Option<Self> {
        let topic = state.topics.get(&key.topic)?;
        let assignment = topic.partitions.get(key.partition.0 as usize)?;
        Some(Self {
            owner: assignment.owner.clone(),
            epoch: assignment.epoch,
            handoff: assignment.target.as_ref().and_then(|t| t.handoff),
            alive: state.is_alive(&assignment.owner),
            is_suspect: suspects.contains(&assignment.owner),
        })
    }
}

/// A batch whose owner has not answered yet.
#[derive(Clone, Debug, Hash)]
pub(super) struct OpenSend {
    pub(super) to: NodeId,
    pub(super) seqs: Vec<WalSeq>,
}

impl OpenSend {
    fn end(&self) -> WalSeq {
        WalSeq(self.seqs.last().expect("no batch is empty").0 + 1)
    }
}

#[derive(Clone, Copy, Debug, Hash)]
pub(super) struct Pending {
    pub(super) seq: WalSeq,
    pub(super) key_hash: Option<u64>,
    bytes: u64,
    pinned: bool,
}

/// What is remembered of the skipped records.
#[derive(Clone, Copy, Debug, Hash)]
struct Skipped {
    first: WalSeq,
    last_unpinned: Option<WalSeq>,
    pinned_count: usize,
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
    skipped: Option<Skipped>,
    /// The records below this sequence number are in doubt.
    doubt_end: WalSeq,
    /// The partition's last record that was read, and the last that is not pinned.
    last_seen: WalSeq,
    last_unpinned: WalSeq,
    /// The partition's records that were read and are not done, whether they are queued or not.
    pub(super) waiting_count: u64,
    pub(super) send: Option<OpenSend>,
    /// The records that are being rewritten to the WAL under other partitions.
    pub(super) reroute: Option<Vec<WalSeq>>,
    /// The earliest time of the next attempt; `None` means at once.
    pub(super) retry_at: Option<MonoMs>,
    pub(super) backoff_ms: u64,
    /// The partition owner's state at the latest send attempt.
    pub(super) attempt_state: Option<PartitionOwnerState>,
}

impl PartitionSendQueue {
    pub(super) fn in_doubt_below(doubt_end: WalSeq) -> Self {
        Self {
            doubt_end,
            ..Self::default()
        }
    }

    pub(super) fn len(&self) -> usize {
        self.pending.len()
    }

    /// The number of queued or skipped records that cannot be rerouted to another partition.
    pub(super) fn pinned_record_count(&self) -> usize {
        self.pinned + self.skipped.map_or(0, |skipped| skipped.pinned_count)
    }

    const fn is_idle(&self) -> bool {
        self.send.is_none() && self.reroute.is_none()
    }

    /// Whether the partition has no records left in the part of the WAL that was read.
    pub(super) fn is_drained(&self) -> bool {
        self.pending.is_empty() && self.is_idle() && !self.overflowed && self.skipped.is_none()
    }

    /// Whether reading on from `cursor` may bring back records that the queue had no room for.
    pub(super) fn awaits_records(&self, cursor: WalSeq) -> bool {
        self.known_to.max(cursor) <= self.last_seen
    }

    /// Whether the queue has overflowed and has room again.
    pub(super) fn needs_refill_from_wal(&self) -> bool {
        self.overflowed && self.len() < GUARANTEED_QUEUE_RECORDS / 2
    }

    /// Queues a record that was read, unless it was seen before or does not fit. Returns whether it
    /// was queued.
    pub(super) fn try_enqueue(&mut self, entry: WalRecordSummary, window_full: bool) -> bool {
        if entry.seq > self.last_seen {
            self.last_seen = entry.seq;
            self.waiting_count += 1;
            if !entry.pinned {
                self.last_unpinned = entry.seq;
            }
        }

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
            key_hash: entry.key_hash,
            bytes: entry.bytes,
            pinned: entry.pinned,
        });
        true
    }

    /// An owner drops every sequence below the highest that it has stored. So no send begins while
    /// lower records are skipped, or in a reroute, which can fail.
    pub(super) fn has_batch_to_send(&self) -> bool {
        self.is_idle() && self.skipped.is_none() && !self.pending.is_empty()
    }

    /// The next batch for the owner. Records in doubt go alone, so that an owner which fails again
    /// puts no further ones in doubt.
    pub(super) fn peek_next_batch(&self) -> Vec<WalSeq> {
        let count = match self.count_below(self.doubt_end) {
            0 => self.len(),
            in_doubt => in_doubt,
        };

        let batch = bounded(self.pending.range(..count));
        batch.map(|pending| pending.seq).collect()
    }

    /// Notes that the owner may have stored these records. A later refusal does not disprove that.
    pub(super) fn put_in_doubt(&mut self, send: &OpenSend) {
        self.doubt_end = self.doubt_end.max(send.end());
    }

    /// The lowest sequence that may be rerouted. Records in doubt wait until their owner is dead.
    pub(super) fn first_reroutable(&self, is_owner_alive: bool) -> WalSeq {
        let send_end = self.send.as_ref().map_or(WalSeq(0), OpenSend::end);

        match is_owner_alive {
            true => send_end.max(self.doubt_end),
            false => send_end,
        }
    }

    /// The next batch of queued records from `first` on that are not pinned.
    pub(super) fn reroutable_batch(&self, first: WalSeq) -> impl Iterator<Item = &Pending> {
        let start = match self.last_unpinned >= first && self.pinned < self.len() {
            true => self.count_below(first),
            false => self.len(),
        };
        bounded(
            self.pending
                .range(start..)
                .filter(|pending| !pending.pinned),
        )
    }

    /// Skips records, or has the skipped ones read again, so that the queue holds those that can
    /// go. `first_reroutable` is `None` unless records take a detour.
    pub(super) fn make_way(&mut self, first_reroutable: Option<WalSeq>) {
        let are_skipped_needed = |skipped: &Skipped| {
            first_reroutable.is_none_or(|first| skipped.last_unpinned >= Some(first))
        };
        let is_blocked = |first: WalSeq| {
            self.overflowed
                && self.last_unpinned >= first.max(self.known_to)
                && self.reroute.is_none()
                && self.reroutable_batch(first).next().is_none()
        };

        if let Some(skipped) = self.skipped.filter(are_skipped_needed)
            && self.is_idle()
        {
            self.skipped = None;
            self.known_to = skipped.first;
            self.overflowed = true;
            self.take_all();
        } else if first_reroutable.is_some_and(is_blocked) {
            self.skip_all();
        }
    }

    fn skip_all(&mut self) {
        for pending in self.take_all() {
            let skipped = self.skipped.get_or_insert(Skipped {
                first: pending.seq,
                last_unpinned: None,
                pinned_count: 0,
            });

            match pending.pinned {
                true => skipped.pinned_count += 1,
                false => skipped.last_unpinned = Some(pending.seq),
            }
        }
    }

    pub(super) fn take_all(&mut self) -> VecDeque<Pending> {
        self.pinned = 0;
        core::mem::take(&mut self.pending)
    }

    /// Ends exactly these records, and returns how many of them were queued and not skipped.
    pub(super) fn finish(&mut self, seqs: &[WalSeq]) -> usize {
        let before = self.len();
        let mut finished = seqs.iter().peekable();

        self.pending.retain(|pending| {
            while finished.next_if(|seq| **seq < pending.seq).is_some() {}
            let is_finished = finished.peek() == Some(&&pending.seq);
            self.pinned -= usize::from(is_finished && pending.pinned);
            !is_finished
        });

        self.waiting_count = self.waiting_count.saturating_sub(seqs.len() as u64);
        self.reset_backoff();
        before - self.len()
    }

    fn count_below(&self, seq: WalSeq) -> usize {
        self.pending.partition_point(|pending| pending.seq < seq)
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

/// The first records, as many as fit into a batch but at least one.
fn bounded<'a>(from: impl Iterator<Item = &'a Pending>) -> impl Iterator<Item = &'a Pending> {
    let mut bytes = 0;

    let counted = from.take(DISPATCH_BATCH_RECORDS_MAX).enumerate();
    counted.map_while(move |(nth, pending)| {
        bytes += pending.bytes;
        (nth == 0 || bytes <= BATCH_BYTES).then_some(pending)
    })
}
