//! What a sick node costs the clients of one language that call it, and the bars on that.

use super::cases::{Case, Fault};
use super::tally::{Job, NEW_FROM, Timeline};
use super::workloads::Workload;
use crate::report::bars::{Bar, Bound};
use std::time::{Duration, Instant};

const FIRST_PRODUCE_TARGET: Duration = Duration::from_millis(500);
const WORKER_TARGET: Duration = Duration::from_secs(3);

/// Jobs that fared badly, and how many of them came too late to have been sent to the victim.
#[derive(Debug, PartialEq, serde::Serialize)]
pub(super) struct Count {
    pub(super) all: u64,
    pub(super) unsent: u64,
}

#[derive(Debug, PartialEq, serde::Serialize)]
pub(super) struct Failover {
    pub(super) ids_produce_max_ms: u64,
    /// Produces without ids that took longer than the target.
    pub(super) slow_produces: Count,
    pub(super) first_produce_ms: u64,
    /// From the start of the fault until the worker starts a new job of a healthy node.
    pub(super) idle_resumed_ms: u64,
    pub(super) busy_resumed_ms: u64,
    /// The longest wait of a healthy node's job for the idle worker.
    pub(super) idle_wait_max_ms: u64,
    /// Jobs with ids that waited longer than the target, and until the fault had ended.
    pub(super) ids_stranded: Count,
    /// Healthy nodes' jobs that waited longer than the target, although their worker had resumed.
    pub(super) later_stalls: u64,
    pub(super) healthy_repeated: u64,
}

impl Failover {
    pub(super) fn of(jobs: &[Job], timeline: &Timeline, fault: Fault) -> Self {
        let of = |workload| jobs.iter().filter(move |job| job.workload == workload);
        let is_slow = |job: &Job| job.produce_time(timeline) > fault.target();
        let is_late = |job: &Job| job.wait(timeline) > Some(fault.target());
        let is_stranded = |job: &Job| is_late(job) && job.was_waiting_at(timeline.fault.end);

        // A producer that calls the owners cannot notice the fault before a job meets it.
        let noticed = |workload| {
            let mut open = of(workload).filter(|job| !job.was_answered_at(timeline.fault.start));
            let first = open.find(|job| job.belongs_to_victim || is_slow(job));
            let met = first
                .map(|job| job.produced)
                .filter(|time| timeline.fault.contains(time));
            met.unwrap_or(timeline.fault.start) + fault.time_to_notice()
        };
        let is_unsent = |job: &Job| job.produced >= noticed(job.workload);

        let count = |workload, is_bad: &dyn Fn(&Job) -> bool| {
            let bad = of(workload).filter(|job| is_bad(job));
            Count {
                all: bad.clone().count() as u64,
                unsent: bad.filter(|job| is_unsent(job)).count() as u64,
            }
        };
        let produce_max_ms = |workload| max_ms(of(workload).map(|job| job.produce_time(timeline)));
        let healthy = |workload| of(workload).filter(|job| !job.belongs_to_victim);
        let resumed = |workload| first_new_start(healthy(workload), timeline);
        let resumed_ms = |workload| (resumed(workload) - timeline.fault.start).as_millis() as u64;

        let mut later_stalls = 0;
        let mut healthy_repeated = 0;
        for workload in Workload::STEADY {
            let resumed = resumed(workload);
            for job in healthy(workload) {
                later_stalls +=
                    u64::from(is_late(job) && job.produced >= resumed && is_unsent(job));

                // A job without an id that was sent to the victim may be stored twice.
                let is_in_doubt = workload == Workload::Keyed && is_slow(job) && !is_unsent(job);
                healthy_repeated += u64::from(job.starts.len() > 1 && !is_in_doubt);
            }
        }

        Self {
            ids_produce_max_ms: produce_max_ms(Workload::Ids),
            slow_produces: count(Workload::Keyed, &is_slow),
            first_produce_ms: produce_max_ms(Workload::First),
            idle_resumed_ms: resumed_ms(Workload::Idle),
            busy_resumed_ms: resumed_ms(Workload::Busy),
            idle_wait_max_ms: max_ms(healthy(Workload::Idle).filter_map(|job| job.wait(timeline))),
            ids_stranded: count(Workload::Ids, &is_stranded),
            later_stalls,
            healthy_repeated,
        }
    }
}

