//! Begins and ends the dispatcher's sends and reroutes.

use super::queue::{OpenSend, seqs_of};
use super::schedule::Destination;
use super::{
    BATCHES_IN_FLIGHT_MAX, DispatchEffect, NODE_BATCHES_IN_FLIGHT_MAX, SEND_OVERDUE_MS,
    SendOutcome, WalDispatchMachine,
};
use crate::ids::{MonoMs, PartitionKey, WalSeq};
use crate::routing::{Detours, stable_hash};
use alloc::vec::Vec;

/// The batches that one node has not answered yet.
#[derive(Clone, Debug, Hash)]
pub(super) struct OpenSends {
    pub(super) count: usize,
    /// When the first of them began, or another one last ended.
    pub(super) owed_since: MonoMs,
}

impl OpenSends {
    fn has_room(&self, now: MonoMs) -> bool {
        self.count < NODE_BATCHES_IN_FLIGHT_MAX && now.since(self.owed_since) < SEND_OVERDUE_MS
    }
}

impl WalDispatchMachine {
    /// Begins a batch of each ready queue, as far as the bounds allow.
    pub(super) fn send(&mut self, now: MonoMs, effects: &mut Vec<DispatchEffect>) {
        while let Some(key) = self.schedule.take_due(now) {
            self.queues.get_mut(&key).expect("it is listed").retry_at = None;
            self.reschedule(key, effects);
        }

        while self.sends < BATCHES_IN_FLIGHT_MAX && !self.is_stopping {
            let has_room = |to: &Destination| match to {
                Destination::Reroute => true,
                Destination::Owner(node) => {
                    self.sends_to
                        .get(node)
                        .is_none_or(|sends| sends.has_room(now))
                        && self.suspects.of(node).is_none()
                }
            };
            let Some(key) = self.schedule.take_ready(has_room) else {
                break;
            };

            self.sends += 1;
            self.queues
                .get_mut(&key)
                .expect("it is listed")
                .attempt_state = self.owner_state(key);
            effects.push(match self.first_reroutable(key) {
                Some(first) => self.begin_reroute(key, first),
                None => self.begin_send(now, key),
            });
        }
    }

    fn begin_send(&mut self, now: MonoMs, key: PartitionKey) -> DispatchEffect {
        let queue = self.queues.get_mut(&key).expect("it is listed");
        assert!(queue.has_batch_to_send(), "a send would pass lower records");

        let assignment = self.state.assignment(key).expect("a ready queue has one");
        let to = assignment.owner.clone();
        let batch = queue.peek_next_batch();
        let seqs = seqs_of(&batch);
        debug_assert!(seqs.is_sorted(), "the owner would drop the lower records");

        let first = OpenSends {
            count: 0,
            owed_since: now,
        };
        self.sends_to.entry(to.clone()).or_insert(first).count += 1;

        queue.send = Some(OpenSend {
            to: to.clone(),
            batch,
        });
        DispatchEffect::Send {
            key,
            to,
            epoch: assignment.epoch,
            seqs,
        }
    }

    fn begin_reroute(&mut self, key: PartitionKey, first: WalSeq) -> DispatchEffect {
        let topic = &self.state.topics[&key.topic];
        let is_usable = |partition| {
            self.suspects
                .can_route_to_partition(&self.state, topic, partition)
        };
        let detours = Detours::among(topic, &self.node, &is_usable)
            .expect("the queue is ready only while another partition is usable");

        let queue = self.queues.get_mut(&key).expect("it is listed");
        let batch = Vec::from_iter(queue.reroutable_batch(first).copied());
        let seqs = seqs_of(&batch);
        let batch_hash = stable_hash(&seqs[0].0.to_le_bytes());

        let mut unkeyed_count = 0;
        let mut to = Vec::with_capacity(seqs.len());
        for pending in &batch {
            to.push(match pending.key_hash {
                Some(key_hash) => detours.for_key(&self.state, topic, key_hash),
                None => detours.for_unkeyed(topic, batch_hash, unkeyed_count),
            });
            unkeyed_count += usize::from(pending.key_hash.is_none());
        }

        queue.reroute = Some(batch);
        DispatchEffect::Reroute { key, to, seqs }
    }

    /// Handles the end of a send: its records are done, or are sent again later.
    pub(super) fn sent(
        &mut self,
        now: MonoMs,
        key: PartitionKey,
        outcome: SendOutcome,
        effects: &mut Vec<DispatchEffect>,
    ) {
        let owner = self.owner_state(key);
        let Some(queue) = self.queues.get_mut(&key) else {
            return;
        };
        let Some(send) = queue.send.take() else {
            return;
        };

        self.sends -= 1;
        if let Some(sends) = self.sends_to.get_mut(&send.to) {
            sends.count -= 1;
            sends.owed_since = now;
            if sends.count == 0 {
                self.sends_to.remove(&send.to);
            }
        }

        match outcome {
            SendOutcome::Appended => {
                self.change_queue(key, |queue| queue.finish(&send.batch));
                effects.push(DispatchEffect::Done {
                    seqs: seqs_of(&send.batch),
                });
            }
            SendOutcome::Again {
                retry_after_ms,
                may_be_stored,
            } => {
                if may_be_stored {
                    queue.put_in_doubt(&send);
                }

                // If the owner has changed or is avoided by now, its advice would delay other work.
                if queue.attempt_state != owner || owner.is_some_and(|owner| owner.is_avoided) {
                    queue.reset_backoff();
                } else {
                    queue.back_off_after_failure(now, retry_after_ms);
                }
            }
        }

        self.reschedule(key, effects);
    }

    /// Handles the end of a reroute: its records are done, or are tried again later.
    pub(super) fn rerouted(
        &mut self,
        now: MonoMs,
        key: PartitionKey,
        is_durable: bool,
        effects: &mut Vec<DispatchEffect>,
    ) {
        let owner = self.owner_state(key);
        let Some(queue) = self.queues.get_mut(&key) else {
            return;
        };
        let Some(batch) = queue.reroute.take() else {
            return;
        };

        self.sends -= 1;
        if is_durable {
            self.change_queue(key, |queue| queue.finish(&batch));
            effects.push(DispatchEffect::Done {
                seqs: seqs_of(&batch),
            });
        } else if queue.attempt_state != owner {
            // The owner's state changed meanwhile, so the backoff is obsolete.
            queue.reset_backoff();
        } else {
            queue.back_off_after_failure(now, 0);
        }

        self.reschedule(key, effects);
    }
}
