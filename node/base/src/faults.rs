//! The typed errors that the data plane returns, each with what happened and what to do next.
//!
//! Invariants: one situation has one code and one wording, whichever interface it is answered
//! through.

pub mod quota;
pub mod refusal;
mod size;

use crate::disk_watch::DiskSpace;
use crate::names::PartitionLabel;
use narad_core::defaults::{APPEND_MIN_FREE_DISK_BYTES, DISK_FULL_BYTES};
use narad_core::ids::{NodeId, PartitionIndex, PartitionKey, TopicId};
use narad_core::meta::{Member, MetaState, Topic};
use narad_storage::{AppendError, StorageError};
use narad_text::names::NAME_MAX_BYTES;
pub use narad_text::names::truncated_and_redacted;
use narad_text::units;
use narad_wire::error::{ErrorCode, Subcode, WireError, WireFault};
pub use size::{Quantity, check_size_limit, too_large};
use std::path::Path;

/// Trimming frees nothing behind an unfinished job, and retention deletes unfinished jobs too.
pub const FULL_DISK_HINT: &str = "free disk space or add a node; narad topic alter TOPIC --delete-acked \
                                  frees all finished jobs, also those behind an unfinished one";

/// The detail of a full disk's error, until the node has added its own advice to the hint. It is
/// no [`Subcode`], because clients cannot rely on seeing it.
const AWAITS_DISK_ADVICE: &str = "awaits_disk_advice";

/// Whether the error is that of a full disk, and no node has said yet what fills it.
pub fn awaits_disk_advice(fault: &WireFault) -> bool {
    fault.detail == AWAITS_DISK_ADVICE
}

/// Adds advice to the error of a full disk. A node that has forwarded the records then adds none,
/// since its own disk is not the full one.
pub fn add_disk_advice(fault: &mut WireFault, advice: &str) {
    fault.hint.push_str(advice);
    fault.detail.clear();
}

fn disk_full(message: String) -> WireFault {
    WireFault::new(ErrorCode::DiskFull, message)
        .hint(FULL_DISK_HINT)
        .detail(AWAITS_DISK_ADVICE)
}

/// Fails if a name in a request exceeds the length limit.
pub fn check_name_length(name: &str) -> Result<(), WireFault> {
    if name.len() > NAME_MAX_BYTES {
        let message = format!(
            "a name of {} bytes is too long; the most is {NAME_MAX_BYTES}",
            name.len()
        );
        return Err(invalid(message, "choose another name"));
    }
    Ok(())
}

/// The error for a topic name that does not exist.
pub fn unknown_topic(name: &str) -> WireFault {
    WireFault::new(
        ErrorCode::UnknownTopic,
        format!("there is no topic {:?}", truncated_and_redacted(name)),
    )
    .hint("narad topic list shows the names; or create it first: narad topic create NAME")
}

/// The topic is not in the local metadata, and no leader can confirm that it does not exist.
pub(crate) fn topic_existence_unconfirmed(name: &str, why: impl std::fmt::Display) -> WireFault {
    WireFault::new(
        ErrorCode::Unavailable,
        format!("no topic {name:?} is known here, and no leader could confirm that: {why}"),
    )
    .hint("try again shortly, or at another node")
    .retry_after_ms(200)
}

/// The node has not caught up with the metadata since its start.
pub fn node_starting(unknown: &str) -> WireFault {
    WireFault::new(
        ErrorCode::Unavailable,
        format!("this node is starting and does not know {unknown} yet"),
    )
    .hint("try again shortly, or at another node")
    .retry_after_ms(200)
}

/// The error for a partition whose topic was deleted.
pub fn partition_topic_deleted(key: PartitionKey) -> WireFault {
    WireFault::new(
        ErrorCode::UnknownTopic,
        format!(
            "the topic has been deleted, with its partition {}",
            key.partition
        ),
    )
    .hint("look the topic up again by its name")
}

/// The error for a topic id whose topic was deleted.
pub fn topic_id_gone(topic: TopicId) -> WireFault {
    WireFault::new(
        ErrorCode::UnknownTopic,
        format!("the topic has been deleted (incarnation {topic})"),
    )
    .hint("look the topic up again by its name")
}

/// Partition index out of range.
pub fn unknown_partition(topic: &str, partition: PartitionIndex, count: usize) -> WireFault {
    WireFault::new(
        ErrorCode::UnknownPartition,
        format!("topic {topic:?} has no partition {partition}: it has {count}, counted from 0"),
    )
    .hint("use an index from 0 up to one less than the count")
}

