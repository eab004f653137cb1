//! Turns an answer's records into jobs: those for free slots at once, the others as slots come
//! free.
//!
//! Invariants: a worker polls only with a free slot and no record held ahead, since only a slot can
//! take a retry. A record that finds no slot in time goes back unread.

use super::job::LeasedJob;
use super::polls::LeasedBatch;
use super::{Held, JobId, Phase, Source, Worker, until};
use crate::client::model::Delivery;
use crate::client::settling::SettleAction;
use crate::limits::{WORKER_AHEAD_HOLD_MS, WORKER_AHEAD_VISIBILITY_MIN_MS};
use crate::runtime::Runtime;
use futures::channel::mpsc;
use std::pin::pin;
use std::time::{Duration, Instant};

/// The way from the polls to the jobs.
pub(super) struct Arrivals {
    pub(super) sender: mpsc::UnboundedSender<LeasedJob>,
    /// The jobs so far, which is the next one's sequence number.
    pub(super) count: u64,
}

impl<R: Runtime> Worker<R> {
    /// The records to ask a topic for beyond the free slots, if the worker wants `most` more.
    pub(super) fn window_for(&self, source: &Source<R>, most: u64) -> u32 {
        if source.consumer.shared.visibility_ms() < WORKER_AHEAD_VISIBILITY_MIN_MS {
            return 0;
        }

        let most = u32::try_from(most).unwrap_or(u32::MAX);
        self.window.borrow().size().min(most)
    }

    /// Returns when each record has become a job, or has gone back.
    pub(super) async fn start(&self, mut batch: LeasedBatch, slots: u64, arrivals: &mut Arrivals) {
        let records = std::mem::take(&mut batch.leased.records);
        if records.last().is_some_and(|last| last.deliveries > 1) {
            self.window.borrow_mut().note_retries();
        }

        let mut records = records.into_iter();
        self.admit(&batch, records.by_ref().take(slots as usize), arrivals);
        if records.len() == 0 {
            return;
        }

        // The remaining records were leased ahead. They wait briefly for a slot, or else go back.
        let deadline = Instant::now() + Duration::from_millis(WORKER_AHEAD_HOLD_MS);
        let hold_timer = self.sleep(WORKER_AHEAD_HOLD_MS);
        let mut hold_end = pin!(until(hold_timer, self.reached(Phase::Stopping)));
        while records.len() > 0 {
            self.acks.enable();
            let freed = until(
                self.when_held(|held| self.free_slots(held) > 0),
                &mut hold_end,
            )
            .await;

            // A handler may have blocked this thread, and with it the timer.
            if freed.is_none() || self.is_stopping() || Instant::now() >= deadline {
                self.window.borrow_mut().note_overdue();
                let source = &self.sources[batch.source];
                until(self.give_back(source, records.as_slice()), self.last_call()).await;
                return;
            }

            let slots = self.free_slots(&self.held.borrow());
            self.admit(&batch, records.by_ref().take(slots as usize), arrivals);
        }
    }

    /// If their owner is unavailable, the client goes on trying in the background.
    pub(super) async fn give_back(&self, source: &Source<R>, records: &[Delivery]) {
        let leases = Vec::from_iter(records.iter().map(|delivery| delivery.lease));
        let returning = self.client.settle_with_background_retry(
            &source.topic,
            &leases,
            SettleAction::Unread,
            Duration::ZERO,
        );

        // At worst the leases run out.
        let _ = returning.await;
    }

    /// Notes each record as held, and queues its job.
    fn admit(
        &self,
        batch: &LeasedBatch,
        records: impl Iterator<Item = Delivery>,
        arrivals: &mut Arrivals,
    ) {
        let source = batch.source;
        let routing_table = self.sources[source].locator().cached_routing_table();

        for delivery in records {
            let number = arrivals.count;
            arrivals.count += 1;

            let key = delivery
                .record
                .key
                .as_ref()
                .filter(|_| routing_table.is_ordered);
            let entry = Held {
                key: key.map(|key| (source, key.clone())),
                alone: batch.leased.alone,
                is_slow: false,
                is_acking: false,
                is_on_trial: false,
            };
            self.held.send_modify(|held| {
                held.insert(number, entry);
            });

            // The send cannot fail, because the receiver outlives the fetch loop.
            let _ = arrivals.sender.unbounded_send(LeasedJob {
                id: JobId {
                    number,
                    source,
                    lease: delivery.lease,
                },
                delivery,
                visibility_ms: batch.visibility_ms,
            });
        }
    }
}
