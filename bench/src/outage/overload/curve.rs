//! What became of the jobs of an overload, step by step.

use crate::report::bars::{Bar, Bound};
use crate::report::{render, table};
use serde::Serialize;
use std::collections::BTreeSet;
use std::ops::Range;
use std::time::{Duration, Instant};

/// A call that takes longer is not quick.
const QUICK: Duration = Duration::from_secs(1);

pub(super) struct Job {
    pub(super) intended: Instant,
    pub(super) answered: Option<Instant>,
    pub(super) is_confirmed: bool,
}

/// What the clients have printed.
#[derive(Default)]
pub(super) struct Events {
    pub(super) jobs: Vec<Job>,
    /// When the other topic's workers began their jobs.
    worker_starts: Vec<Instant>,
}

impl Events {
    pub(super) fn note(&mut self, line: &str) -> Option<()> {
        match line.split_once(' ')? {
            ("started", _) => self.worker_starts.push(Instant::now()),
            (event @ ("confirmed" | "failed"), number) => {
                let job = self.jobs.get_mut(number.parse::<usize>().ok()?)?;
                job.answered = Some(Instant::now());
                job.is_confirmed = event == "confirmed";
            }
            _ => return None,
        }
        Some(())
    }

    /// Whether a job that was due before this time still waits for its answer.
    pub(super) fn has_open_job_before(&self, time: Instant) -> bool {
        self.jobs
            .iter()
            .any(|job| job.answered.is_none() && job.intended < time)
    }

    fn row(&self, load: f64, span: &Range<Instant>) -> Row {
        let seconds = (span.end - span.start).as_secs_f64();
        let confirmed_at = |job: &Job| job.answered.filter(|_| job.is_confirmed);
        let confirmations = self.jobs.iter().filter_map(confirmed_at);
        let starts = self.worker_starts.iter();

        // A job that is never confirmed counts as infinitely slow.
        let wait_s = |job: &Job| {
            confirmed_at(job).map_or(f64::INFINITY, |at| (at - job.intended).as_secs_f64())
        };
        let offered = self.jobs.iter().filter(|job| span.contains(&job.intended));
        let mut waits_s = Vec::from_iter(offered.map(wait_s));
        waits_s.sort_by(f64::total_cmp);
        let quantile = |share: f64| {
            let wait_s = waits_s.get((waits_s.len() as f64 * share) as usize);
            wait_s.copied().filter(|wait_s| wait_s.is_finite())
        };

        Row {
            load,
            seconds,
            confirmed_per_s: confirmations.filter(|at| span.contains(at)).count() as f64 / seconds,
            p50_s: quantile(0.5),
            p99_s: quantile(0.99),
            p999_s: quantile(0.999),
            unconfirmed: waits_s.iter().filter(|wait_s| wait_s.is_infinite()).count(),
            worked_per_s: starts.filter(|&at| span.contains(at)).count() as f64 / seconds,
        }
    }

    /// For how much of the last step calls still began that were not quick.
    fn recovery(&self, since: Instant) -> Duration {
        let is_quick = |job: &Job| job.is_confirmed && job.answered <= Some(job.intended + QUICK);
        let last_slow = self.jobs.iter().rfind(|job| !is_quick(job));
        last_slow.map_or(Duration::ZERO, |job| {
            job.intended.saturating_duration_since(since)
        })
    }
}

#[derive(Serialize)]
struct Row {
    /// What is offered, as a share of the disk's speed.
    load: f64,
    seconds: f64,
    confirmed_per_s: f64,
    p50_s: Option<f64>,
    p99_s: Option<f64>,
    p999_s: Option<f64>,
    unconfirmed: usize,
    worked_per_s: f64,
}

/// The run of one client.
#[derive(Serialize)]
pub(super) struct Curve {
    client: String,
    capacity_per_s: f64,
    rows: Vec<Row>,
    /// Stored records beyond the first of each job.
    duplicates: u64,
    pub(super) lost: u64,
    recovery_s: f64,
}

