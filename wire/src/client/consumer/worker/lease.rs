//! Keeps a job's lease alive, and stops its handler if the worker is to stop lost jobs.
//!
//! Invariants: only an owner's `staleLease` stops a handler. An outage does not, and neither does
//! the deletion of the topic. A handler that goes on nevertheless keeps its slot.

use super::job::LeasedJob;
use super::task::SharedJobState;
use super::{JobId, Worker};
use crate::client::calls::Settle;
use crate::client::consumer::{Settled, settled};
use crate::client::settling::SettleAction;
use crate::error::{ErrorCode, WireFault};
use crate::limits;
use crate::runtime::Runtime;
use std::sync::atomic::Ordering;
use std::time::Instant;

impl<R: Runtime> Worker<R> {
    /// Extends the lease until it is lost, and then tells the handler.
    pub(super) async fn keep_lease_alive(&self, job: &LeasedJob, state: &SharedJobState) {
        let cause = self.extend_until_lost(job).await;
        let stops_handler = self.options.stop_lost_jobs && cause == ErrorCode::StaleLease;

        state.is_lost.store(true, Ordering::Relaxed);
        if stops_handler {
            state.interruption.notify_one();
        }
        self.report_lost_lease(job.id, stops_handler);
    }

    /// Asks for the lease of a job that has waited behind its key. The earlier job's extension is
    /// due first and ends that wait, so the job's own would show a cancel only after it has begun.
    pub(super) async fn check_lease(&self, job: &LeasedJob, state: &SharedJobState) {
        if let Some(Err(fault)) = self.extend_at_owner(job).await
            && fault.code == ErrorCode::StaleLease
            && !state.is_lost.swap(true, Ordering::Relaxed)
        {
            self.report_lost_lease(job.id, false);
        }
    }

    pub(super) fn report_lost_lease(&self, id: JobId, is_stopped: bool) {
        // An operator may have revoked the lease because the handler hangs, so stop blocking later
        // records with its key.
        self.change_held(id.number, |held| held.key = None);

        let fate = if is_stopped { ", and is stopped" } else { "" };
        let why = "it ran out, or an operator or a cancel has ended it";
        self.warn_about_job(id, &format!("has lost its lease{fate}: {why}"));
    }

    /// Extends the lease periodically, and returns the error that has ended it. While the
    /// partition's owner is unavailable the lease is not lost, since no other consumer can get the
    /// record.
    async fn extend_until_lost(&self, job: &LeasedJob) -> ErrorCode {
        let interval_max_ms = match self.options.stop_lost_jobs {
            true => limits::STOPPING_EXTENSION_INTERVAL_MAX_MS,
            false => limits::LEASE_EXTENSION_INTERVAL_MAX_MS,
        };
        let interval_ms = u64::from(job.visibility_ms / limits::LEASE_EXTENSIONS_PER_TIMEOUT)
            .clamp(1, interval_max_ms);

        let mut is_owner_away = false;
        loop {
            // Retry sooner while the owner is unavailable, because after a restart it keeps leases
            // for only a few seconds.
            let retry_ms = interval_ms.min(limits::CLIENT_PAUSE_MAX_MS);
            self.sleep(if is_owner_away { retry_ms } else { interval_ms })
                .await;

            match self.extend_at_owner(job).await {
                Some(Ok(())) => is_owner_away = false,
                Some(Err(fault)) if settled(Err(fault.clone())) == Settled::Stale => {
                    return fault.code;
                }
                _ if is_owner_away => {}
                _ => {
                    is_owner_away = true;
                    self.warn_about_job(job.id, "cannot have its lease extended, still trying");
                }
            }
        }
    }

    /// Asks the owner first. The node that handed the lease out may be cut off from it, and would
    /// take seconds to say so. Returns `None` if the call fails as a whole.
    async fn extend_at_owner(&self, job: &LeasedJob) -> Option<Result<(), WireFault>> {
        let source = &self.sources[job.id.source];
        let owner = self.owner_address(source, job.id.lease.partition);
        let extend = SettleAction::Settle(Settle::Extend {
            visibility_ms: job.visibility_ms,
        });
        let patience = source.consumer.shared.patience();

        let results = self
            .client
            .settle_with_timeout(&source.topic, &[job.id.lease], &extend, patience, owner)
            .await;
        results.ok().map(|mut results| results.remove(0))
    }

    /// Frees the slot of an interrupted job, once its threads have ended. They count as hung only
    /// when the time limit has passed. Otherwise one purge would end every worker whose handlers
    /// block.
    pub(super) async fn free_interrupted_slot(
        &self,
        id: JobId,
        state: &SharedJobState,
        began: Instant,
    ) {
        let is_overdue = || {
            let limit = self.options.time_limit;
            limit.is_some_and(|limit| began.elapsed() >= limit)
        };
        while self.awaits_threads(state) && !is_overdue() {
            self.sleep(limits::CLIENT_PAUSE_MS).await;
        }

        let is_overrunning = self.awaits_threads(state);
        self.held.send_modify(|_| {
            self.interrupted.update(|count| count - 1);
            self.overrunning
                .update(|count| count + usize::from(is_overrunning));
        });
        if is_overrunning {
            self.free_slot(id, state).await;
        }
    }
}
