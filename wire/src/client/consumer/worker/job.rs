//! The life cycle of one job in a worker, from its lease to its ack or nack.
//!
//! Invariants: the lease is extended while the job waits or runs; only a handler's `Ok` is acked; a
//! record is returned without counting the delivery if no handler saw it, or if the worker's
//! shutdown may have caused its failure.

use super::failure::JobFailureKind;
use super::task::SharedJobState;
use super::{Failure, Held, JobId, Phase, Task, Worker, until};
use crate::client::calls::Settle;
use crate::client::consumer::{Settled, settled};
use crate::client::model::{Delivery, Explanation};
use crate::client::settling::SettleAction;
use crate::error::WireError;
use crate::limits;
use crate::runtime::Runtime;
use futures::FutureExt;
use futures::future::pending;
use narad_core::backoff::Doubling;
use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

pub(super) struct LeasedJob {
    pub(super) id: JobId,
    pub(super) delivery: Delivery,
    pub(super) visibility_ms: u32,
}

fn has_earlier_of_key(held: &BTreeMap<u64, Held>, number: u64) -> bool {
    let key = &held[&number].key;
    let mut earlier = held.range(..number).map(|(_, other)| other);
    key.is_some() && earlier.any(|other| !other.is_on_trial && other.key == *key)
}

impl<R: Runtime> Worker<R> {
    /// Runs a job's handler while its lease is kept alive, then settles and counts the job.
    pub(super) async fn run_job(
        &self,
        mut job: LeasedJob,
        handler: &impl AsyncFn(Task) -> Result<(), Failure>,
    ) {
        let id = job.id;
        let deliveries = job.delivery.deliveries;
        let topic = self.sources[id.source].topic.clone();
        let state = Arc::new(SharedJobState::new(topic, self.phase.subscribe()));
        let task = Task {
            record: std::mem::take(&mut job.delivery.record),
            lease: id.lease,
            deliveries,
            state: state.clone(),
        };

        let verdict = {
            let handling = pin!(self.handle(&job, task, handler));
            let lease_renewal = self.keep_lease_alive(&job, &state);
            until(handling, pin!(lease_renewal.then(|()| pending::<()>()))).await
        };
        let verdict = verdict.expect("the renewal never ends");
        let has_begun = verdict.is_some();

        let outcome = match state.is_lost.load(Ordering::Relaxed) {
            true => None,
            false => {
                self.settle(&job, verdict.unwrap_or(SettleAction::Unread))
                    .await
            }
        };

        if has_begun {
            self.watch_postponements(id, matches!(outcome, Some(SettleAction::Postponed(_))));
            let mut stats = self.worked.borrow_mut();
            match outcome {
                None => stats.unsettled += 1,
                Some(SettleAction::Unread) => stats.given_back += 1,
                Some(SettleAction::Failed(..)) => stats.failed += 1,
                Some(SettleAction::Postponed(_)) => stats.postponed += 1,
                Some(SettleAction::Rejected(_)) => stats.rejected += 1,
                Some(SettleAction::Settle(_)) => stats.acknowledged += 1,
            }
        }

        self.held.send_modify(|held| {
            held.remove(&id.number);
        });
        if state.is_timed_out.load(Ordering::Relaxed) {
            self.free_slot(id, &state).await;
        } else if let Some(began) = state.interrupted_run_began.get() {
            self.free_interrupted_slot(id, &state, *began).await;
        }
    }

