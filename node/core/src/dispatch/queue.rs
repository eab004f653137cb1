//! The dispatcher's queue for one partition.
//!
//! The queue must offer its records to the owner in sequence order and without gaps, because the
//! owner drops any record below the highest that it has stored. It must do so in bounded memory,
//! although an outage can leave a whole WAL of records waiting. So the queue holds only a window of
//! the partition's records, and remembers where to find the rest in the WAL.
//!
//! ```text
//!    only in the WAL │    in memory: `pending`     │ only in the WAL
//!   ┌────────────────┼──────────────┬──────────────┼─────────────────┐
//!   │    skipped     │   in doubt   │    unsent    │    overflow     │ ──▶ sequence
//!   └────────────────┴──────────────┴──────────────┴─────────────────┘
//!   ▲                               ▲              ▲                 ▲
//!   skipped.first               doubt_end       known_to         last_seen
//! ```
//!
//! A record is *in doubt* if the owner may have stored it, as after a send without a response.
//! Rerouting such a record could store it twice. Every send starts at the lowest record, so the
//! records in doubt are always a prefix, and the single number `doubt_end` identifies them.
//!
//! While the owner is unavailable, pinned records and records in doubt have to wait for it. They
//! can fill the window, and so block records in the overflow that could be rerouted. The queue then
//! *skips* the waiting records: it drops them from memory, and reads them again before the next
//! send. `doubt_end` can therefore also lie among the skipped records.
//!
//! # Invariants
//!
//! - The sequence numbers in `pending` ascend, and rereading the WAL adds no record twice.
//!   `tests/model.rs` checks that batches ascend.
//! - At most one send and one reroute are in flight, and they share no record. `tests/suspects.rs`
//!   checks this.

use super::{
    BATCH_BYTES, DISPATCH_BATCH_RECORDS_MAX, GUARANTEED_QUEUE_RECORDS, OWNER_RETRY_AFTER_MAX_MS,
    PARTITION_QUEUED_RECORDS_MAX, RETRY_MAX_MS, RETRY_MIN_MS, WalRecordSummary,
};
use crate::ids::{Epoch, HandoffId, MonoMs, NodeId, PartitionKey, WalSeq};
use crate::meta::MetaState;
use crate::suspicion::Suspects;
use alloc::collections::VecDeque;
use alloc::vec::Vec;

/// The facts about a partition's owner that decide whether a send can succeed. When any of them
/// changes, the queue retries without waiting for its backoff.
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
            handoff: assignment.target.as_ref().and_then(|target| target.handoff),
            alive: state.is_alive(&assignment.owner),
            is_suspect: suspects.contains(&assignment.owner),
        })
    }
}

/// A batch whose owner has not responded yet.
#[derive(Clone, Debug, Hash)]
pub(super) struct OpenSend {
    pub(super) to: NodeId,
    pub(super) seqs: Vec<WalSeq>,
}

impl OpenSend {
    /// The sequence number after the batch's last record.
    fn end(&self) -> WalSeq {
        WalSeq(self.seqs.last().expect("no batch is empty").0 + 1)
    }
}

/// A queued record, without its content.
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
    /// Where to start reading in order to get the records back.
    first: WalSeq,
    /// The last record that was not pinned. Such a record was in doubt or being sent, and may
    /// become reroutable later, as when the owner is declared dead.
    last_unpinned: Option<WalSeq>,
    pinned_count: usize,
}

impl Skipped {
    /// Whether the records have to be read again, because rerouting has ended or because some of
    /// them can now be rerouted too.
    fn are_needed(&self, first_reroutable: Option<WalSeq>) -> bool {
        match first_reroutable {
            Some(first) => self.last_unpinned.is_some_and(|last| last >= first),
            None => true,
        }
    }
}