/// A malformed request.
pub fn invalid(message: impl Into<String>, hint: impl Into<String>) -> WireFault {
    WireFault::new(ErrorCode::Invalid, message).hint(hint)
}

/// Parses and validates a node id from a request.
pub fn parse_node_id(text: &str) -> Result<NodeId, WireFault> {
    NodeId::parse(text).map_err(|error| {
        invalid(
            format!("the node id {:?} {error}", truncated_and_redacted(text)),
            "see narad cluster members for the ids",
        )
    })
}

/// The error for an overloaded node, one of whose bounded request queues is full.
pub fn node_overloaded(what: &str) -> WireFault {
    WireFault::new(ErrorCode::Busy, format!("{what} is full"))
        .hint("try again shortly, or use fewer calls at once")
        .retry_after_ms(50)
}

/// The error for a client whose connection has taken a descriptor that is kept for members and
/// probes.
pub(crate) fn out_of_descriptors() -> WireFault {
    node_overloaded("the clients' share of this node's open files")
        .hint("use fewer connections or another node, or raise LimitNOFILE there")
}

/// This node does not own the partition; says who does as far as is known.
pub fn not_owner(state: &MetaState, key: PartitionKey) -> WireFault {
    let fault = WireFault::new(
        ErrorCode::NotOwner,
        format!(
            "partition {} is not owned by this node now",
            PartitionLabel::new(state, key)
        ),
    )
    .hint("ask its owner");
    match state
        .assignment(key)
        .and_then(|assignment| state.members.get(&assignment.owner))
    {
        Some(member) => fault.node(member.addr.clone()),
        None => fault,
    }
}

/// The error for a partition that briefly refuses appends while it moves to another node.
pub fn partition_frozen(partition: &PartitionLabel) -> WireFault {
    WireFault::new(
        ErrorCode::Frozen,
        format!("partition {partition} is being handed over and takes no records for a moment"),
    )
    .hint("the record is not stored; send it again")
    .retry_after_ms(20)
}

/// The error for a moving partition whose owner may not append, because its lease from the Raft
/// leader has expired.
pub fn move_write_lease_expired(partition: &PartitionLabel) -> WireFault {
    WireFault::new(
        ErrorCode::Frozen,
        format!("partition {partition} is being moved and this node's lease has run out"),
    )
    .hint("the node cannot reach the leader; send the record again when it can")
    .retry_after_ms(500)
}

/// The error for a cancel in a topic without `dedup_until_done`.
pub fn cancel_needs_dedup_until_done(topic: &Topic) -> WireFault {
    let name = &topic.name;
    let hint = match topic.may_dedup_until_done() {
        true => {
            "alter the topic with --dedup-until-done, or end the record with narad topic discard"
                .into()
        }
        false => format!(
            "this kind of topic cannot have that; narad topic purge {name} --key KEY ends a key's jobs, and narad topic discard one record"
        ),
    };

    WireFault::new(
        ErrorCode::Refused,
        "jobs are cancelled only in a topic with dedup_until_done",
    )
    .hint(hint)
    .detail(Subcode::NotUntilDone)
}

/// The error for an append that was written but cannot be confirmed: its outcome is unknown.
pub fn append_outcome_unknown(partition: &PartitionLabel) -> WireFault {
    WireFault::new(
        ErrorCode::UnknownOutcome,
        format!("partition {partition} changed hands while the records were being written"),
    )
    .hint("send them again; they may then be delivered twice")
}

/// The error for a partition whose log is still being opened.
pub fn log_still_opening(partition: &PartitionLabel) -> WireFault {
    WireFault::new(
        ErrorCode::Unavailable,
        format!("partition {partition} is being opened on this node"),
    )
    .hint("try again shortly")
    .retry_after_ms(100)
}

/// The error for a partition whose new owner does not have its leases yet.
pub fn awaiting_handover(partition: &PartitionLabel) -> WireFault {
    let message = format!("partition {partition} has just moved, and its leases are on their way");
    WireFault {
        message,
        ..log_still_opening(partition)
    }
}

/// The error for a partition log that exists according to the metadata, but is missing from the
/// disk.
pub fn log_missing(partition: &PartitionLabel) -> WireFault {
    WireFault::new(
        ErrorCode::Closed,
        format!("the log of partition {partition} is missing from this node's data directory"),
    )
    .detail(Subcode::PartitionFailed)
    .hint("restore the data directory, or delete the topic; if the disk was put back to a snapshot, start the node once with --restored (handbook: Restoring)")
}