fn max_ms(times: impl Iterator<Item = Duration>) -> u64 {
    times.max().unwrap_or_default().as_millis() as u64
}

fn first_new_start<'a>(jobs: impl Iterator<Item = &'a Job>, timeline: &Timeline) -> Instant {
    let new = jobs.filter(|job| job.produced >= timeline.fault.start + NEW_FROM);
    let starts = new.flat_map(|job| &job.starts);
    starts.min().copied().unwrap_or(timeline.end)
}

/// A case is as good as its worst client.
pub(super) fn bars(case: Case, clients: &[&Failover]) -> Vec<Bar> {
    let worst = |figure: fn(&Failover) -> u64| {
        let figures = clients.iter().map(|client| figure(client));
        figures.max().unwrap_or(0) as f64
    };
    let none = |label, figure| {
        let bound = Bound::AtMost(0.0);
        Bar::single(format!("{case}: {label}"), "count", worst(figure), bound)
    };
    let within = |label, target: Duration, time_ms| {
        let bound = Bound::AtMost(target.as_secs_f64());
        Bar::single(format!("{case}: {label}"), "s", worst(time_ms) / 1e3, bound)
    };

    let target = case.fault.target();
    match case.fault {
        Fault::SlowLink => vec![within("longest wait", WORKER_TARGET, |c| {
            c.idle_wait_max_ms
        })],
        fault if fault.is_false_alarm() => Vec::new(),
        _ => vec![
            within("longest produce with ids", target, |c| c.ids_produce_max_ms),
            none("slow produces, unsent", |c| c.slow_produces.unsent),
            within("first produce", FIRST_PRODUCE_TARGET, |c| {
                c.first_produce_ms
            }),
            within("idle worker resumes", WORKER_TARGET, |c| c.idle_resumed_ms),
            within("busy worker resumes", WORKER_TARGET, |c| c.busy_resumed_ms),
            none("stranded with ids, unsent", |c| c.ids_stranded.unsent),
            none("later stalls", |c| c.later_stalls),
            none("healthy nodes' jobs repeated", |c| c.healthy_repeated),
        ],
    }
}

#[cfg(test)]
mod tests {
    use super::Workload::{Busy, First, Idle, Ids, Keyed};
    use super::*;

    #[test]
    fn only_the_victims_jobs_and_those_sent_to_it_are_excused() {
        let zero = Instant::now();
        let at = |ms: u64| zero + Duration::from_millis(ms);
        let job = |workload, produced_ms, confirmed_ms, starts_ms: &[u64]| Job {
            answered: Some(at(confirmed_ms)),
            is_confirmed: true,
            starts: starts_ms.iter().copied().map(at).collect(),
            ..Job::new(workload, at(produced_ms))
        };
        let of_victim = |job| Job {
            belongs_to_victim: true,
            ..job
        };

        let jobs = [
            job(Keyed, 999, 11_000, &[11_000, 21_000]),
            job(Keyed, 1_999, 11_000, &[11_000, 21_000]),
            job(First, 3_000, 3_300, &[11_000]),
            of_victim(job(Ids, 100, 1_000, &[21_000])),
            of_victim(job(Ids, 5_000, 5_010, &[21_000])),
            job(Ids, 19_990, 19_995, &[20_005]),
            of_victim(job(Idle, 500, 510, &[520])),
            job(Idle, 1_000, 1_010, &[4_000]),
            job(Idle, 5_000, 5_010, &[9_500]),
            job(Busy, 0, 10, &[20, 9_020]),
            of_victim(job(Busy, 0, 10, &[20, 21_000])),
        ];
        let timeline = Timeline {
            fault: zero..at(20_000),
            end: at(30_000),
        };

        let expected = Failover {
            ids_produce_max_ms: 900,
            slow_produces: Count { all: 2, unsent: 1 },
            first_produce_ms: 300,
            idle_resumed_ms: 4_000,
            busy_resumed_ms: 30_000,
            idle_wait_max_ms: 4_500,
            ids_stranded: Count { all: 2, unsent: 1 },
            later_stalls: 1,
            healthy_repeated: 2,
        };
        assert_eq!(Failover::of(&jobs, &timeline, Fault::Paused), expected);
    }
}