/// The pending records of one partition, and the state of their retries.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct PartitionSendQueue {
    pending: VecDeque<Pending>,
    /// The number of pending records that are pinned, and so cannot be rerouted.
    pinned_count: usize,
    /// Each of the partition's records below this sequence number is queued, skipped or done.
    pub(super) known_to: WalSeq,
    /// Records at or above `known_to` were read and did not fit in the queue, so they must be
    /// reread from the WAL.
    pub(super) overflowed: bool,
    skipped: Option<Skipped>,
    /// The records below this sequence number are in doubt.
    doubt_end: WalSeq,
    /// The highest sequence number that a read has returned for the partition, queued or not.
    last_seen: WalSeq,
    /// As `last_seen`, but only among the records that are not pinned.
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
    /// Creates an empty queue that treats the records below `doubt_end` as in doubt.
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
        self.pinned_count + self.skipped.map_or(0, |skipped| skipped.pinned_count)
    }

    const fn is_idle(&self) -> bool {
        self.send.is_none() && self.reroute.is_none()
    }

    /// Whether the partition has no records left in the part of the WAL that was read.
    pub(super) fn is_finished(&self) -> bool {
        self.pending.is_empty() && self.is_idle() && !self.overflowed && self.skipped.is_none()
    }

    /// Whether reading on from `cursor` may bring back records that the queue had no room for.
    pub(super) fn awaits_records(&self, cursor: WalSeq) -> bool {
        self.known_to.max(cursor) <= self.last_seen
    }

    /// Whether the queue has overflowed and is nearly empty again. A refill also rereads other
    /// partitions' records, so it is too expensive to do whenever a little room appears.
    pub(super) fn needs_refill_from_wal(&self) -> bool {
        self.overflowed && self.len() < GUARANTEED_QUEUE_RECORDS / 2
    }

    /// Queues a record that was read, unless it was seen before or does not fit. Returns whether it
    /// was queued.
    pub(super) fn try_enqueue(
        &mut self,
        entry: WalRecordSummary,
        is_dispatcher_full: bool,
    ) -> bool {
        // A record can be read many times, but must be counted once, whether it fits or not.
        if entry.seq > self.last_seen {
            self.last_seen = entry.seq;
            self.waiting_count += 1;
            if !entry.pinned {
                self.last_unpinned = entry.seq;
            }
        }

        // A refill for another queue also returns records that this queue has seen. And after an
        // overflow, the queue must refuse later records even if it has room again. They would be
        // sent first, and the owner would then drop the overflowed records as duplicates.
        if entry.seq < self.known_to || self.overflowed {
            return false;
        }

        // Every queue may hold a few records beyond the dispatcher's total limit. Otherwise the
        // queues of an unavailable owner could take all the room and starve healthy partitions.
        if self.len() >= PARTITION_QUEUED_RECORDS_MAX
            || (is_dispatcher_full && self.len() >= GUARANTEED_QUEUE_RECORDS)
        {
            self.overflowed = true;
            self.known_to = entry.seq;
            return false;
        }

        self.known_to = WalSeq(entry.seq.0 + 1);
        if entry.pinned {
            self.pinned_count += 1;
        }
        self.pending.push_back(Pending {
            seq: entry.seq,
            key_hash: entry.key_hash,
            bytes: entry.bytes,
            pinned: entry.pinned,
        });
        true
    }

    /// Whether a send may start.
    ///
    /// The owner drops every record below the highest that it has stored. So a send must not
    /// overtake records that may still have to go to the owner. Those are the skipped records, and
    /// the records of a send or reroute in flight, either of which can fail.
    pub(super) fn has_batch_to_send(&self) -> bool {
        self.is_idle() && self.skipped.is_none() && !self.pending.is_empty()
    }

    /// The next batch for the owner. Records in doubt are sent without any unsent records. If the
    /// owner fails again, the unsent records can then still be rerouted.
    pub(super) fn peek_next_batch(&self) -> Vec<WalSeq> {
        let count = match self.count_below(self.doubt_end) {
            0 => self.len(),
            in_doubt => in_doubt,
        };

        let batch = limit_to_batch(self.pending.range(..count));
        batch.map(|pending| pending.seq).collect()
    }

    /// Notes that the owner may have stored the records of `send`. They stay in doubt even if a
    /// retry is refused, because that refusal says nothing about the earlier attempt.
    pub(super) fn put_in_doubt(&mut self, send: &OpenSend) {
        self.doubt_end = self.doubt_end.max(send.end());
    }

    /// The lowest sequence number that may be rerouted.
    pub(super) fn first_reroutable(&self, is_owner_alive: bool) -> WalSeq {
        // A send in flight may still succeed, so its records are never rerouted.
        let send_end = match &self.send {
            Some(send) => send.end(),
            None => WalSeq(0),
        };

        // A suspicion can be a false alarm, which must not cause duplicates. A dead owner may never
        // return, so its records in doubt are rerouted even at the risk of storing them twice.
        if is_owner_alive {
            send_end.max(self.doubt_end)
        } else {
            send_end
        }
    }

    /// The next batch of queued records from `first` on that are not pinned.
    pub(super) fn reroutable_batch(&self, first: WalSeq) -> impl Iterator<Item = &Pending> {
        // This runs at every reschedule during an outage. Avoid scanning a full queue when the
        // counters already show that nothing can be rerouted.
        let start = if self.last_unpinned >= first && self.pinned_count < self.len() {
            self.count_below(first)
        } else {
            self.len()
        };

        limit_to_batch(
            self.pending
                .range(start..)
                .filter(|pending| !pending.pinned),
        )
    }

    /// Moves the window to the records that can make progress, either by skipping the queued
    /// records or by going back to the skipped records. `first_reroutable` is `None` unless the
    /// partition's records are being rerouted.
    pub(super) fn skip_or_restore(&mut self, first_reroutable: Option<WalSeq>) {
        // Going back makes the queue forget which records it has seen. If a batch were in flight,
        // its records could be queued again just after they were finished.
        if let Some(skipped) = self.skipped
            && skipped.are_needed(first_reroutable)
            && self.is_idle()
        {
            // Everything from the first skipped record on becomes overflow. The queued records are
            // dropped too, so that the refill brings all records back in order.
            self.skipped = None;
            self.known_to = skipped.first;
            self.overflowed = true;
            self.take_all();
        } else if let Some(first) = first_reroutable
            && self.blocks_reroutable_overflow(first)
        {
            self.skip_all();
        }
    }

    /// Whether the overflow has a record that could be rerouted, while no queued record can leave
    /// to make room for it.
    fn blocks_reroutable_overflow(&self, first_reroutable: WalSeq) -> bool {
        self.overflowed
            && self.last_unpinned >= first_reroutable.max(self.known_to)
            && self.reroute.is_none()
            && self.reroutable_batch(first_reroutable).next().is_none()
    }

    fn skip_all(&mut self) {
        for pending in self.take_all() {
            let skipped = self.skipped.get_or_insert(Skipped {
                first: pending.seq,
                last_unpinned: None,
                pinned_count: 0,
            });

            if pending.pinned {
                skipped.pinned_count += 1;
            } else {
                skipped.last_unpinned = Some(pending.seq);
            }
        }
    }

    pub(super) fn take_all(&mut self) -> VecDeque<Pending> {
        self.pinned_count = 0;
        core::mem::take(&mut self.pending)
    }

    /// Removes the records of a successful batch, and returns how many of them were in memory.
    /// `seqs` must ascend.
    ///
    /// Removing a prefix instead would drop the wrong records. A reroute takes records from the
    /// middle of the queue, and the records of a send may have been skipped while it was in flight.
    pub(super) fn finish(&mut self, seqs: &[WalSeq]) -> usize {
        let before = self.len();
        let mut finished = seqs.iter().peekable();

        self.pending.retain(|pending| {
            while finished.next_if(|seq| **seq < pending.seq).is_some() {}
            let is_finished = finished.peek() == Some(&&pending.seq);
            if is_finished && pending.pinned {
                self.pinned_count -= 1;
            }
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

    /// Delays the next attempt with exponential backoff. The owner can ask for a longer delay with
    /// `retry_after_ms`, which is capped so that one bad response cannot stall the queue.
    pub(super) fn back_off_after_failure(&mut self, now: MonoMs, retry_after_ms: u64) {
        self.backoff_ms = (self.backoff_ms * 2).clamp(RETRY_MIN_MS, RETRY_MAX_MS);
        let wait_ms = self
            .backoff_ms
            .max(retry_after_ms.min(OWNER_RETRY_AFTER_MAX_MS));
        self.retry_at = Some(now.plus_ms(wait_ms));
    }
}

/// The first records, as many as fit into a batch. The first record is always included, or a record
/// larger than [`BATCH_BYTES`] would block its queue for ever.
fn limit_to_batch<'a>(
    records: impl Iterator<Item = &'a Pending>,
) -> impl Iterator<Item = &'a Pending> {
    let mut bytes = 0;

    let counted = records.take(DISPATCH_BATCH_RECORDS_MAX).enumerate();
    counted.map_while(move |(nth, pending)| {
        bytes += pending.bytes;
        if nth > 0 && bytes > BATCH_BYTES {
            return None;
        }
        Some(pending)
    })
}