    /// Runs the handler and decides how to settle the lease; `None` if the job never started.
    async fn handle(
        &self,
        job: &LeasedJob,
        task: Task,
        handler: &impl AsyncFn(Task) -> Result<(), Failure>,
    ) -> Option<SettleAction> {
        let id = job.id;
        let number = id.number;
        let deliveries = task.deliveries;
        let state = task.state.clone();

        let needs_check =
            self.options.stop_lost_jobs && has_earlier_of_key(&self.held.borrow(), number);
        until(self.wait_for_earlier(number), self.reached(Phase::Stopping)).await;
        if needs_check {
            let check = Box::pin(self.check_lease(job, &state));
            until(check, self.reached(Phase::Stopping)).await;
        }
        if self.is_stopping() || task.lease_lost() {
            return None;
        }

        let began = Instant::now();
        let began_s = began.duration_since(self.created).as_secs_f64();
        let outcome = {
            let running = pin!(self.run_in_time(task, handler));
            let running = AssertUnwindSafe(running).catch_unwind();
            let running = pin!(until(running, self.reached(Phase::Over)));
            until(running, state.interruption.notified()).await
        };
        let Some(outcome) = outcome else {
            let began = state.began.get().copied().unwrap_or(began);
            state.interrupted_run_began.get_or_init(|| began);
            self.interrupted.update(|count| count + 1);
            // Nothing is sent for a lost lease, so the job counts as unsettled.
            return Some(SettleAction::Unread);
        };

        let failure = match outcome {
            Some(Ok(Ok(()))) => {
                let ended_s = self.created.elapsed().as_secs_f64();
                self.window.borrow_mut().note_success(began_s, ended_s);
                self.starts.mark_job_started(number);
                return Some(SettleAction::Settle(Settle::Ack));
            }
            Some(Ok(Err(failure))) => failure,
            Some(Err(panic)) => Failure::of_panic(&*panic),
            None => Failure::stopped(),
        };
        if failure.is_delay_too_long() && !self.has_warned_of_delay.replace(true) {
            self.warn_about_job(
                id,
                "asks for a delay of more than 12h; such delays are shortened to 12h",
            );
        }
        match failure.cause {
            JobFailureKind::CannotStart => {
                self.enter(Phase::Stopping);
                return None;
            }
            JobFailureKind::NotStarted if !self.starts.is_record_at_fault(id) => {
                self.diagnose_start_failure(id, &failure.reason).await;
                return None;
            }
            JobFailureKind::Job => self.starts.mark_job_started(number),
            JobFailureKind::Postpone => {
                self.starts.mark_job_started(number);
                return failure
                    .requested_retry_delay_ms()
                    .map(SettleAction::Postponed);
            }
            JobFailureKind::Reject => {
                self.starts.mark_job_started(number);
                return Some(SettleAction::Rejected(failure.explanation()));
            }
            JobFailureKind::NotStarted | JobFailureKind::Stop => {}
        }
        Some(self.fail(id, deliveries, failure, &state.is_lost).await)
    }

    /// Logs a failure, and decides whether its delivery counts.
    async fn fail(
        &self,
        id: JobId,
        deliveries: u32,
        failure: Failure,
        is_lost: &AtomicBool,
    ) -> SettleAction {
        let reason = &failure.reason;
        let Some(delay_ms) = self.delay_unless_stopped(id, deliveries, &failure).await else {
            if !is_lost.load(Ordering::Relaxed) {
                self.warn_about_job(
                    id,
                    &format!("goes back uncounted because of the stop: {reason}"),
                );
            }
            return SettleAction::Unread;
        };
        self.warn_about_job(id, &format!("failed in delivery {deliveries}: {reason}"));
        SettleAction::Failed(delay_ms, failure.explanation())
    }

    /// The retry delay for a failed job, or `None` if a shutdown may have caused the failure. A
    /// stop signal can kill a handler's child process just before it reaches the worker, so this
    /// waits briefly for it, and frees the job's slot meanwhile.
    async fn delay_unless_stopped(
        &self,
        id: JobId,
        deliveries: u32,
        failure: &Failure,
    ) -> Option<u32> {
        if failure.cause == JobFailureKind::Stop {
            return None;
        }

        let delay_ms = match failure.requested_retry_delay_ms() {
            Some(delay_ms) => delay_ms,
            None => self.retry_delay_ms(id, deliveries).await,
        };
        let signal_wait_ms = match (failure.delay, delay_ms) {
            _ if self.is_last(id, deliveries) => limits::WORKER_STOP_SIGNAL_WAIT_LAST_DELIVERY_MS,
            // Keep the handler's explicit delay: treating the failure as a shutdown would redeliver
            // the record at once.
            (Some(_), _) => return Some(delay_ms),
            (None, 0) => limits::WORKER_STOP_SIGNAL_WAIT_WITH_BACKOFF_MS,
            (None, _) => limits::WORKER_STOP_SIGNAL_WAIT_MS,
        };

        self.change_held(id.number, |held| held.is_slow = !held.alone);
        let stop_signal = until(
            self.reached(Phase::Stopping),
            self.sleep(signal_wait_ms.into()),
        );
        // The wait is deducted from the delay, but a delay never becomes 0.
        let left_ms = delay_ms.saturating_sub(signal_wait_ms).max(delay_ms.min(1));
        stop_signal.await.is_none().then_some(left_ms)
    }

