//! A worker's time limit for its handlers.
//!
//! Invariants: the limit runs only once the handler does. A handler that cannot be stopped keeps
//! its slot, and a worker that has no other slot, or no thread, does not idle for ever.

use super::task::SharedJobState;
use super::{Failure, JobId, Task, Worker, until};
use crate::error::{ErrorCode, Subcode, WireFault};
use crate::limits;
use crate::runtime::Runtime;
use futures::future::pending;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// A worker whose slots are all held past the limit waits so many limits for one, since a handler
/// may only be slow.
const HUNG_LIMITS: u32 = 10;
/// The most that it waits, since no job runs meanwhile.
const HUNG_MAX: Duration = Duration::from_secs(60);

fn hung_patience(limit: Duration) -> Duration {
    limit.saturating_mul(HUNG_LIMITS).min(HUNG_MAX)
}

impl<R: Runtime> Worker<R> {
    /// Drops a handler that passes the time limit.
    pub(super) async fn run_in_time(
        &self,
        task: Task,
        handler: &impl AsyncFn(Task) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let most = Duration::from_millis(limits::WORKER_TIME_LIMIT_MAX_MS);
        let Some(limit) = self.options.time_limit.filter(|limit| *limit <= most) else {
            return handler(task).await;
        };

        let state = task.state.clone();
        let mut running = pin!(handler(task));
        let mut time_left = limit;
        let offered = Instant::now();

        loop {
            if let Some(result) = until(&mut running, self.client.runtime().sleep(time_left)).await
            {
                self.handler_ended.set(Instant::now());
                return result;
            }
            if !state.is_spawned.load(Ordering::Relaxed) {
                break;
            }

            if let Some(began) = state.began.get() {
                time_left = limit.saturating_sub(began.elapsed());
                if time_left.is_zero() {
                    break;
                }
            } else if self.handler_ended.get().max(offered).elapsed() > limit + hung_patience(limit)
            {
                // The handlers that have the threads are past their limit too, and none has ended.
                self.stop_as_hung("a job gets no thread, since handlers block them all");
                return Err(Failure::stopped());
            }
        }

        state.is_timed_out.store(true, Ordering::Relaxed);
        self.overrunning.update(|count| count + 1);
        Err(Failure::timed_out(limit))
    }

    /// Frees the slot of a job that has timed out, once its threads have ended. The worker's end
    /// does not wait for them.
    pub(super) async fn free_slot(&self, id: JobId, state: &SharedJobState) {
        if state.holds_concurrency_slot() {
            self.warn_about_job(id, "is past its time limit, but its handler cannot be stopped, and keeps its slot until it ends");
        }
        while self.awaits_threads(state) {
            self.sleep(limits::CLIENT_PAUSE_MS).await;
        }

        self.handler_ended.set(Instant::now());
        self.held
            .send_modify(|_| self.overrunning.update(|count| count - 1));
    }

    /// Whether a dropped handler still runs on some thread, and the worker still needs its slot.
    pub(super) fn awaits_threads(&self, state: &SharedJobState) -> bool {
        state.holds_concurrency_slot() && !self.long_polls.borrow().are_over
    }

    /// Ends the worker with an error, since only a new process gets rid of handlers that hang.
    pub(super) async fn stop_when_all_slots_hang(&self) {
        let Some(limit) = self.options.time_limit else {
            return pending().await;
        };

        let patience = hung_patience(limit);
        let are_all_overrunning = || self.overrunning.get() >= self.options.concurrency as usize;
        loop {
            // A handler that was dropped counts as overrunning until its job is settled.
            self.when_held(|held| held.is_empty() && are_all_overrunning())
                .await;
            let slot_freed = self.when_held(|held| !held.is_empty() || !are_all_overrunning());
            if until(slot_freed, self.client.runtime().sleep(patience))
                .await
                .is_none()
            {
                break;
            }
        }

        self.stop_as_hung(
            "every slot is held by a handler that is past its time limit and cannot be stopped",
        );
    }

    fn stop_as_hung(&self, message: &str) {
        // The caller's runtime may wait for those threads, and so never show the error.
        (self.warn)(&format!(
            "the worker ends, and its process must exit: {message}"
        ));

        let fault = WireFault::new(ErrorCode::Refused, message)
            .hint("restart the process, and give the handler's calls timeouts")
            .detail(Subcode::HandlersHung);
        self.stop_with(fault);
    }
}
