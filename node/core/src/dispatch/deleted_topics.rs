//! Discards the records of deleted topics.
//!
//! No owner will ever take such records, so they would occupy the WAL for ever. But a topic that is
//! missing from the local metadata need not be deleted: the metadata may just be behind, as after a
//! restart. Discarding on that evidence would lose confirmed records.
//!
//! So the dispatcher first asks for a Raft read barrier, which brings the local metadata up to
//! date. A topic counts as deleted only if it was missing both before and after the barrier.

use super::queue::{PartitionSendQueue, seqs_of};
use super::{DispatchEffect, RETRY_MAX_MS, WalDispatchMachine};
use crate::ids::{MonoMs, PartitionKey};
use alloc::vec::Vec;

impl WalDispatchMachine {
    pub(super) fn wants_barrier(&self) -> bool {
        self.barrier_topics.is_none() && !self.missing_topics.is_empty()
    }

    pub(super) fn request_barrier(&mut self, now: MonoMs, effects: &mut Vec<DispatchEffect>) {
        if self.wants_barrier() && now >= self.barrier_at {
            // A barrier covers only what was committed before it began. A topic that is found
            // missing later may be newer than that, and needs another barrier.
            self.barrier_topics = Some(self.missing_topics.clone());
            effects.push(DispatchEffect::Barrier);
        }
    }

    pub(super) fn on_barrier(
        &mut self,
        now: MonoMs,
        confirmed: bool,
        effects: &mut Vec<DispatchEffect>,
    ) {
        let Some(barrier_topics) = self.barrier_topics.take() else {
            return;
        };

        // Barriers fail while there is no quorum, and must not be retried in a busy loop.
        self.barrier_at = now.plus_ms(RETRY_MAX_MS);
        if !confirmed {
            return;
        }

        for topic in barrier_topics {
            // The barrier's metadata arrived before this input, and `on_metadata` has removed the
            // topics that were not deleted after all.
            if !self.missing_topics.remove(&topic) {
                continue;
            }

            self.deleted_topics.insert(topic);
            let keys: Vec<PartitionKey> = self.queues_of(topic).collect();
            for key in keys {
                self.reschedule(key, effects);
            }
        }
    }

    /// Discards the queued records of a deleted topic. A queue with a batch in flight is left
    /// alone, or the same records could be finished twice. The end of the batch leads here again.
    pub(super) fn discard_if_topic_is_deleted(
        &mut self,
        key: PartitionKey,
        effects: &mut Vec<DispatchEffect>,
    ) {
        let topic = key.topic;
        if self.deleted_topics.contains(&topic) && self.queues[&key].has_batch_to_send() {
            let seqs = seqs_of(&self.change_queue(key, PartitionSendQueue::discard));
            effects.push(DispatchEffect::Discard { topic, seqs });
        }
    }
}
