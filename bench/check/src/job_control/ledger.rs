//! The deliveries that each job must have, and those that it has had.

use narad_wire::client::{Produced, Record};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

pub(super) const POSTPONE_FOR: Duration = Duration::from_millis(500);
/// Nodes count in ms, and a due time crosses a move by the wall clock.
const ROUNDING: Duration = Duration::from_millis(50);
pub(super) const REASON: &str = "rejected on purpose";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Plain,
    /// Leased for the whole run.
    Held,
    /// As often as its topic allows deliveries.
    Postponed,
    Rejected,
    Cancelled,
}

/// What the worker does with one delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Ack,
    Hold,
    Postpone,
    Reject,
}

impl Kind {
    fn steps(self) -> &'static [Step] {
        match self {
            Self::Plain => &[Step::Ack],
            Self::Held => &[Step::Hold],
            Self::Postponed => &[Step::Postpone, Step::Postpone, Step::Ack],
            // The second delivery is that of its dead letter.
            Self::Rejected => &[Step::Reject, Step::Ack],
            Self::Cancelled => &[],
        }
    }
}

/// What a run has found.
#[derive(Debug, Default, serde::Serialize)]
pub struct Report {
    /// Deliveries that were postponed.
    pub postponed: u64,
    /// Jobs that were rejected.
    pub rejected: u64,
    /// Jobs that were cancelled.
    pub cancelled: u64,
    /// Repeats that got their owner's answer.
    pub repeats_told: u64,
    /// Repeats of which a copy took an ingress WAL, as in a freeze.
    pub repeats_accepted: u64,
    /// Deliveries beyond those that a job must have.
    pub duplicates: u64,
    /// Jobs that lack a delivery or their dead letter.
    pub lost: u64,
    /// How often each other promise was broken.
    pub breaches: BTreeMap<&'static str, u64>,
}

impl Report {
    /// Whether no promise is broken.
    pub fn is_good(&self) -> bool {
        self.lost == 0 && self.breaches.is_empty()
    }
}

struct Job {
    kind: Kind,
    bytes: usize,
    runs: usize,
    not_before: Option<Instant>,
}

#[derive(Default)]
pub(super) struct Ledger {
    jobs: Vec<Job>,
    /// Urgent jobs that were stored before the worker began, and have not run.
    pub(super) urgent_waiting: u64,
    pub(super) report: Report,
}

fn value(number: usize, bytes: usize) -> Vec<u8> {
    number.to_le_bytes().repeat(1 + bytes / size_of::<usize>())
}

impl Ledger {
    pub(super) fn add(&mut self, kind: Kind, bytes: usize) -> Record {
        let number = self.jobs.len();
        self.jobs.push(Job {
            kind,
            bytes,
            runs: 0,
            not_before: None,
        });
        Record::new(value(number, bytes)).dedup_id(number.to_string())
    }

    pub(super) fn require(&mut self, holds: bool, breach: &'static str) {
        if !holds {
            *self.report.breaches.entry(breach).or_default() += 1;
        }
    }

    pub(super) fn check_order(&mut self, is_urgent: bool) {
        self.require(
            is_urgent || self.urgent_waiting == 0,
            "a job ran before an urgent one",
        );
        self.urgent_waiting = self.urgent_waiting.saturating_sub(is_urgent.into());
    }

    /// Whether the owner has answered both the record and its repeat.
    pub(super) fn repeated(
        &mut self,
        first: Produced,
        repeat: Produced,
        is_duplicate: bool,
    ) -> bool {
        let is_told = ![first, repeat].contains(&Produced::Accepted);
        self.require(
            !is_told || (is_duplicate && first == repeat),
            "a repeat was stored",
        );
        self.report.repeats_told += u64::from(is_told);
        self.report.repeats_accepted += u64::from(!is_told);
        is_told
    }

    pub(super) fn delivered(
        &mut self,
        record: &Record,
        deliveries: u32,
        is_dead: bool,
        now: Instant,
    ) -> Step {
        let number = record
            .value
            .first_chunk()
            .map_or(usize::MAX, |bytes| usize::from_le_bytes(*bytes));
        let is_expected = |job: &&mut Job| {
            job.kind != Kind::Cancelled && record.value == value(number, job.bytes)
        };
        let Some(job) = self.jobs.get_mut(number).filter(is_expected) else {
            self.require(false, "a delayed, cancelled or altered job ran");
            return Step::Ack;
        };

        let must_be_dead = job.kind == Kind::Rejected && job.runs > 0;
        let Some(&step) = job
            .kind
            .steps()
            .get(job.runs)
            .filter(|_| is_dead || !must_be_dead)
        else {
            self.report.duplicates += 1;
            return if must_be_dead && !is_dead {
                Step::Reject
            } else {
                Step::Ack
            };
        };

        job.runs += 1;
        let next = (step == Step::Postpone).then(|| now + POSTPONE_FOR - ROUNDING);
        if let Some(due) = std::mem::replace(&mut job.not_before, next) {
            self.require(now >= due, "a postponed job came early");
            self.require(deliveries == 1, "a postponed delivery counted");
        }
        let has_reason = record.extras.header("narad.reason") == Some(REASON.as_bytes());
        self.require(
            !is_dead || (must_be_dead && has_reason),
            "a dead letter has another cause",
        );

        self.report.postponed += u64::from(step == Step::Postpone);
        self.report.rejected += u64::from(step == Step::Reject);
        step
    }

    /// Jobs that still lack a delivery.
    pub(super) fn missing(&self) -> u64 {
        self.jobs
            .iter()
            .filter(|job| job.runs < job.kind.steps().len())
            .count() as u64
    }

    pub(super) fn report(mut self) -> Report {
        self.report.lost = self.missing();
        self.require(
            self.report.repeats_told >= self.report.repeats_accepted,
            "most repeats were not told",
        );
        self.report
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_wrong_history_is_found() {
        // A delivery is its count, whether it is of a dead letter, and its time in seconds.
        let first = (1, false, 0);
        let second = (1, false, 1);
        for (kind, deliveries, lost_duplicates_breaches) in [
            (
                Kind::Postponed,
                &[first, second, (1, false, 2)][..],
                (0, 0, 0),
            ),
            (Kind::Postponed, &[first, second], (1, 0, 0)),
            (Kind::Postponed, &[first, second, second], (0, 0, 1)),
            (Kind::Postponed, &[first, second, (2, false, 2)], (0, 0, 1)),
            (Kind::Rejected, &[first, (1, true, 0)], (0, 0, 0)),
            (Kind::Rejected, &[first, second], (1, 1, 0)),
            (Kind::Plain, &[(1, true, 0)], (0, 0, 1)),
            (Kind::Held, &[first, second], (0, 1, 0)),
            (Kind::Cancelled, &[first], (0, 0, 1)),
        ] {
            let mut ledger = Ledger::default();
            let began = Instant::now();
            let record = ledger.add(kind, 20).header("narad.reason", REASON);
            for &(count, is_dead, seconds) in deliveries {
                ledger.delivered(
                    &record,
                    count,
                    is_dead,
                    began + Duration::from_secs(seconds),
                );
            }

            let report = ledger.report();
            let found = (report.lost, report.duplicates, report.breaches.len());
            assert_eq!(found, lost_duplicates_breaches, "{kind:?} {deliveries:?}");
        }
    }
}
