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
//! would take memory from healthy partitions, and block records in the overflow that could be
//! rerouted. The queue then *skips* the waiting records: it drops them from memory, and reads them
//! again before the next send. `doubt_end` can therefore also lie among the skipped records.
//!
//! # Invariants
//!
//! - The sequence numbers in `pending` ascend, and rereading the WAL adds no record twice.
//!   `tests/model.rs` checks that batches ascend.
//! - At most one send and one reroute are in flight, and they share no record. `tests/suspects.rs`
//!   checks this.

mod invariants;

use super::types::STUCK_AFTER_MS;
use super::{
    BATCH_BYTES, DISPATCH_BATCH_RECORDS_MAX, OWNER_RETRY_AFTER_MAX_MS,
    PARTITION_QUEUED_RECORDS_MAX, RETRY_MAX_MS, RETRY_MIN_MS, Tally, WalRecordSummary,
};
use crate::backoff::Doubling;
use crate::ids::{CopyId, Epoch, HandoffId, MonoMs, NodeId, PartitionKey, WalSeq};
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
    /// The owner is a suspect, or the partition has failed.
    pub(super) is_avoided: bool,
}

impl PartitionOwnerState {
    pub(super) fn of(state: &MetaState, suspects: &Suspects, key: PartitionKey) -> Option<Self> {
        let topic = state.topics.get(&key.topic)?;
        let assignment = topic.partitions.get(key.partition.0 as usize)?;
        let copy = CopyId {
            key,
            epoch: assignment.epoch,
        };

        Some(Self {
            owner: assignment.owner.clone(),
            epoch: assignment.epoch,
            handoff: assignment.target.as_ref().and_then(|target| target.handoff),
            alive: state.is_alive(&assignment.owner),
            is_avoided: suspects.contains(&assignment.owner) || suspects.has_failed(copy),
        })
    }
}

/// A batch whose owner has not responded yet.
#[derive(Clone, Debug, Hash)]
pub(super) struct OpenSend {
    pub(super) to: NodeId,
    pub(super) batch: Vec<Pending>,
}

