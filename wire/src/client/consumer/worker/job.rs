//! One record of a worker, from its lease to its ack or nack.
//!
//! What this file keeps true: the lease is extended for as long as the record waits or runs; only a handler's `Ok` is
//! acked; a record goes back uncounted if no handler has seen it, or if the stop may be why its handler failed.

use super::failure::Cause;
use super::{Failure, Phase, Task, Worker, until};
use crate::client::calls::Settle;
use crate::client::consumer::{Settled, settled};
use crate::client::model::{Delivery, Lease};
use crate::client::settling::Verdict;
use crate::convert::FullRecord;
use crate::limits;
use crate::runtime::Runtime;
use futures::FutureExt;
use futures::future::pending;
use narad_core::defaults::VISIBILITY_MAX_MS;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

pub(super) struct Job {
    /// Its place among the worker's held records.
    pub(super) number: u64,
    pub(super) delivery: Delivery<FullRecord>,
    pub(super) visibility_ms: u32,
}

impl<R: Runtime> Worker<R> {
    pub(super) async fn carry(
        &self,
        mut job: Job,
        handler: &impl AsyncFn(Task) -> Result<(), Failure>,
    ) {
        let (lease, lost) = (job.delivery.lease, Arc::new(AtomicBool::new(false)));
        let task = Task {
            record: std::mem::take(&mut job.delivery.record),
            lease,
            deliveries: job.delivery.deliveries,
            lost: lost.clone(),
        };
        let handling = self.handle(job.number, task, handler);
        let handled = until(handling, self.keep(&job, &lost)).await;
        let handled = handled.expect("a lease is kept for ever");
        let verdict = handled.as_ref().unwrap_or(&Verdict::Unread);
        let is_settled =
            !lost.load(Ordering::Relaxed) && self.settle(job.number, lease, verdict).await;
        let mut worked = self.worked.borrow_mut();
        match handled {
            None => {}
            _ if !is_settled => worked.unsettled += 1,
            Some(Verdict::Unread | Verdict::Postponed(_) | Verdict::Rejected(_)) => {
                worked.given_back += 1
            }
            Some(Verdict::Failed(..)) => worked.failed += 1,
            Some(Verdict::Settle(_)) => worked.acknowledged += 1,
        }
        self.held.send_modify(|held| drop(held.remove(&job.number)));
    }

    /// `None` if the work has not begun.
    async fn handle(
        &self,
        number: u64,
        task: Task,
        handler: &impl AsyncFn(Task) -> Result<(), Failure>,
    ) -> Option<Verdict> {
        until(self.turn(number), self.reached(Phase::Stopping)).await;
        if self.is_stopping() || task.lease_lost() {
            return None;
        }
        let (lease, deliveries) = (task.lease, task.deliveries);
        let running = AssertUnwindSafe(async { handler(task).await }).catch_unwind();
        let failure = match until(running, self.reached(Phase::Over)).await {
            Some(Ok(Ok(()))) => {
                self.starts.has_begun(number);
                return Some(Verdict::Settle(Settle::Ack));
            }
            Some(Ok(Err(failure))) => failure,
            Some(Err(panic)) => Failure::of_panic(&*panic),
            None => Failure::stopped(),
        };
        match failure.cause {
            Cause::CannotStart => {
                self.enter(Phase::Stopping);
                return None;
            }
            Cause::NotStarted if !self.starts.blames(lease) => {
                self.try_others(number, lease, &failure.reason).await;
                return None;
            }
            Cause::Job => self.starts.has_begun(number),
            Cause::NotStarted | Cause::Stop => {}
        }
        let reason = &failure.reason;
        let Some(delay_ms) = self
            .delay_unless_stopped(number, deliveries, &failure)
            .await
        else {
            self.tell(
                lease,
                &format!("goes back uncounted because of the stop: {reason}"),
            );
            return Some(Verdict::Unread);
        };
        self.tell(lease, &format!("failed in delivery {deliveries}: {reason}"));
        Some(Verdict::Failed(delay_ms, failure.reason.into()))
    }

    /// The delay of a failure's nack, or `None` if a stop may be its cause. The signal that stops a worker can kill a
    /// handler's child a moment earlier, so the failure waits for that moment, and leaves its place meanwhile.
    async fn delay_unless_stopped(
        &self,
        number: u64,
        deliveries: u32,
        failure: &Failure,
    ) -> Option<u32> {
        if failure.cause == Cause::Stop {
            return None;
        }
        let delay_ms = match failure.delay {
            // A delay of 0 would ask for the topic's backoff.
            Some(delay) => delay.as_millis().clamp(1, VISIBILITY_MAX_MS.into()) as u32,
            None => self.retry_delay_ms(deliveries).await,
        };
        let doubt_ms = match (failure.delay, delay_ms) {
            _ if self.is_last(deliveries) => limits::WORKER_DOUBT_LAST_MS,
            // An uncounted record would come at once, against the handler's wish.
            (Some(_), _) => return Some(delay_ms),
            (None, 0) => limits::WORKER_DOUBT_BACKOFF_MS,
            (None, _) => limits::WORKER_DOUBT_MS,
        };
        self.change_held(number, |one| one.is_slow = !one.alone);
        let stopped = until(self.reached(Phase::Stopping), self.sleep(doubt_ms.into()));
        let left_ms = delay_ms.saturating_sub(doubt_ms).max(delay_ms.min(1));
        stopped.await.is_none().then_some(left_ms)
    }

