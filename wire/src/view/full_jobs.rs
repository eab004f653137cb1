//! Unfinished records with the reasons of their last failures.

use super::{JobState, JobView, JobsView, Unreached};
use std::ops::Deref;

/// A job in a listing, and why its last delivery failed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct FullJobView<R> {
    /// The record with its delivery state.
    pub job: JobView<R>,
    /// Why the last delivery failed, in its consumer's words. Nodes before release 0.16.0 send
    /// none.
    pub reason: Option<String>,
    /// Whether there was a reason that the record's owner had no room to keep.
    pub reason_lost: bool,
    /// The stack trace of that failure, or the like. Nodes before release 0.17.0 know none.
    pub detail: Option<String>,
    /// The job's state. `None` only in a value that was made without one.
    pub state: Option<JobState>,
}

impl<R> FullJobView<R> {
    /// A job with the reason of its last failure.
    pub const fn new(job: JobView<R>, reason: Option<String>, reason_lost: bool) -> Self {
        Self {
            job,
            reason,
            reason_lost,
            detail: None,
            state: None,
        }
    }
}

impl<R> Deref for FullJobView<R> {
    type Target = JobView<R>;

    fn deref(&self) -> &JobView<R> {
        &self.job
    }
}

/// Unfinished records with their reasons, by partition and offset.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct FullJobsView<R> {
    /// The unfinished records on this page of the listing.
    pub jobs: Vec<FullJobView<R>>,
    /// The partition and offset at which the next page starts.
    pub next: Option<(u32, u64)>,
    /// Nodes that were not reached, so that their records are not listed.
    pub unreached: Vec<Unreached>,
    /// How many jobs this page leaves out, because their records are damaged. A node before release
    /// 0.20.0 reports none.
    pub skipped: u64,
}

impl<R> FullJobsView<R> {
    /// One page of a listing.
    pub const fn new(
        jobs: Vec<FullJobView<R>>,
        next: Option<(u32, u64)>,
        unreached: Vec<Unreached>,
    ) -> Self {
        Self {
            jobs,
            next,
            unreached,
            skipped: 0,
        }
    }
}

impl<R> From<FullJobsView<R>> for JobsView<R> {
    fn from(full: FullJobsView<R>) -> Self {
        Self {
            jobs: full.jobs.into_iter().map(|view| view.job).collect(),
            next: full.next,
            unreached: full.unreached,
        }
    }
}
