//! Decides whether a change of a topic's settings would lose unfinished jobs.
//!
//! Most changes cannot, and need no answer from any node. For the others, the node that takes the
//! request asks what the topic holds, and refuses before it proposes the change.
//!
//! Invariants: a partition whose owner has not answered counts as a loss; finished jobs never do.

use crate::meta::{Setting, TopicSettings};
use crate::plural::count_with_noun;
use crate::retention::{Expiring, Retention};
use alloc::format;
use alloc::vec::Vec;
use core::fmt;

/// What an owner has reported of one partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PartitionJobs {
    /// The jobs that are not acked, including those that are delayed or in flight.
    pub unfinished: u64,
    /// What [`RiskyChange::retention`] would delete.
    pub expiring: Expiring,
}

/// What the cluster holds of a topic.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TopicJobs {
    /// Each partition's report, or `None` if its owner gave none.
    pub partitions: Vec<Option<PartitionJobs>>,
    /// The confirmed jobs that wait in ingress WALs.
    pub undispatched: u64,
    /// The nodes that may hold further jobs outside of the partitions.
    pub unreached_nodes: usize,
}

/// A change of settings that loses jobs if the topic holds the wrong ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RiskyChange {
    /// Both new limits, if one of them is lowered. Together they can delete more than each alone.
    retention: Option<Retention>,
    /// If the size limit is lowered: how many records are sure to fit into it.
    fitting_records: Option<u64>,
    ends_consuming: bool,
}

/// The unfinished jobs that a change would lose, and the places that may hide more.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct JobLoss {
    stored: u64,
    /// Those of the stored jobs that are not due yet.
    delayed: u64,
    undispatched: u64,
    silent_partitions: usize,
    unreached_nodes: usize,
}

/// Whether any topic could lose jobs when the settings in `change` get these values.
pub fn may_lose_jobs(settings: &TopicSettings, change: &[Setting]) -> bool {
    RiskyChange::of(&TopicSettings::default(), settings, change).is_some()
}

fn is_lowered(old: Option<u64>, new: Option<u64>) -> bool {
    new.is_some_and(|new| old.is_none_or(|old| new < old))
}

impl RiskyChange {
    /// The risk of giving the settings in `change` their values in `settings`, or `None` if that is
    /// harmless whatever the topic holds.
    pub fn of(old: &TopicSettings, settings: &TopicSettings, change: &[Setting]) -> Option<Self> {
        let mut new = old.clone();
        for setting in change {
            new.adopt(*setting, settings);
        }

        // No other setting ends a job. A spent one waits for its dead-letter topic, and the limits
        // on size and quota refuse only new records.
        let lowers_age = is_lowered(old.retention_ms, new.retention_ms);
        let lowers_size = is_lowered(old.retention_bytes, new.retention_bytes);
        let ends_consuming = new.feed_only && !old.feed_only;

        let limits = Retention {
            ms: new.retention_ms.unwrap_or(0),
            bytes: new.retention_bytes.unwrap_or(0),
        };
        let record_max_bytes = u64::from(old.max_record_bytes).max(1);
        let risk = Self {
            retention: (lowers_age || lowers_size).then_some(limits),
            fitting_records: lowers_size.then_some(limits.bytes / record_max_bytes),
            ends_consuming,
        };
        (risk.retention.is_some() || ends_consuming).then_some(risk)
    }

    /// The retention whose effect the owners must report.
    pub fn retention(self) -> Retention {
        self.retention.unwrap_or_default()
    }

    /// Whether the change takes every unfinished job from the topic's consumers, wherever it is.
    pub const fn ends_consuming(self) -> bool {
        self.ends_consuming
    }

    /// What the change would lose of these jobs, or `None` if it is safe.
    pub fn loss(self, jobs: &TopicJobs) -> Option<JobLoss> {
        let mut loss = JobLoss::default();
        for partition in &jobs.partitions {
            let Some(partition) = partition else {
                loss.silent_partitions += 1;
                continue;
            };

            let unconsumed = match self.ends_consuming {
                true => partition.unfinished,
                false => 0,
            };
            let lost = unconsumed.max(partition.expiring.unread);
            loss.stored = loss.stored.saturating_add(lost);
            loss.delayed = loss.delayed.saturating_add(partition.expiring.not_due);
        }

        // A job from a WAL is stored as a new one, so it gets the whole retention by age. But a
        // backlog arrives all at once, and its later jobs could push the first over a size limit.
        let may_overflow = self
            .fitting_records
            .is_some_and(|fitting| jobs.undispatched > fitting);
        if self.ends_consuming || may_overflow {
            loss.undispatched = jobs.undispatched;
        }
        if self.ends_consuming {
            loss.unreached_nodes = jobs.unreached_nodes;
        }

        (loss != JobLoss::default()).then_some(loss)
    }
}

