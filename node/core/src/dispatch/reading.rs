//! Reads the WAL into the partitions' queues.
//!
//! All queues share one cursor, and one read is in flight at a time. The cursor does not stop at a
//! full queue, because a single stuck partition would then block every record behind it. The full
//! queue remembers where it overflowed instead. Once that queue has room, the cursor goes back, and
//! the other queues ignore the records that they have already seen.

use super::queue::PartitionSendQueue;
use super::{
    DispatchEffect, RECORDS_PER_WAL_READ, TOTAL_QUEUED_RECORDS_MAX, WalDispatchMachine,
    WalRecordSummary,
};
use crate::ids::{MonoMs, TopicId, WalSeq};
use alloc::collections::BTreeMap;
use alloc::vec::Vec;

impl WalDispatchMachine {
    pub(super) fn wants_read(&self) -> bool {
        (self.unread || !self.refill.is_empty()) && !self.reading
    }

    pub(super) fn request_read(&mut self, now: MonoMs, effects: &mut Vec<DispatchEffect>) {
        if !self.wants_read() || now < self.read_at {
            return;
        }

        // An overflowed queue may be reopened only here, between reads. A read in flight could
        // return records from beyond the overflow. The queue would accept them, and would never
        // pick up the records in between.
        for key in core::mem::take(&mut self.refill) {
            let queue = self
                .queues
                .get_mut(&key)
                .expect("an overflowed queue stays");
            queue.overflowed = false;
            self.cursor = self.cursor.min(queue.known_to);
            self.recheck_after_read.insert(key);
        }

        // `unread` is cleared when the read starts. Clearing it at the end would forget records
        // that arrive during the read.
        self.unread = false;
        self.reading = true;
        effects.push(DispatchEffect::Read {
            from: self.cursor,
            max: RECORDS_PER_WAL_READ,
        });
    }

    /// Adds the records of a finished WAL read to their partitions' queues, and discards those of
    /// deleted topics.
    pub(super) fn on_read(
        &mut self,
        entries: &[WalRecordSummary],
        exhausted: bool,
        effects: &mut Vec<DispatchEffect>,
    ) {
        self.reading = false;
        if !exhausted && !entries.is_empty() {
            self.unread = true;
        }

        let mut discarded: BTreeMap<TopicId, Vec<WalSeq>> = BTreeMap::new();
        let mut changed_queues = core::mem::take(&mut self.recheck_after_read);
        for entry in entries {
            self.cursor = self.cursor.max(WalSeq(entry.seq.0 + 1));
            if self.deleted_topics.contains(&entry.key.topic) {
                discarded
                    .entry(entry.key.topic)
                    .or_default()
                    .push(entry.seq);
                continue;
            }

            let is_dispatcher_full = self.queued >= TOTAL_QUEUED_RECORDS_MAX;
            let new_queue = || PartitionSendQueue::in_doubt_below(self.recovered_end);
            let queue = self.queues.entry(entry.key).or_insert_with(new_queue);
            if queue.try_enqueue(*entry, is_dispatcher_full) {
                self.queued += 1;
            }
            changed_queues.insert(entry.key);
        }

        for (topic, seqs) in discarded {
            effects.push(DispatchEffect::Discard { topic, seqs });
        }
        for key in changed_queues {
            self.reschedule(key, effects);
        }
    }
}