    /// Waits for the records that must end first. The owner delivers one record of a key at a time, but a handler
    /// whose lease was forgotten may still run.
    async fn turn(&self, number: u64) {
        self.when_held(|held| {
            let own = &held[&number];
            let mut earlier = held.range(..number).filter(|(_, one)| !one.is_on_trial);
            !earlier.any(|(_, one)| own.alone || (own.key.is_some() && own.key == one.key))
        })
        .await;
    }

    fn is_last(&self, deliveries: u32) -> bool {
        (1..=deliveries).contains(&self.consumer.shared.locator.known().max_deliveries)
    }

    /// 0 where the topic has a backoff, or the record becomes a dead letter. That is asked at each failure, since the
    /// settings can change.
    async fn retry_delay_ms(&self, deliveries: u32) -> u32 {
        let locator = &self.consumer.shared.locator;
        locator.suspect();
        until(locator.fresh(), self.sleep(limits::WORKER_LOOKUP_MS)).await;
        if locator.known().has_backoff || self.is_last(deliveries) {
            return 0;
        }
        let doublings = deliveries.saturating_sub(1);
        limits::WORKER_RETRY_MS << doublings.min(limits::WORKER_RETRY_DOUBLINGS)
    }

    /// Extends the lease, and never completes. A lease whose owner is away is not lost: nobody else can get the record.
    async fn keep(&self, job: &Job, lost: &AtomicBool) {
        let every_ms = u64::from(job.visibility_ms / limits::WORKER_EXTENSIONS)
            .clamp(1, limits::WORKER_EXTEND_MAX_MS);
        let (lease, one) = (job.delivery.lease, std::slice::from_ref(&job.delivery));
        let mut is_away = false;
        loop {
            // An owner that comes back keeps its leases for a few seconds only.
            let soon_ms = every_ms.min(limits::CLIENT_PAUSE_MAX_MS);
            self.sleep(if is_away { soon_ms } else { every_ms }).await;
            match self.consumer.extend(one, job.visibility_ms).await[0] {
                Settled::Done => is_away = false,
                Settled::Unknown if is_away => {}
                Settled::Unknown => {
                    is_away = true;
                    self.tell(lease, "cannot have its lease extended, still trying");
                }
                Settled::Stale => break,
            }
        }
        lost.store(true, Ordering::Relaxed);
        // An operator may have ended a handler's lease because it hangs. Its key then goes on, as at any other worker.
        self.change_held(job.number, |one| one.key = None);
        self.tell(
            lease,
            "has lost its lease: it ran out, or an operator has ended it",
        );
        pending().await
    }

    /// Whether the owner has taken the verdict.
    async fn settle(&self, number: u64, lease: Lease, verdict: &Verdict) -> bool {
        let patience = Duration::from_millis(limits::SETTLE_REPEAT_MS);
        let leases = [lease];
        let asking = async {
            if matches!(verdict, Verdict::Settle(Settle::Ack))
                && let Some(acked) = self.ack_with_poll(number, lease).await
            {
                return Ok(vec![acked]);
            }
            let client = self.client();
            client
                .settle_within(self.topic(), &leases, verdict, patience)
                .await
        };
        // The owner may be restarting beside this worker, and a job that is not settled runs again.
        let too_late = async {
            self.reached(Phase::Over).await;
            self.sleep(limits::WORKER_LAST_CALL_MS).await;
        };
        let mut asking = pin!(until(asking, too_late));
        let answer = match until(&mut asking, self.sleep(limits::WORKER_SLOW_SETTLE_MS)).await {
            Some(answer) => answer,
            None => {
                self.change_held(number, |one| one.is_slow = true);
                asking.await
            }
        };
        let why = match answer.map(|results| results.map(|mut all| all.remove(0))) {
            Some(Ok(Ok(()))) => return true,
            Some(Ok(stale)) if settled(stale.clone()) == Settled::Stale => {
                // The client repeats a call whose answer is lost, and a repeat finds its own lease ended.
                let told = "has no lease any more; it is delivered again, unless an earlier try has settled it";
                self.tell(lease, told);
                return false;
            }
            Some(Ok(Err(fault))) => fault.message,
            Some(Err(error)) => error.to_string(),
            None => "its owner did not answer in time".into(),
        };
        self.tell(
            lease,
            &format!("is not settled, and may be delivered again: {why}"),
        );
        false
    }

    pub(super) fn tell(&self, lease: Lease, what: &str) {
        let (topic, partition, offset) = (self.topic(), lease.partition.0, lease.offset.0);
        (self.warn)(&format!("{topic}/{partition}@{offset} {what}"));
    }
}