impl fmt::Display for JobLoss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut places = Vec::new();
        match (self.stored, self.delayed) {
            (0, _) => {}
            (stored, 0) => places.push(format!("{stored} stored")),
            (stored, delayed) => places.push(format!("{stored} stored ({delayed} not due yet)")),
        }
        if self.undispatched > 0 {
            places.push(format!("{} in ingress WALs", self.undispatched));
        }
        if self.silent_partitions > 0 {
            let partitions = count_with_noun(self.silent_partitions, "partition", "partitions");
            places.push(format!("any in {partitions} that no owner has reported"));
        }
        if self.unreached_nodes > 0 {
            let nodes = count_with_noun(self.unreached_nodes, "node", "nodes");
            places.push(format!("any at {nodes} that cannot be asked"));
        }

        let verb = if self.stored > 0 { "would" } else { "could" };
        write!(f, "{verb} lose unfinished jobs: {}", places.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::string::{String, ToString};
    use alloc::vec;

    const MIB: u64 = 1 << 20;

    fn settings(retention_ms: u64, retention_bytes: u64, feed_only: bool) -> TopicSettings {
        TopicSettings {
            retention_ms: Some(retention_ms).filter(|ms| *ms > 0),
            retention_bytes: Some(retention_bytes).filter(|bytes| *bytes > 0),
            feed_only,
            ..TopicSettings::default()
        }
    }

    fn risk(old: &TopicSettings, new: &TopicSettings) -> Option<RiskyChange> {
        RiskyChange::of(old, new, &Vec::from_iter(old.differences(new)))
    }

    /// The losses of a new limit by age, of one of 10 MiB, and of `feed_only`.
    fn losses(jobs: &TopicJobs) -> [Option<String>; 3] {
        let changes = [
            settings(1_000, 0, false),
            settings(0, 10 * MIB, false),
            settings(0, 0, true),
        ];
        changes.map(|new| {
            let loss = risk(&TopicSettings::default(), &new).unwrap().loss(jobs);
            loss.map(|loss| loss.to_string())
        })
    }

    fn refusals(jobs: &TopicJobs) -> [bool; 3] {
        losses(jobs).map(|loss| loss.is_some())
    }

    fn one_partition(unfinished: u64, expiring: Expiring) -> TopicJobs {
        TopicJobs {
            partitions: vec![Some(PartitionJobs {
                unfinished,
                expiring,
            })],
            ..TopicJobs::default()
        }
    }

    #[test]
    fn only_a_lower_limit_or_the_start_of_feed_only_is_a_risk() {
        let old = settings(5, 5, true);

        for harmless in [settings(5, 5, true), settings(6, 0, false)] {
            assert_eq!(risk(&old, &harmless), None);
        }
        for risky in [settings(4, 5, true), settings(6, 4, true)] {
            assert!(risk(&old, &risky).is_some());
        }
        assert!(!may_lose_jobs(&old, &[Setting::MaxLeases]));
        assert!(may_lose_jobs(&old, &[Setting::FeedOnly]));
    }

    #[test]
    fn a_retention_that_takes_only_finished_jobs_is_safe() {
        let finished = Expiring {
            records: 9,
            ..Expiring::default()
        };

        assert_eq!(refusals(&one_partition(0, finished)), [false; 3]);
        assert_eq!(refusals(&one_partition(2, finished)), [false, false, true]);
    }

    #[test]
    fn a_silent_owner_is_never_safe() {
        let jobs = TopicJobs {
            partitions: vec![None, Some(PartitionJobs::default())],
            ..TopicJobs::default()
        };

        assert_eq!(refusals(&jobs), [true; 3]);
    }

    #[test]
    fn jobs_in_wals_count_for_feed_only_and_for_a_size_that_they_could_fill() {
        let waiting = |undispatched, unreached_nodes| TopicJobs {
            partitions: Vec::new(),
            undispatched,
            unreached_nodes,
        };

        assert_eq!(refusals(&waiting(10, 0)), [false, false, true]);
        assert_eq!(refusals(&waiting(11, 0)), [false, true, true]);
        assert_eq!(refusals(&waiting(0, 1)), [false, false, true]);
    }
}
