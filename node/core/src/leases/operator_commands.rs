//! Operator commands on a lease table: listing unfinished jobs, purging, and giving a job back.
//!
//! The command of a purge names an offset and an epoch. So even if it arrives late, it cannot hit a
//! record that was stored after the log's end was read.
//!
//! Invariants: no command is accepted during a handover, which could undo it; a purge ends below an
//! offset that was read before it was requested; no command delivers a record before its own due
//! time.

use super::jobs::{Entry, Jobs};
use super::{Job, LeaseTable, OffsetRange, Queue};
use crate::consumers::LeaseHolderHash;
use crate::ids::{MonoMs, Offset};
use serde::{Deserialize, Serialize};

/// The delivery state of an unfinished record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum JobState {
    /// The record is due, or on its way to the dead-letter topic.
    Waiting,
    /// The record is leased to a consumer.
    InFlight,
    /// The record waits for a retry, or for its own due time.
    Delayed,
}

impl JobState {
    /// The word that users see and write.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Waiting => "ready",
            Self::InFlight => "in_flight",
            Self::Delayed => "delayed",
        }
    }
}

/// One unfinished record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnfinishedJob {
    /// The record's offset.
    pub offset: Offset,
    /// The record's delivery state.
    pub state: JobState,
    /// How often the record was delivered.
    pub deliveries: u32,
    /// The consumer that holds the lease.
    pub holder: Option<LeaseHolderHash>,
    /// How long the record has been leased.
    pub held_ms: u64,
    /// Time until its lease ends or it is due.
    pub due_in_ms: u64,
}

/// Why a record cannot be given back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GiveBackError {
    /// The record is done.
    Done,
    /// The record waits for a consumer already.
    Due,
    /// The record's own due time has not come.
    Scheduled,
    /// The record has used up its deliveries.
    Exhausted,
}

impl Jobs {
    pub(super) fn listed(&self, job: &Job, since: Option<MonoMs>, now: MonoMs) -> UnfinishedJob {
        UnfinishedJob {
            offset: job.offset,
            state: match since {
                Some(_) => JobState::InFlight,
                // A lowered limit can exhaust a record in the middle of its backoff.
                None if job.due > now && self[Queue::Exhausted].get(job.offset).is_none() => {
                    JobState::Delayed
                }
                None => JobState::Waiting,
            },
            deliveries: job.deliveries,
            holder: since.map(|_| LeaseHolderHash::from_nonce(job.nonce)),
            held_ms: since.map_or(0, |since| now.since(since)),
            due_in_ms: job.due.since(now),
        }
    }

    /// `None` if the record is done.
    pub(super) fn listed_at(&self, offset: Offset, now: MonoMs) -> Option<UnfinishedJob> {
        let fresh = || self.is_fresh(offset).then(|| self.fresh_job(offset, now));
        let job = self.get(offset).or_else(fresh)?;
        let since = self.held().get(&offset).and_then(|held| held.since);
        Some(self.listed(&job, since, now))
    }
}

impl LeaseTable {
    /// Whether the table accepts operator commands. It does not while the partition is changing
    /// owners.
    pub const fn accepts_operator_commands(&self) -> bool {
        self.limits.is_authoritative()
    }

    /// Lists the leased records, in offset order.
    pub fn list_leased_jobs(
        &self,
        from: Offset,
        now: MonoMs,
    ) -> impl Iterator<Item = UnfinishedJob> {
        let leases = self.jobs.held().range(from..).map(|(_, held)| held);
        leases.filter_map(move |held| Some(self.jobs.listed(&held.job, Some(held.since?), now)))
    }

    /// The unfinished records of a range, in offset order. Records without any delivery state are
    /// left out unless `with_fresh`.
    pub fn list_unfinished_jobs(
        &self,
        within: OffsetRange,
        with_fresh: bool,
        now: MonoMs,
    ) -> impl Iterator<Item = UnfinishedJob> {
        self.list_jobs_due_by(MonoMs(u64::MAX), within, with_fresh, now)
    }

    /// The records of a range whose state is [`JobState::Waiting`], in offset order.
    pub fn list_waiting_jobs(
        &self,
        within: OffsetRange,
        now: MonoMs,
    ) -> impl Iterator<Item = UnfinishedJob> {
        let jobs = self.list_jobs_due_by(now, within, true, now);

        jobs.filter(|job| job.state == JobState::Waiting)
    }

    /// As [`Self::list_unfinished_jobs`], without the scheduled jobs and retries that are due after
    /// `due_by`.
    fn list_jobs_due_by(
        &self,
        due_by: MonoMs,
        within: OffsetRange,
        with_fresh: bool,
        now: MonoMs,
    ) -> impl Iterator<Item = UnfinishedJob> {
        let entries = self.jobs.entries_due_by(within.from, due_by);
        let entries = entries.take_while(move |entry| entry.range().from < within.to);

        entries.flat_map(move |entry| {
            let (job, fresh) = match entry {
                Entry::Job(job, since) => (Some(self.jobs.listed(job, since, now)), 0..0),
                Entry::Fresh(run) => (None, run.from.0..run.to.min(within.to).0),
            };
            // Either all fresh records are listed, or only those whose due times are known.
            let (all, only_delayed) = match with_fresh {
                true => (fresh, 0..0),
                false => (0..0, fresh),
            };

            let all = all.map(move |offset| self.jobs.fresh_job(Offset(offset), now));
            let due_times = self.jobs.fresh_due_times();
            let delayed = due_times.iter_from_offset(Offset(only_delayed.start));
            let delayed = delayed.take_while(move |job| job.offset.0 < only_delayed.end);
            let fresh = all.chain(delayed.copied());
            let fresh = fresh.map(move |job| self.jobs.listed(&job, None, now));
            job.into_iter().chain(fresh)
        })
    }

    /// Ends every record below `end`, whatever its state, and returns how many were not done.
    /// `None` unless the table [accepts commands](Self::accepts_operator_commands).
    #[must_use]
    pub fn purge(&mut self, end: Offset) -> Option<u64> {
        self.accepts_operator_commands()
            .then(|| self.mark_done_below(end))
    }

    /// Makes a record due now that is leased or waits for a retry. An ended lease does not count as
    /// a delivery, and takes no ack any more.
    ///
    /// # Errors
    /// [`GiveBackError`]; nothing has changed then.
    ///
    /// # Panics
    /// Unless the table [accepts commands](Self::accepts_operator_commands).
    pub fn give_back_by_operator(
        &mut self,
        offset: Offset,
        now: MonoMs,
    ) -> Result<(), GiveBackError> {
        assert!(
            self.accepts_operator_commands(),
            "another table may have the record"
        );

        let listed = self.jobs.listed_at(offset, now);
        let listed = listed.ok_or(GiveBackError::Done)?;
        let job = match (listed.state, self.jobs[Queue::Waiting].get(offset)) {
            (JobState::InFlight, _) => Job {
                deliveries: listed.deliveries.saturating_sub(1),
                ..self.jobs.held()[&offset].job
            },
            (JobState::Delayed, Some(retry)) => *retry,
            (JobState::Delayed, None) => return Err(GiveBackError::Scheduled),
            _ if self.jobs[Queue::Exhausted].get(offset).is_some() => {
                return Err(GiveBackError::Exhausted);
            }
            (JobState::Waiting, _) => return Err(GiveBackError::Due),
        };

        self.requeue(Job {
            due: now,
            ..job.without_lease()
        });
        self.jobs.mark_changed(offset);
        self.replace_jobs(now);
        Ok(())
    }
}
