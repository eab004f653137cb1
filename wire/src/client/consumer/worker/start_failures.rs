//! Decides whether a job failed to start because of its record or because the worker's deployment
//! is broken.
//!
//! Invariants: a start failure counts against a record only after a later record has started. Until
//! then the record keeps its lease, or it would be the next one delivered.

use super::{Held, JobId, Phase, Worker, until};
use crate::error::{ErrorCode, Subcode, WireFault};
use crate::limits::{
    WORKER_START_FAILURE_WAIT_MS, WORKER_START_FAILURES_HELD_MAX, WORKER_UNSTARTABLE_RECORDS_MAX,
};
use crate::runtime::Runtime;
use narad_core::ids::{Offset, PartitionIndex};
use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use tokio::sync::watch;

#[derive(Default)]
pub(super) struct JobStartFailures {
    /// The highest sequence number of a job that has started.
    latest: watch::Sender<u64>,
    /// Records that failed to start although a later one started, newest first.
    blamed: RefCell<VecDeque<(usize, PartitionIndex, Offset)>>,
}

impl JobStartFailures {
    pub(super) fn mark_job_started(&self, number: u64) {
        self.latest
            .send_modify(|latest| *latest = number.max(*latest));
    }

    pub(super) fn is_record_at_fault(&self, id: JobId) -> bool {
        let blamed = self.blamed.borrow();
        blamed.contains(&(id.source, id.lease.partition, id.lease.offset))
    }
}

fn on_trial(held: &BTreeMap<u64, Held>) -> usize {
    held.values().filter(|job| job.is_on_trial).count()
}

impl<R: Runtime> Worker<R> {
    /// Keeps the lease of a job that failed to start, until other jobs show whether the record or
    /// the deployment is at fault.
    pub(super) async fn diagnose_start_failure(&self, id: JobId, reason: &str) {
        let is_first = on_trial(&self.held.borrow()) == 0;
        if is_first {
            self.warn_about_job(
                id,
                &format!("did not start, which does not count until another record does: {reason}"),
            );
        }

        let has_room = on_trial(&self.held.borrow()) < WORKER_START_FAILURES_HELD_MAX;
        self.change_held(id.number, |held| {
            held.is_on_trial = true;
            held.is_slow = has_room;
        });

        let mut latest = self.starts.latest.subscribe();
        let later_job_started = async { drop(latest.wait_for(|latest| *latest > id.number).await) };
        let evidence = until(later_job_started, self.nothing_else_comes());
        match until(evidence, self.reached(Phase::Stopping)).await {
            Some(Some(())) => {
                // A later job has started, so this record is at fault.
                let mut blamed = self.starts.blamed.borrow_mut();
                blamed.push_front((id.source, id.lease.partition, id.lease.offset));
                blamed.truncate(WORKER_UNSTARTABLE_RECORDS_MAX);
            }
            Some(None) => self.give_up(reason),
            None => {}
        }
    }

    async fn nothing_else_comes(&self) {
        loop {
            self.when_held(|held| on_trial(held) == held.len()).await;
            let another = self.when_held(|held| on_trial(held) < held.len());
            if until(another, self.sleep(WORKER_START_FAILURE_WAIT_MS))
                .await
                .is_none()
            {
                return;
            }
        }
    }

    /// Stops the worker because no job can start. One failing record does not prove that, so a
    /// worker that is meant to run indefinitely retries that record instead.
    fn give_up(&self, reason: &str) {
        let records = on_trial(&self.held.borrow());
        if records == 1 && !self.options.until_empty && self.options.count.is_none() {
            return;
        }
        let message = format!("the work does not start (records tried: {records}): {reason}");
        let fault = WireFault::new(ErrorCode::Refused, message)
            .hint("fix what the worker runs; no delivery was counted")
            .detail(Subcode::NotStarted);
        self.stop_with(fault);
    }
}