impl OpenSend {
    /// The sequence number after the batch's last record.
    fn end(&self) -> WalSeq {
        WalSeq(self.batch.last().expect("no batch is empty").seq.0 + 1)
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

pub(super) fn seqs_of(batch: &[Pending]) -> Vec<WalSeq> {
    batch.iter().map(|pending| pending.seq).collect()
}

/// What is remembered of the skipped records.
#[derive(Clone, Copy, Debug, Hash)]
struct Skipped {
    /// Where to start reading in order to get the records back.
    first: WalSeq,
    /// The last record that was not pinned. Such a record was in doubt or being sent, and may
    /// become reroutable later, as when the owner is declared dead.
    last_unpinned: Option<WalSeq>,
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
    /// The size of `pending`.
    pub(super) queued: Tally,
    /// What is left of the records that the queue held after its last refill.
    pub(super) refilled: Tally,
    /// The number of pending records that are pinned, and so cannot be rerouted.
    pinned_count: usize,
    /// Each of the partition's records below this sequence number is queued, skipped or done.
    pub(super) known_to: WalSeq,
    /// The records outside the window have piled up while the queue could not send.
    pub(super) has_backlog: bool,
    skipped: Option<Skipped>,
    /// The records below this sequence number are in doubt.
    doubt_end: WalSeq,
    /// The highest sequence number that a read has returned for the partition, queued or not.
    last_seen: WalSeq,
    /// As `last_seen`, but only among the records that are not pinned.
    last_unpinned: WalSeq,
    /// The partition's records that were read and are not done, whether they are queued or not.
    pub(super) waiting: Tally,
    /// How many of the waiting records are pinned.
    pub(super) waiting_pinned_count: u64,
    pub(super) send: Option<OpenSend>,
    /// The records that are being rewritten to the WAL under other partitions.
    pub(super) reroute: Option<Vec<Pending>>,
    /// The earliest time of the next attempt; `None` means at once.
    pub(super) retry_at: Option<MonoMs>,
    failures_in_a_row: u32,
    /// The time of the first failure since the last success.
    failing_since: Option<MonoMs>,
    /// See [`STUCK_AFTER_MS`].
    pub(super) is_stuck: bool,
    /// The partition owner's state at the latest send attempt.
    pub(super) attempt_state: Option<PartitionOwnerState>,
}

impl PartitionSendQueue {
    /// Creates an empty queue that treats the records below `doubt_end` as in doubt.
    pub(super) fn in_doubt_below(doubt_end: WalSeq) -> Self {
        Self {
            doubt_end,
            known_to: WalSeq(1),
            ..Self::default()
        }
    }

    pub(super) fn len(&self) -> usize {
        self.pending.len()
    }

    pub(super) fn contains(&self, seq: WalSeq) -> bool {
        self.pending
            .binary_search_by_key(&seq, |pending| pending.seq)
            .is_ok()
    }

    /// A sequence number below which all of the partition's records are done.
    pub(super) fn done_below(&self) -> WalSeq {
        let first_skipped = self.skipped.map(|skipped| skipped.first);
        let first_queued = self.pending.front().map(|pending| pending.seq);
        first_skipped.or(first_queued).unwrap_or(self.known_to)
    }

    pub(super) const fn is_idle(&self) -> bool {
        self.send.is_none() && self.reroute.is_none()
    }

    /// Whether records from `known_to` on must be read from the WAL again.
    pub(super) fn has_overflow(&self) -> bool {
        self.known_to <= self.last_seen
    }

    /// Whether the window holds all of the waiting records.
    pub(super) fn is_complete(&self) -> bool {
        !self.has_overflow() && self.skipped.is_none()
    }

    /// Whether the partition has no records left in the part of the WAL that was read.
    pub(super) fn is_finished(&self) -> bool {
        self.pending.is_empty() && self.is_idle() && self.is_complete()
    }

    /// Counts a record that was read for the first time, and queues it if it fits. Returns whether
    /// it was queued.
    pub(super) fn offer_new(&mut self, entry: WalRecordSummary, has_room: bool) -> bool {
        let had_overflow = self.has_overflow();

        self.last_seen = entry.seq;
        self.waiting.add(Tally::of_record(entry.bytes));
        if entry.pinned {
            self.waiting_pinned_count += 1;
        } else {
            self.last_unpinned = entry.seq;
        }

        // After an overflow, the queue must refuse new records even if it has room again. They
        // would be sent first, and the owner would then drop the overflowed records as duplicates.
        if had_overflow {
            return false;
        }

        if !has_room || self.len() >= PARTITION_QUEUED_RECORDS_MAX {
            self.known_to = entry.seq;
            return false;
        }

        self.push(entry);
        true
    }

    /// Queues the partition's next record.
    pub(super) fn push(&mut self, entry: WalRecordSummary) {
        assert!(entry.seq >= self.known_to, "a record is queued twice");

        self.known_to = WalSeq(entry.seq.0 + 1);
        self.queued.add(Tally::of_record(entry.bytes));
        self.pinned_count += usize::from(entry.pinned);
        self.pending.push_back(Pending {
            seq: entry.seq,
            key_hash: entry.key_hash,
            bytes: entry.bytes,
            pinned: entry.pinned,
        });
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
    pub(super) fn peek_next_batch(&self) -> Vec<Pending> {
        let count = match self.count_below(self.doubt_end) {
            0 => self.len(),
            in_doubt => in_doubt,
        };

        limit_to_batch(self.pending.range(..count))
            .copied()
            .collect()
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

    /// Goes back to the skipped records if they can make progress now, and returns the records that
    /// leave the window. `first_reroutable` is `None` unless records are being rerouted.
    pub(super) fn restore_skipped(&mut self, first_reroutable: Option<WalSeq>) -> Vec<Pending> {
        // Going back makes the queue forget which records it has seen. If a batch were in flight,
        // its records could be queued again just after they were finished.
        let is_idle = self.is_idle();
        let is_due = |skipped: &mut Skipped| is_idle && skipped.are_needed(first_reroutable);
        let Some(skipped) = self.skipped.take_if(is_due) else {
            return Vec::new();
        };

        // Everything from the first skipped record on becomes overflow. The queued records are
        // dropped too, so that the refill brings all records back in order.
        self.known_to = skipped.first;
        self.take_from(0)
    }

    /// Skips the queued records if none of them can be rerouted and their room is needed. Returns
    /// the records that leave the window.
    pub(super) fn skip_waiting(
        &mut self,
        first_reroutable: WalSeq,
        is_crowded: bool,
    ) -> Vec<Pending> {
        if self.reroute.is_some() || self.reroutable_batch(first_reroutable).next().is_some() {
            return Vec::new();
        }

        // The owner's other queues must not wait for these records to leave.
        self.refilled = Tally::default();
        if !is_crowded && !self.has_overflow() {
            return Vec::new();
        }

        let taken = self.take_from(0);
        for pending in &taken {
            self.note_skipped(pending.seq, (!pending.pinned).then_some(pending.seq));
        }

        // An overflow without a record to reroute is skipped unread. Otherwise the next such record
        // could be reached only by reading the whole backlog.
        let last_unpinned = Some(self.last_unpinned).filter(|last| *last >= self.known_to);
        if self.has_overflow() && last_unpinned < Some(first_reroutable) {
            self.note_skipped(self.known_to, last_unpinned);
            self.known_to = WalSeq(self.last_seen.0 + 1);
        }
        taken
    }

    fn note_skipped(&mut self, first: WalSeq, last_unpinned: Option<WalSeq>) {
        let skipped = self.skipped.get_or_insert(Skipped {
            first,
            last_unpinned,
        });
        skipped.last_unpinned = skipped.last_unpinned.max(last_unpinned);
    }

    /// Turns all but the first `kept_count` queued records into overflow, and returns them.
    pub(super) fn shrink_to(&mut self, kept_count: usize) -> Vec<Pending> {
        if !self.is_idle() || self.len() <= kept_count {
            return Vec::new();
        }

        self.known_to = self.pending[kept_count].seq;
        self.take_from(kept_count)
    }

    /// Finishes all queued records unsent, and returns them.
    pub(super) fn discard(&mut self) -> Vec<Pending> {
        let discarded = self.take_from(0);
        self.finish(&discarded);
        discarded
    }

    fn take_from(&mut self, index: usize) -> Vec<Pending> {
        let taken = Vec::from_iter(self.pending.drain(index..));
        self.pending.shrink_to_fit();

        for pending in &taken {
            self.uncount(*pending);
        }
        taken
    }

    fn uncount(&mut self, pending: Pending) {
        self.queued.subtract(Tally::of_record(pending.bytes));
        self.refilled.subtract(Tally::of_record(pending.bytes));
        self.pinned_count -= usize::from(pending.pinned);
    }

    /// Removes the records of a successful batch.
    ///
    /// Removing a prefix instead would drop the wrong records. A reroute takes records from the
    /// middle of the queue, and the records of a send may have been skipped while it was in flight.
    pub(super) fn finish(&mut self, batch: &[Pending]) {
        // The records that stay between those of the batch move up, and one gap is closed at the
        // end.
        let mut next = self.count_below(batch[0].seq);
        let mut kept_end = next;

        for finished in batch {
            self.waiting.subtract(Tally::of_record(finished.bytes));
            self.waiting_pinned_count -= u64::from(finished.pinned);

            while let Some(&pending) = self.pending.get(next)
                && pending.seq <= finished.seq
            {
                if pending.seq == finished.seq {
                    self.uncount(pending);
                } else {
                    self.pending[kept_end] = pending;
                    kept_end += 1;
                }
                next += 1;
            }
        }

        self.pending.drain(kept_end..next);
        self.reset_backoff();
    }

    fn count_below(&self, seq: WalSeq) -> usize {
        self.pending.partition_point(|pending| pending.seq < seq)
    }

    pub(super) fn clear_timing_state(&mut self) {
        self.reset_backoff();
        self.attempt_state = None;
    }

    /// Allows the next attempt at once, after a success or a change of the owner's state.
    pub(super) fn reset_backoff(&mut self) {
        self.failures_in_a_row = 0;
        self.retry_at = None;
        self.failing_since = None;
        self.is_stuck = false;
    }

    /// Delays the next attempt with exponential backoff. The owner can ask for a longer delay with
    /// `retry_after_ms`, which is capped so that one bad response cannot stall the queue.
    pub(super) fn back_off_after_failure(&mut self, now: MonoMs, retry_after_ms: u64) {
        self.failures_in_a_row = self.failures_in_a_row.saturating_add(1);
        let wait_ms = Doubling::from_ms(RETRY_MIN_MS, RETRY_MAX_MS)
            .wait_ms(self.failures_in_a_row)
            .max(retry_after_ms.min(OWNER_RETRY_AFTER_MAX_MS));
        self.retry_at = Some(now.plus_ms(wait_ms));

        let failing_since = *self.failing_since.get_or_insert(now);
        self.is_stuck = now.since(failing_since) + wait_ms >= STUCK_AFTER_MS;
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