/// Staged records that their source has lost are not in an ingress WAL yet.
pub fn salvage_running() -> WireFault {
    WireFault::new(
        ErrorCode::Busy,
        "it is salvaging records of an unfinished move",
    )
    .hint("try again when that is done")
    .retry_after_ms(1_000)
}

/// The partition's local copy predates the move that made this node its owner.
pub fn outdated_partition_copy(partition: &PartitionLabel) -> WireFault {
    WireFault::new(ErrorCode::Closed, format!("the log of partition {partition} is from before the end of its move to this node"))
    .detail(Subcode::PartitionFailed)
    .hint("the old owner keeps the whole log; restore a later copy of this node (handbook: Restoring)")
}

/// The error for a partition log that could not be opened.
pub fn log_open_failed(partition: &PartitionLabel, reason: &str) -> WireFault {
    WireFault::new(
        ErrorCode::Closed,
        format!("the log of partition {partition} cannot be opened: {reason}"),
    )
    .detail(Subcode::PartitionFailed)
    .hint("see the node's log; run narad verify on its data directory")
}

/// The error for a failed append to a partition's log.
pub fn append_failed(partition: &PartitionLabel, error: &AppendError) -> WireFault {
    match error {
        AppendError::Closed { .. } => WireFault::new(
            ErrorCode::Closed,
            format!("the log of partition {partition} is closed: {error}"),
        )
        .hint("it is recovered and opened again by itself; see the node's log for the cause")
        .retry_after_ms(500),
        AppendError::Full { .. } => disk_full(format!(
            "no room for partition {partition}: its owner's disk is full"
        ))
        .retry_after_ms(1_000),
        AppendError::Busy { .. } => WireFault::new(
            ErrorCode::Busy,
            format!("partition {partition} is written faster than the disk takes it: {error}"),
        )
        .hint("try again shortly")
        .retry_after_ms(50),
        AppendError::TooLarge { .. } => {
            WireFault::new(ErrorCode::TooLarge, error.to_string()).hint("send smaller records")
        }
    }
}

/// The error for a produce whose turn at the disk has not come in time.
pub fn disk_overloaded(retry_after_ms: u32) -> WireFault {
    WireFault::new(
        ErrorCode::Busy,
        "more records arrive than the node's disk can write",
    )
    .detail(Subcode::DiskOverloaded)
    .hint("these are not stored; send them again, and add a node if this lasts")
    .retry_after_ms(retry_after_ms)
}

/// The error for records that are sent to a node whose disk hangs.
pub fn disk_hangs() -> WireFault {
    WireFault::new(ErrorCode::Unavailable, "this node's disk hangs")
        .detail(Subcode::DiskHangs)
        .hint("send the records to another node")
        .retry_after_ms(100)
}

/// The error for work that is given up, because its owner does not answer this node.
pub fn owner_is_silent(owner: &narad_core::ids::NodeId) -> WireFault {
    WireFault::new(
        ErrorCode::Unavailable,
        format!("{owner}, the partition's owner, does not answer this node"),
    )
    .hint("try again; narad cluster members shows which node cannot reach which")
    .retry_after_ms(100)
}

/// Returns a warning if the disk is so full that records are refused.
pub fn warning_if_disk_full(DiskSpace { free_bytes, .. }: DiskSpace) -> Option<String> {
    (free_bytes < DISK_FULL_BYTES).then(|| {
        format!(
            "the disk is full, so records that need new space are refused: {} are free, and the node keeps {} in reserve",
            units::format_size(free_bytes),
            units::format_size(APPEND_MIN_FREE_DISK_BYTES)
        )
    })
}

