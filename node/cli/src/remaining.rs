//! Counts the records that remain in a topic, and explains why they are not delivered to a
//! consumer.
//!
//! Invariants: a partition of which nothing is known is named, never counted as empty.

use crate::connect::CliSession;
use crate::error::{CliError, CliResult};
use narad_core::plural::count_with_noun;
use narad_text::units;
use narad_wire::client::TopicView;
use narad_wire::view::Block;
use serde::Serialize;
use std::time::{Duration, SystemTime};

/// Most partitions listed in a text message; JSON output lists all.
const NAMED_MAX: usize = 10;

/// A topic's remaining records, summed over its partitions. Field names match
/// `topic describe --json`.
#[derive(Debug, Default, Serialize)]
pub(super) struct RemainingRecordCounts {
    /// The number of records that are ready for delivery now.
    ready: u64,
    oldest_ready_ms: u64,
    in_flight: u64,
    in_flight_for_ms: u64,
    oldest_lease_ms: u64,
    delayed: u64,
    delayed_for_ms: u64,
    scheduled: u64,
    blocked: u64,
    blocked_by: std::collections::BTreeMap<Block, u64>,
    behind_key: u64,
    spent: u64,
    undispatched: u64,
    paused: bool,
    /// Whether the topic has `key_max_leases`. It is then not ordered, so [`Block::Key`] means that
    /// bound.
    #[serde(skip)]
    has_key_bound: bool,
    failed: Vec<Absent>,
    unreachable: Vec<Absent>,
}

#[derive(Debug, Serialize)]
struct Absent {
    partition: u32,
    owner: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    failure: String,
}

/// Fetches a topic's partition statistics. A partition without a log is not known to be empty while
/// its owner is dead, since its records wait on other nodes.
pub(super) async fn fetch_topic_with_stats(
    session: &CliSession,
    topic: &str,
) -> CliResult<TopicView> {
    let (mut topic, located) =
        futures::try_join!(session.describe_topic(topic), session.locate(topic))?;
    for dead in located.nodes.iter().filter(|node| node.status == "dead") {
        topic
            .partitions
            .iter_mut()
            .filter(|partition| partition.owner == dead.id)
            .for_each(|partition| partition.known = false);
    }
    Ok(topic)
}

impl RemainingRecordCounts {
    pub(super) fn of_topic(topic: &TopicView) -> Self {
        let mut sum = Self {
            undispatched: topic.undispatched,
            paused: topic.settings.paused,
            has_key_bound: topic.settings.key_max_leases > 0,
            blocked_by: topic.blocked_by(),
            ..Self::default()
        };

        for partition in &topic.partitions {
            let absent = || Absent {
                partition: partition.index,
                owner: partition.owner.clone(),
                failure: partition.failure.clone(),
            };
            if !partition.failure.is_empty() {
                sum.failed.push(absent());
            } else if !partition.known {
                sum.unreachable.push(absent());
            }

            let backlog = partition.backlog;
            sum.ready = sum.ready.saturating_add(partition.ready());
            sum.oldest_ready_ms = sum.oldest_ready_ms.max(backlog.oldest_ready_ms);
            sum.oldest_lease_ms = sum.oldest_lease_ms.max(backlog.oldest_lease_ms);
            sum.in_flight = sum.in_flight.saturating_add(backlog.in_flight);
            sum.delayed = sum.delayed.saturating_add(backlog.delayed);
            sum.scheduled = sum.scheduled.saturating_add(backlog.scheduled);
            sum.blocked = sum.blocked.saturating_add(backlog.blocked);
            sum.behind_key = sum.behind_key.saturating_add(backlog.behind_key);
            sum.spent = sum.spent.saturating_add(backlog.spent);
            sum.in_flight_for_ms = sum.in_flight_for_ms.max(backlog.in_flight_for_ms);
            sum.delayed_for_ms = sum.delayed_for_ms.max(backlog.delayed_for_ms);
        }
        sum
    }

    /// One message for each reason why partition owners currently withhold records from delivery.
    pub(super) fn withheld_reasons(&self) -> Vec<String> {
        let delay_kind = match self.scheduled {
            0 => "retry".into(),
            count if count == self.delayed => "scheduled".into(),
            count => format!(
                "{} scheduled, the others for a retry",
                units::format_count(count)
            ),
        };

        let reasons = [
            (
                self.in_flight,
                format!("in flight, {}; the oldest lease is {} old", until(self.in_flight_for_ms), units::format_millis(self.oldest_lease_ms)),
            ),
            (
                self.delayed,
                format!("delayed ({delay_kind}), the last {}", until(self.delayed_for_ms)),
            ),
            (
                self.spent,
                "spent, and on the way to the dead-letter topic; that waits while the topic is missing, or for a retry's time"
                    .into(),
            ),
        ];

        let mut lines: Vec<String> = reasons
            .iter()
            .filter_map(|(count, why)| describe_records(*count, why))
            .collect();
        let blocks = self.blocked_by.iter();
        lines.extend(
            blocks.filter_map(|(cause, count)| describe_records(*count, &self.explain(*cause))),
        );
        lines.extend(named(
            &self.failed,
            "has failed, and its records may wait: ",
        ));
        lines
    }

    fn explain(&self, cause: Block) -> String {
        if cause == Block::Key && self.has_key_bound {
            return "blocked because their key is at --key-max-leases".into();
        }
        cause.to_string()
    }

    /// The error of a command that has found no more records, where partitions have failed.
    pub(super) fn failed_partitions_error(&self) -> Option<CliError> {
        let count = self.failed.len();
        let message = format!("there may be more records; partitions that cannot be read: {count}");
        let hint = "narad topic describe shows them; run it again when they are back";
        (count > 0).then(|| CliError::new("unavailable", message, hint))
    }

    /// Prints a summary of the topic's remaining records to standard error, if any remain.
    pub(super) fn print_summary(&self) {
        self.summary_lines()
            .for_each(|line| stderr_line!("narad: {line}"));
    }

    /// The lines about a topic's remaining records that [`Self::print_summary`] prints.
    pub(super) fn summary_lines(&self) -> impl Iterator<Item = String> {
        let ready = describe_records(self.ready, "ready");
        let undispatched = describe_records(
            self.undispatched,
            "in an ingress WAL, and in no partition yet; an owner may be away",
        );
        let unreachable = named(
            &self.unreachable,
            "cannot be reached; records may wait there (narad cluster members)",
        );
        ready
            .into_iter()
            .chain(self.withheld_reasons())
            .chain(undispatched)
            .chain(unreachable)
    }
}

fn describe_records(count: u64, why: &str) -> Option<String> {
    (count > 0).then(|| {
        format!(
            "{} {why}",
            count_with_noun(units::format_count(count), "record is", "records are")
        )
    })
}

fn named(partitions: &[Absent], what: &str) -> Vec<String> {
    let line = |absent: &Absent| {
        format!(
            "partition {} on {} {what}{}",
            absent.partition, absent.owner, absent.failure
        )
    };
    let more = partitions.len().saturating_sub(NAMED_MAX);
    let more = (more > 0).then(|| {
        format!(
            "and {}; --json lists all",
            count_with_noun(more, "more partition", "more partitions")
        )
    });
    partitions
        .iter()
        .take(NAMED_MAX)
        .map(line)
        .chain(more)
        .collect()
}

fn until(ms: u64) -> String {
    let ms = ms.min(narad_core::fanout::DELAY_MAX_MS);
    let at = humantime::format_rfc3339_seconds(SystemTime::now() + Duration::from_millis(ms));
    format!("until {at} ({} from now)", units::format_millis(ms))
}