    /// Waits for earlier jobs with the same key, or for all if this one must run alone. The owner
    /// delivers one record per key at a time, but a handler may still run after the owner has lost
    /// its lease.
    async fn wait_for_earlier(&self, number: u64) {
        self.when_held(|held| match held[&number].alone {
            true => held.range(..number).all(|(_, other)| other.is_on_trial),
            false => !has_earlier_of_key(held, number),
        })
        .await;
        if self.held.borrow()[&number].alone {
            self.wait_for_long_polls().await;
        }
    }

    fn is_last(&self, id: JobId, deliveries: u32) -> bool {
        (1..=deliveries).contains(
            &self.sources[id.source]
                .locator()
                .cached_routing_table()
                .max_deliveries,
        )
    }

    /// The worker's own retry delay; 0 if the topic has a backoff or this was the last delivery.
    /// The topic's settings are fetched at each failure, since they can change.
    async fn retry_delay_ms(&self, id: JobId, deliveries: u32) -> u32 {
        let locator = self.sources[id.source].locator();
        locator.mark_stale();
        until(
            locator.get_or_refresh(),
            self.sleep(limits::WORKER_SETTINGS_FETCH_TIMEOUT_MS),
        )
        .await;
        if locator.cached_routing_table().has_backoff || self.is_last(id, deliveries) {
            return 0;
        }

        let first_ms = u64::from(limits::WORKER_RETRY_MS);
        let backoff = Doubling::from_ms(first_ms, first_ms << limits::WORKER_RETRY_DOUBLINGS);
        backoff.wait_ms(deliveries) as u32
    }

    /// Settles a job's lease, and returns the job's outcome. A refused reject becomes a nack.
    async fn settle(&self, job: &LeasedJob, mut verdict: SettleAction) -> Option<SettleAction> {
        let id = job.id;
        let deliveries = job.delivery.deliveries;
        let why = loop {
            let error = match self.send(id, &verdict).await {
                Some(Ok(())) => {
                    if let SettleAction::Rejected(Explanation { reason, .. }) = &verdict {
                        self.warn_about_job(
                            id,
                            &format!("is rejected, and becomes a dead letter: {reason}"),
                        );
                    }
                    return Some(verdict);
                }
                Some(Err(error)) => error,
                None => break "its owner did not answer in time".into(),
            };

            if error
                .fault()
                .is_some_and(|fault| settled(Err(fault.clone())) == Settled::Stale)
            {
                // A stale lease may mean success: the client retries after a lost response, and the
                // retry finds the lease settled.
                let warning = "has no lease any more: it ran out, or an operator, a cancel or an earlier try has ended it";
                self.warn_about_job(id, warning);
                return None;
            }

            // A refused reject is replaced by a nack, which the next round sends.
            verdict = match verdict {
                SettleAction::Rejected(Explanation { reason, detail }) if !error.is_transient() => {
                    self.warn_about_job(
                        id,
                        &format!("cannot be rejected ({reason}), so it is retried: {error}"),
                    );
                    let failure = Failure::from(reason).with_detail(detail.unwrap_or_default());
                    self.fail(id, deliveries, failure, &false.into()).await
                }
                _ => break error.to_string(),
            };
        };

        self.warn_about_job(
            id,
            &format!("is not settled, and may be delivered again: {why}"),
        );
        None
    }

    /// The owner's answer, or `None` if the worker cannot wait for it any longer.
    async fn send(&self, id: JobId, verdict: &SettleAction) -> Option<Result<(), WireError>> {
        let JobId {
            number,
            source,
            lease,
        } = id;
        let patience = Duration::from_millis(limits::SETTLE_RETRY_TIMEOUT_MS);
        let leases = [lease];

        let call = async {
            if matches!(verdict, SettleAction::Settle(Settle::Ack))
                && let Some(acked) = self.piggyback_ack_on_poll(id).await
            {
                return Ok(vec![acked]);
            }

            let source = &self.sources[source];
            let owner = self.owner_of(source, lease.partition);
            self.client
                .settle_with_timeout(&source.topic, &leases, verdict, patience, owner)
                .await
        };

        // Keep trying through the grace period: the owner may be restarting too, and an unsettled
        // job runs again.
        let cutoff = async {
            self.reached(Phase::Over).await;
            self.sleep(limits::WORKER_LAST_CALL_MS).await;
        };

        let mut call = pin!(until(call, cutoff));
        let answer = match until(&mut call, self.sleep(limits::WORKER_SLOW_SETTLE_MS)).await {
            Some(answer) => answer,
            None => {
                // Let another record use the slot while the owner is slow.
                self.change_held(number, |held| held.is_slow = true);
                call.await
            }
        };
        answer.map(|results| Ok(results?.remove(0)?))
    }
}