impl Curve {
    pub(super) fn new(
        client: String,
        capacity_per_s: f64,
        events: &Events,
        steps: &[(f64, Range<Instant>)],
        stored: &[usize],
    ) -> Self {
        let distinct = BTreeSet::from_iter(stored);
        let is_lost =
            |(number, job): &(usize, &Job)| job.is_confirmed && !distinct.contains(number);
        let (_, last_span) = steps.last().expect("a run has steps");

        Self {
            client,
            capacity_per_s,
            rows: Vec::from_iter(steps.iter().map(|(load, span)| events.row(*load, span))),
            duplicates: (stored.len() - distinct.len()) as u64,
            lost: events.jobs.iter().enumerate().filter(is_lost).count() as u64,
            recovery_s: events.recovery(last_span.start).as_secs_f64(),
        }
    }

    pub(super) fn bars(&self) -> Vec<Bar> {
        let bar = |name: &str, unit, value, bound| {
            Bar::single(format!("{}: {name}", self.client), unit, value, bound)
        };
        let half = self
            .rows
            .iter()
            .find(|row| row.load >= 0.5)
            .expect("it is a step");

        let mut bars = Vec::new();
        for row in self.rows.iter().filter(|row| row.load > 1.0) {
            let confirmed = row.confirmed_per_s / self.capacity_per_s;
            let name = format!("confirmed at load {} / capacity", row.load);
            bars.push(bar(&name, "ratio", confirmed, Bound::AtLeast(0.8)));

            let worked = row.worked_per_s / half.worked_per_s;
            let name = format!("other workers at load {} / at 0.5", row.load);
            bars.push(bar(&name, "ratio", worked, Bound::AtLeast(0.3)));
        }

        bars.push(bar(
            "duplicates",
            "jobs",
            self.duplicates as f64,
            Bound::AtMost(0.0),
        ));
        bars.push(bar(
            "slow calls after the backlog",
            "s",
            self.recovery_s,
            Bound::AtMost(5.0),
        ));
        bars
    }

    pub(super) fn text(&self) -> String {
        let mut table = table(&[
            ">load",
            ">for s",
            ">confirmed/s",
            ">p50 s",
            ">p99 s",
            ">p99.9 s",
            ">unconfirmed",
            ">other workers/s",
        ]);
        let wait =
            |wait_s: Option<f64>| wait_s.map_or("never".into(), |wait_s| format!("{wait_s:.2}"));
        for row in &self.rows {
            table.add_row([
                row.load.to_string(),
                format!("{:.0}", row.seconds),
                format!("{:.1}", row.confirmed_per_s),
                wait(row.p50_s),
                wait(row.p99_s),
                wait(row.p999_s),
                row.unconfirmed.to_string(),
                format!("{:.0}", row.worked_per_s),
            ]);
        }

        format!(
            "{}, on a model disk for {:.1} jobs a second\n{}\n\n",
            self.client,
            self.capacity_per_s,
            render(&table)
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wait_belongs_to_the_step_of_its_start_and_a_confirmation_to_that_of_its_end() {
        let zero = Instant::now();
        let at = |seconds| zero + Duration::from_secs(seconds);
        let jobs = [
            (0, 1, true),
            (1, 13, true),
            (2, 3, false),
            (17, 19, true),
            (18, 18, true),
        ];
        let jobs = jobs.map(|(intended, answered, is_confirmed)| Job {
            intended: at(intended),
            answered: Some(at(answered)),
            is_confirmed,
        });
        let events = Events {
            jobs: jobs.into(),
            worker_starts: Vec::new(),
        };

        let steps = [(2.0, at(0)..at(10)), (0.3, at(10)..at(20))];
        let curve = Curve::new("c".into(), 1.0, &events, &steps, &[0, 1, 1, 1, 2, 4]);
        let first = &curve.rows[0];
        assert_eq!(
            (first.confirmed_per_s, first.p50_s, first.p99_s),
            (0.1, Some(12.0), None)
        );
        assert_eq!(
            (curve.duplicates, curve.lost, curve.recovery_s),
            (2, 1, 7.0)
        );
    }
}
