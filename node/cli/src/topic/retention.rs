//! Asks for `--accept-loss` before a change of settings deletes records.
//!
//! Invariants: the records that a lower retention would delete are reported first; an unknown
//! amount counts as a loss.

use crate::connect::CliSession;
use crate::error::{CliError, CliResult};
use crate::terminal::output::ProgressDisplay;
use narad_core::plural::count_with_noun;
use narad_text::units;
use narad_wire::view::{Count, Expiring, Retention, Settings};

async fn refuse_to_end_backlog(session: &CliSession, name: &str) -> CliResult {
    let topic = session.describe_topic(name).await?;
    let unacked = Count::sum(&topic, |partition| {
        partition.waiting() + partition.backlog.in_flight
    });
    let is_empty =
        unacked.records() == 0 && topic.partitions.iter().all(|partition| partition.known);
    if is_empty || topic.all_settings.feed_only {
        return Ok(());
    }
    let loss = format!(
        "with --feed-only, no consumer of {name} gets its {}",
        unacked.of("unacked record")
    );
    Err(CliError::new(
        "wouldDelete",
        loss,
        "nothing was changed; --accept-loss does it",
    ))
}

/// Fails if the `new_settings` would delete records now and that is not accepted.
pub(super) async fn refuse_unaccepted_data_loss(
    session: &CliSession,
    name: &str,
    new_settings: &Settings,
    is_loss_accepted: bool,
) -> CliResult {
    if new_settings.feed_only && !is_loss_accepted {
        refuse_to_end_backlog(session, name).await?;
    }

    let retention = Retention {
        ms: new_settings.retention_ms,
        bytes: new_settings.retention_bytes,
    };
    if retention == Retention::default() {
        return Ok(());
    }

    let topic = session.preview_retention(name, retention).await?;
    // 0 means no limit.
    let lowers = |new: u64, old: u64| new != 0 && (old == 0 || new < old);
    if !lowers(retention.ms, topic.settings.retention_ms)
        && !lowers(retention.bytes, topic.settings.retention_bytes)
    {
        return Ok(());
    }

    let sum = |field: fn(Expiring) -> u64| {
        topic
            .partitions
            .iter()
            .filter_map(|partition| partition.expiring)
            .map(field)
            .fold(0, u64::saturating_add)
    };
    // A partition without a report counts as a loss, unless it is known to be empty.
    let unreported_partitions = topic
        .partitions
        .iter()
        .filter(|partition| {
            partition.expiring.is_none() && !(partition.known && partition.start == partition.hwm)
        })
        .count();
    let expiring_records = sum(|expiring| expiring.records);
    if expiring_records == 0 && unreported_partitions == 0 {
        return Ok(());
    }

    let mut loss = format!(
        "this retention deletes {} ({}) now, {} of them unread",
        count_with_noun(units::format_count(expiring_records), "record", "records"),
        units::format_size(sum(|expiring| expiring.bytes)),
        units::format_count(sum(|expiring| expiring.unread))
    );
    if let not_due @ 1.. = sum(|expiring| expiring.not_due) {
        loss.push_str(&format!(
            " and {} delayed (scheduled)",
            units::format_count(not_due)
        ));
    }
    if unreported_partitions > 0 {
        loss.push_str(&format!(
            ", and perhaps more in {} not report",
            count_with_noun(
                unreported_partitions,
                "partition whose owner does",
                "partitions whose owners do"
            )
        ));
    }

    if !is_loss_accepted {
        return Err(CliError::new(
            "wouldDelete",
            loss,
            "nothing was changed; --accept-loss does it",
        ));
    }
    ProgressDisplay::new(session.json).print_notice(&loss);
    Ok(())
}
