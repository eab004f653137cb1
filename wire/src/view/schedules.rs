//! Schedules, as clients give and see them.

use crate::record::Record;
use std::time::Duration;

/// When a schedule runs, and the job that it stores. Begin with [`Self::cron`] or [`Self::every`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[must_use]
pub struct Schedule {
    /// The cron expression; empty with an interval.
    pub cron: String,
    /// The time zone of the expression; empty is UTC.
    pub zone: String,
    /// The interval; 0 with a cron expression.
    pub every_ms: u64,
    /// A run that is later than this is skipped; 0: none is too late.
    pub max_late_ms: u64,
    /// The job's value, key, headers and dedup id.
    pub job: Record,
}

/// Never 0, which a node would take for none instead of refusing it.
fn whole_ms(time: Duration) -> u64 {
    time.as_millis().try_into().unwrap_or(u64::MAX).max(1)
}

impl Schedule {
    /// Runs at the times of a cron expression with five fields.
    pub fn cron(expression: &str) -> Self {
        Self {
            cron: expression.into(),
            ..Self::default()
        }
    }

    /// Runs at the multiples of an interval since 1970. It is at least a second.
    pub fn every(interval: Duration) -> Self {
        Self {
            every_ms: whole_ms(interval),
            ..Self::default()
        }
    }

    /// Reads the cron expression in this time zone instead of in UTC.
    pub fn zone(mut self, name: &str) -> Self {
        self.zone = name.into();
        self
    }

    /// Skips a run that would be later than this, which is at least a second.
    pub fn max_late(mut self, late: Duration) -> Self {
        self.max_late_ms = whole_ms(late);
        self
    }

    /// Sets the job's value. A typed queue sets it from the job's data.
    pub fn value(mut self, value: impl Into<Vec<u8>>) -> Self {
        self.job.value = value.into();
        self
    }

    /// Sets the job's key.
    pub fn key(mut self, key: impl AsRef<[u8]>) -> Self {
        self.job = self.job.key(key.as_ref());
        self
    }

    /// Sets a header of the job.
    pub fn header(mut self, name: &str, value: impl AsRef<[u8]>) -> Self {
        self.job = self.job.header(name, value);
        self
    }

    /// Stores no run while a job with this id is unfinished. The topic needs `dedup_until_done`.
    pub fn dedup_id(mut self, id: impl AsRef<[u8]>) -> Self {
        self.job = self.job.dedup_id(id);
        self
    }
}

/// A schedule and its runs. Times are in ms since 1970, and 0 is none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ScheduleView {
    /// Its topic.
    pub topic: String,
    /// Its name within its topic.
    pub name: String,
    /// The cron expression; empty with an interval.
    pub cron: String,
    /// The time zone of the expression; empty with an interval.
    pub zone: String,
    /// The interval; 0 with a cron expression.
    pub every_ms: u64,
    /// A run that is later than this is skipped; 0: none is too late.
    pub max_late_ms: u64,
    /// Whether its times pass without a run.
    pub paused: bool,
    /// Who has set it. Each run needs this user's grant to produce.
    pub user: String,
    /// The job; `None` for a caller who may not consume the topic.
    pub job: Option<Record>,
    /// The next three times; none while it is paused.
    pub next_runs_ms: Vec<u64>,
    /// The time of a run that is due, and not stored yet.
    pub pending_run_ms: u64,
    /// The time of the latest run that was stored.
    pub last_run_ms: u64,
    /// The runs that were stored, or dropped by their dedup id.
    pub runs: u64,
    /// The times that were missed, or whose run was given up.
    pub skipped: u64,
    /// Why a run was last refused, unless one was stored since, or why the next will be.
    pub problem: String,
}
