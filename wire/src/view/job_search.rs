//! A search among a topic's unfinished jobs.

use super::{JobView, Unreached};
use narad_core::leases::JobState;

/// Which jobs to find. The default finds all, partition by partition, 100 a page.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct JobSearch {
    /// Only jobs with this text, in any letter case, in their value, key, headers or reason.
    pub text: Option<String>,
    /// Only jobs in this state.
    pub state: Option<JobState>,
    /// Only jobs of this partition.
    pub partition: Option<u32>,
    /// The newest come first; of dead letters, those that died last.
    pub newest: bool,
    /// The [`FoundJobs::next_page_token`] of the page before.
    pub page_token: Option<String>,
    /// The most jobs in a page; capped at 1,000.
    pub max_records: u32,
}

impl Default for JobSearch {
    fn default() -> Self {
        Self {
            text: None,
            state: None,
            partition: None,
            newest: false,
            page_token: None,
            max_records: 100,
        }
    }
}

/// One page of a search. It may be empty although more pages follow.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct FoundJobs<R> {
    /// The jobs that match.
    pub jobs: Vec<JobView<R>>,
    /// Where the search goes on. `None` at its end.
    pub next_page_token: Option<String>,
    /// How many jobs this call has looked at.
    pub scanned: u64,
    /// How many jobs this call could not search, because their records are damaged.
    pub skipped: u64,
    /// Nodes that were not reached, so that their jobs were not searched.
    pub unreached: Vec<Unreached>,
}

impl<R> Default for FoundJobs<R> {
    fn default() -> Self {
        Self {
            jobs: Vec::new(),
            next_page_token: None,
            scanned: 0,
            skipped: 0,
            unreached: Vec::new(),
        }
    }
}
