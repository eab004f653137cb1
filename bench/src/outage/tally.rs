//! What became of one client's jobs.
//!
//! Invariants: a call without an answer, and a confirmed job without a start, have waited until the
//! end of the case; so neither flatters a figure.

use super::workloads::Workload;
use crate::report::Spread;
use std::ops::Range;
use std::time::{Duration, Instant};

/// A job is *new* if it is produced at least so long after the fault began. Earlier ones may have
/// been sent to the victim or stored there, and must then wait for it.
pub(super) const NEW_FROM: Duration = Duration::from_millis(500);

#[derive(Clone)]
pub(super) struct Job {
    pub(super) workload: Workload,
    pub(super) produced: Instant,
    /// When its produce returned, with or without success.
    pub(super) answered: Option<Instant>,
    pub(super) is_confirmed: bool,
    pub(super) starts: Vec<Instant>,
    /// Whether any start was in another partition than its key's.
    pub(super) is_rerouted: bool,
    /// Whether its key or id leads to the victim's partition. That is noted when it starts.
    pub(super) belongs_to_victim: bool,
}

impl Job {
    pub(super) fn new(workload: Workload, produced: Instant) -> Self {
        Self {
            workload,
            produced,
            answered: None,
            is_confirmed: false,
            starts: Vec::new(),
            is_rerouted: false,
            belongs_to_victim: false,
        }
    }

    pub(super) fn is_missing(&self) -> bool {
        self.is_confirmed && self.starts.is_empty()
    }

    pub(super) fn produce_time(&self, timeline: &Timeline) -> Duration {
        self.answered.unwrap_or(timeline.end) - self.produced
    }

    /// From the produce to the first start. A job that was never stored has none.
    pub(super) fn wait(&self, timeline: &Timeline) -> Option<Duration> {
        match self.starts.first() {
            Some(start) => Some(*start - self.produced),
            None => self.is_confirmed.then(|| timeline.end - self.produced),
        }
    }

    pub(super) fn was_answered_at(&self, time: Instant) -> bool {
        self.answered.is_some_and(|answered| answered <= time)
    }

    pub(super) fn was_waiting_at(&self, time: Instant) -> bool {
        let was_answered = self.was_answered_at(time);
        self.is_confirmed && was_answered && self.starts.iter().all(|start| *start > time)
    }
}

pub(super) struct Timeline {
    pub(super) fault: Range<Instant>,
    pub(super) end: Instant,
}

#[derive(Debug, Default, PartialEq, serde::Serialize)]
pub(super) struct Tally {
    pub(super) jobs: u64,
    /// Jobs that were not confirmed.
    pub(super) failed: u64,
    pub(super) produce_max_ms: u64,
    /// From the produce to the first start.
    pub(super) wait_ms: Spread,
    pub(super) new_wait_max_ms: u64,
    /// All jobs that waited longer than the target, new or not.
    pub(super) over_target: u64,
    /// Jobs that were confirmed but had not started when the fault ended.
    pub(super) stranded: u64,
    pub(super) repeated: u64,
    pub(super) new_repeated: u64,
    pub(super) lost: u64,
    pub(super) rerouted: u64,
}

impl Tally {
    pub(super) fn of(jobs: &[Job], timeline: &Timeline, target: Duration) -> Self {
        let mut tally = Self::default();
        let mut waits_ms = Vec::new();

        for job in jobs {
            let is_new = job.produced >= timeline.fault.start + NEW_FROM;
            let is_repeated = job.starts.len() > 1;
            tally.jobs += 1;
            tally.failed += u64::from(!job.is_confirmed);
            tally.stranded += u64::from(job.was_waiting_at(timeline.fault.end));
            tally.repeated += u64::from(is_repeated);
            tally.new_repeated += u64::from(is_new && is_repeated);
            tally.lost += u64::from(job.is_missing());
            tally.rerouted += u64::from(job.is_rerouted);

            let produce = job.produce_time(timeline);
            tally.produce_max_ms = tally.produce_max_ms.max(produce.as_millis() as u64);

            let Some(wait) = job.wait(timeline) else {
                continue;
            };
            let wait_ms = wait.as_millis() as u64;
            waits_ms.push(wait_ms);
            tally.over_target += u64::from(wait > target);
            if is_new {
                tally.new_wait_max_ms = tally.new_wait_max_ms.max(wait_ms);
            }
        }

        tally.wait_ms = Spread::of(waits_ms);
        tally
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_early_job_is_exempt_from_the_new_figures_and_counts_in_all_others() {
        let zero = Instant::now();
        let at = |ms: u64| zero + Duration::from_millis(ms);
        let job = |produced_ms, confirmed_ms, starts_ms: &[u64]| Job {
            answered: Some(at(confirmed_ms)),
            is_confirmed: true,
            starts: starts_ms.iter().copied().map(at).collect(),
            ..Job::new(Workload::Keyed, at(produced_ms))
        };

        let prompt = job(0, 5, &[10]);
        let held_by_victim = job(1_499, 1_505, &[11_499, 11_600]);
        let rerouted = Job {
            is_rerouted: true,
            ..job(1_500, 1_505, &[3_500, 11_000])
        };
        let lost = job(9_000, 9_005, &[]);
        let confirmed_after_fault = job(9_900, 10_100, &[10_200]);
        let unanswered = Job::new(Workload::Keyed, at(8_000));
        let jobs = [
            prompt,
            held_by_victim,
            rerouted,
            lost,
            confirmed_after_fault,
            unanswered,
        ];

        let timeline = Timeline {
            fault: at(1_000)..at(10_000),
            end: at(12_000),
        };
        let expected = Tally {
            jobs: 6,
            failed: 1,
            produce_max_ms: 4_000,
            wait_ms: Spread::of([10, 10_000, 2_000, 3_000, 300]),
            new_wait_max_ms: 3_000,
            over_target: 2,
            stranded: 2,
            repeated: 2,
            new_repeated: 1,
            lost: 1,
            rerouted: 1,
        };
        assert_eq!(
            Tally::of(&jobs, &timeline, Duration::from_secs(2)),
            expected
        );
    }
}
