//! The waiting records of a dead-letter topic that a redrive does not get, and why.

use narad_core::defaults::LEASES_MAX;
use narad_wire::view::{Block, Count, PartitionView, TopicView};

/// Stops counting records as blocked if only a low `max_leases` or the rate blocks them, since a
/// redrive ignores both.
pub(super) fn ignore_limits_of_consumers(topic: &mut TopicView) {
    let bound = u64::from(topic.settings.max_leases);
    if topic.settings.paused {
        return;
    }
    for backlog in topic
        .partitions
        .iter_mut()
        .map(|partition| &mut partition.backlog)
    {
        let is_at_bound =
            bound < LEASES_MAX as u64 && backlog.in_flight + backlog.retries() >= bound;
        if is_at_bound || backlog.blocked_by == Some(Block::Rate) {
            backlog.blocked = backlog.behind_key;
        }
    }
}

/// Counts the due records that their partition does not deliver, for reasons other than per-key
/// ordering.
pub(super) const fn count_blocked_records(partition: &PartitionView) -> u64 {
    let backlog = &partition.backlog;
    backlog.blocked.saturating_sub(backlog.behind_key)
}

/// The explanation printed for the [`count_blocked_records`] records.
pub(super) const fn explain_blocked_records(topic: &TopicView) -> &'static str {
    match topic.settings.paused {
        true => "it is paused",
        false => "they are blocked, and narad topic describe says by what",
    }
}

/// Explains why selected records were not delivered, using the statistics from before the redrive.
pub(super) fn explain_undelivered(topic: &TopicView) -> String {
    let sum = |figure: fn(&PartitionView) -> u64| Count::sum(topic, figure).records();
    let all = [
        (sum(|partition| partition.backlog.delayed), "delayed"),
        (sum(|partition| partition.backlog.spent), "spent"),
        (sum(count_blocked_records), "blocked"),
        (sum(|partition| partition.backlog.in_flight), "in flight"),
    ];
    let some = all.into_iter().filter(|(records, _)| *records > 0);
    let some = Vec::from_iter(some.map(|(records, state)| format!("{records} {state}")));
    match some.is_empty() {
        true => "another consumer has taken them meanwhile".into(),
        false => format!("{} has {}", topic.name, some.join(", ")),
    }
}