/// The error for records that could not be written to this node's ingress WAL.
pub fn wal_append_failed(error: &AppendError, data_dir: &Path) -> WireFault {
    let mut cause = error.to_string();
    let (code, hint) = match error {
        AppendError::Closed { .. } => (
            ErrorCode::UnknownOutcome,
            "send them again at another node; see this node's log for the cause",
        ),
        AppendError::Full { .. } => {
            if let Some(warning) = DiskSpace::of(data_dir).ok().and_then(warning_if_disk_full) {
                return disk_full(format!("the ingress WAL: {warning}")).retry_after_ms(100);
            }

            cause = "it is at its cap, with records that their owners have not taken yet".into();
            (
                ErrorCode::DiskFull,
                "narad cluster members shows who is away or full; wait, or raise --wal-cap-bytes",
            )
        }
        AppendError::Busy { .. } => (ErrorCode::Busy, "try again shortly"),
        AppendError::TooLarge { .. } => (ErrorCode::TooLarge, "send less at once"),
    };

    WireFault::new(code, format!("the ingress WAL: {cause}"))
        .hint(hint)
        .retry_after_ms(if code == ErrorCode::TooLarge { 0 } else { 100 })
}

/// The records that wait for one owner have used up their room in a node's ingress WAL.
pub fn wal_full_for_owner(node: &NodeId, owner: &NodeId, waiting_bytes: u64) -> WireFault {
    let message = format!(
        "the ingress WAL of {node} has no more room for {owner}: {} of records wait for that node",
        units::format_size(waiting_bytes)
    );

    WireFault::new(ErrorCode::DiskFull, message)
        .hint(format!("narad cluster members shows whether {owner} is away or full; bring it back, or raise --wal-cap-bytes"))
        .retry_after_ms(100)
}

/// The node is draining, and no longer accepts records that it would have to dispatch to other
/// nodes.
pub fn node_draining(other: Option<&Member>) -> WireFault {
    let fault = WireFault::new(
        ErrorCode::Unavailable,
        "this node is draining and takes no records any more",
    )
    .retry_after_ms(100);
    match other {
        Some(member) => fault
            .hint("send them to another node")
            .node(member.addr.clone()),
        None => fault.hint("no other node takes records now; start one or cancel the decommission"),
    }
}

/// Records were forwarded to another node, which did not respond, so their outcome is unknown.
pub fn forward_outcome_unknown(addr: &str, error: &WireError) -> WireFault {
    WireFault::new(
        ErrorCode::UnknownOutcome,
        format!("the records went on to {addr}, which gave no answer: {error}"),
    )
    .hint("send them again; they may then be delivered twice")
    .retry_after_ms(100)
}

/// The ingress WAL has stopped and is being recovered.
pub fn wal_recovering(reason: &str) -> WireFault {
    WireFault::new(
        ErrorCode::Unavailable,
        format!("the ingress WAL has stopped and is being recovered: {reason}"),
    )
    .hint("send them again shortly, or at another node")
    .retry_after_ms(500)
}

/// The error for a failed read of a partition's log.
pub fn read_failed(partition: &PartitionLabel, error: &StorageError) -> WireFault {
    let code = match error {
        StorageError::Damaged { .. } => ErrorCode::Corrupt,
        _ => ErrorCode::Internal,
    };
    WireFault::new(
        code,
        format!("reading partition {partition} failed: {error}"),
    )
    .hint("see the node's log; run narad verify on its data directory")
}

/// The lease has expired or is no longer valid.
pub fn stale_lease(partition: &PartitionLabel) -> WireFault {
    WireFault::new(
        ErrorCode::StaleLease,
        format!(
            "this lease of partition {partition} has ended"
        ),
    )
    .hint(
        "the record is delivered again unless it was acked, cancelled, purged or made a dead letter, or retention has deleted it",
    )
}

/// The node is stopping.
pub fn shutting_down() -> WireFault {
    WireFault::new(ErrorCode::ShuttingDown, "this node is shutting down").hint("use another node")
}

/// Something inside this node failed.
pub fn internal(what: &str, error: impl std::fmt::Display) -> WireFault {
    WireFault::new(ErrorCode::Internal, format!("{what}: {error}")).hint("see the node's log")
}

/// The error for a partition missing from the local metadata.
pub fn partition_not_in_metadata(state: &MetaState, key: PartitionKey) -> WireFault {
    // A node that lags, as after a restore, may not have heard of the topic or its growth yet.
    if state.is_topic_deleted(key.topic) || state.was_topic_lost_in_recovery(key.topic) {
        partition_topic_deleted(key)
    } else {
        log_still_opening(&PartitionLabel::new(state, key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_disk_gets_advice_once() {
        let mut fault = disk_full("no room".into());
        assert!(awaits_disk_advice(&fault));

        add_disk_advice(&mut fault, "; orders is largest");
        assert_eq!(fault.hint, format!("{FULL_DISK_HINT}; orders is largest"));
        assert!(!awaits_disk_advice(&fault));
    }
}
