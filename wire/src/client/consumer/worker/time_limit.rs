//! A worker's time limit for its handlers.
//!
//! Invariants: a handler that cannot be stopped keeps its slot, and a worker that has no other slot
//! does not idle for ever.

use super::task::SharedJobState;
use super::{Failure, JobId, Task, Worker, until};
use crate::error::{ErrorCode, WireFault};
use crate::limits;
use crate::runtime::Runtime;
use futures::future::pending;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// A worker whose slots are all held past the limit waits so many limits for one, since a handler
/// may only be slow.
const HUNG_LIMITS: u32 = 10;
/// The most that it waits, since no job runs meanwhile.
const HUNG_MAX: Duration = Duration::from_secs(60);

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
        let timer = self.client.runtime().sleep(limit);
        until(handler(task), timer).await.unwrap_or_else(|| {
            state.is_timed_out.store(true, Ordering::Relaxed);
            self.overrunning.update(|count| count + 1);
            Err(Failure::timed_out(limit))
        })
    }

    /// Frees the slot of a job that has timed out, once its threads have ended. The worker's end
    /// does not wait for them.
    pub(super) async fn free_slot(&self, id: JobId, state: &SharedJobState) {
        if state.holds_concurrency_slot() {
            self.warn_about_job(id, "is past its time limit, but its handler cannot be stopped, and keeps its slot until it ends");
        }
        while state.holds_concurrency_slot() && !self.long_polls.borrow().are_over {
            self.sleep(limits::CLIENT_PAUSE_MS).await;
        }
        self.held
            .send_modify(|_| self.overrunning.update(|count| count - 1));
    }

    /// Ends the worker with an error, since only a new process gets rid of handlers that hang.
    pub(super) async fn stop_when_all_slots_hang(&self) {
        let Some(limit) = self.options.time_limit else {
            return pending().await;
        };

        let patience = limit.saturating_mul(HUNG_LIMITS).min(HUNG_MAX);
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

        let message =
            "every slot is held by a handler that is past its time limit and cannot be stopped";
        let fault = WireFault::new(ErrorCode::Refused, message)
            .hint("restart the process, and give the handler's calls timeouts")
            .detail("handlers_hung");
        self.stop_with(fault);
    }
}
