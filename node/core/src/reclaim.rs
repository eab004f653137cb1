//! Classifies the partition copies on a node's disk by the applied metadata, and decides when an
//! old copy may be deleted.
//!
//! Invariants: a copy is identified by topic, partition and epoch (R2); it is never reclaimed while
//! the outcome of its move is unknown (R3); records that only an old copy holds are salvaged before
//! it is deleted (R9); a copy that the metadata does not account for is kept.

use crate::ids::{CopyId, Epoch, NodeId, Offset, PartitionKey};
use crate::manifest::InstallMark;
pub use crate::meta::partition_log_was_created;
use crate::meta::{Assignment, EpochEndCause, MetaState, UnreclaimedEpoch};

/// The status of an installed partition copy, according to the metadata.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PartitionCopyStatus {
    /// The log that this node serves, or will.
    Ours,
    /// The copy's epoch has ended: salvage, then reclaim after a Raft read barrier once the new
    /// owner serves.
    Ended(UnreclaimedEpoch),
    /// The copy's topic is gone: delete after a Raft read barrier.
    TopicGone,
    /// The copy's topic, or the outcome of its move, is not known here yet: wait, or the mover
    /// rolls it back.
    Unknown,
    /// The metadata does not account for the copy. It is kept and reported.
    Stray,
}

/// Classifies `copy` on the disk of node `me`. `install` is the mark that it carries, if any.
pub fn classify_partition_copy(
    me: &NodeId,
    state: &MetaState,
    copy: CopyId,
    install: Option<InstallMark>,
) -> PartitionCopyStatus {
    let Some(assignment) = state.assignment(copy.key) else {
        // Topic ids are log indexes, so an id above the applied index is unknown, not deleted. A
        // topic lost in a quorum recovery was not deleted either.
        return if state.is_topic_deleted(copy.key.topic) {
            PartitionCopyStatus::TopicGone
        } else if state.was_topic_lost_in_recovery(copy.key.topic) {
            PartitionCopyStatus::Stray
        } else {
            PartitionCopyStatus::Unknown
        };
    };

    if assignment.epoch == copy.epoch && assignment.owner == *me {
        return PartitionCopyStatus::Ours;
    }
    let ended = assignment
        .ended
        .iter()
        .find(|ended| ended.epoch == copy.epoch && ended.owner == *me);
    if let Some(ended) = ended {
        return PartitionCopyStatus::Ended(ended.clone());
    }

    // The metadata may yet come to name this copy: its move may still flip, or this node lags.
    if install.is_some() || copy.epoch > assignment.epoch {
        return PartitionCopyStatus::Unknown;
    }
    PartitionCopyStatus::Stray
}

/// The offset from which an old copy may hold records that no other node has (R9). `frontier` is
/// the copy's own.
pub const fn first_offset_to_salvage(end: EpochEndCause, frontier: Offset) -> Offset {
    match end {
        EpochEndCause::Completed { captured_end } => captured_end,
        EpochEndCause::Promoted { told_hwm } => told_hwm,
        EpochEndCause::Forgotten => frontier,
    }
}

impl PartitionCopyStatus {
    /// How the copy's epoch ended, if a completed move transferred all of its records up to `end`.
    pub fn epoch_end_if_fully_moved(&self, end: Offset) -> Option<EpochEndCause> {
        let whole = EpochEndCause::Completed { captured_end: end };
        matches!(self, Self::Ended(ended) if ended.end == whole).then_some(whole)
    }
}

/// The steps completed so far toward deleting an old partition copy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReclaimProgress {
    /// The records that only this copy held, given this end of its epoch, are durable in the
    /// ingress WAL.
    pub salvaged: Option<EpochEndCause>,
    /// The copy's status was confirmed by a Raft read barrier after its missing records were
    /// recovered.
    pub confirmed: bool,
    /// The new owner has confirmed, after the Raft read barrier, that it serves the partition.
    pub served: bool,
    /// Records that only the copy held are damaged and could not be saved.
    pub damaged: bool,
}

/// What to do next with a copy that its node does not own any more.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReclaimStep {
    /// Keep the copy for now.
    Stay,
    /// Write the copy's visible records from its [`first_offset_to_salvage`] on to the ingress WAL
    /// (R9). Earlier confirmations must then be repeated.
    Salvage {
        /// How the copy's epoch has ended.
        end: EpochEndCause,
    },
    /// Read the copy's status again after a Raft read barrier.
    Confirm,
    /// Ask the new owner whether it serves the partition.
    AskOwner,
    /// Delete the copy, by its identity (R2).
    Delete {
        /// The deletion must be reported, because the metadata lists the copy's epoch as ended.
        report: bool,
    },
    /// Move the copy aside and report it as reclaimed. Its damaged parts may be the last trace of
    /// acknowledged records, which an operator may want to inspect.
    SetAside,
}

/// The next step in reclaiming an old copy. Only this order loses nothing: salvage, barrier, ask
/// the owner, delete. Recompute `standing` before every step; no append may be in flight on the
/// copy (R8).
pub fn next_reclaim_step(standing: &PartitionCopyStatus, done: ReclaimProgress) -> ReclaimStep {
    match standing {
        // Salvage again if a later owner was forgotten since, which changes the records that must
        // be saved.
        PartitionCopyStatus::Ended(ended) if done.salvaged != Some(ended.end) => {
            ReclaimStep::Salvage { end: ended.end }
        }
        PartitionCopyStatus::Ended(_) | PartitionCopyStatus::TopicGone if !done.confirmed => {
            ReclaimStep::Confirm
        }
        PartitionCopyStatus::Ended(_) if !done.served => ReclaimStep::AskOwner,
        PartitionCopyStatus::Ended(_) if done.damaged => ReclaimStep::SetAside,
        PartitionCopyStatus::Ended(_) => ReclaimStep::Delete { report: true },
        PartitionCopyStatus::TopicGone => ReclaimStep::Delete { report: false },
        PartitionCopyStatus::Ours | PartitionCopyStatus::Unknown | PartitionCopyStatus::Stray => {
            ReclaimStep::Stay
        }
    }
}

/// A partition's ended epochs at `me` that have no copy on disk, and must still be reported as
/// reclaimed. `here` says whether an epoch has a copy.
pub fn unreported_reclaimed_epochs<'a>(
    me: &'a NodeId,
    assignment: &'a Assignment,
    here: impl Fn(Epoch) -> bool + 'a,
) -> impl Iterator<Item = Epoch> + 'a {
    let ended = assignment.ended.iter().filter(|ended| ended.owner == *me);
    ended.map(|ended| ended.epoch).filter(move |e| !here(*e))
}

/// Whether to keep or delete a partial (staged) copy that no running move uses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StagingCleanup {
    /// A move of the partition to this node is recorded.
    Keep,
    /// The staged copy is no longer needed.
    Delete,
    /// Delete the staged copy once it is old enough and the owner confirms that it serves. Until
    /// then it may be the last copy.
    AskOwner {
        /// The owner to ask.
        owner: NodeId,
        /// The epoch that the owner must be serving.
        epoch: Epoch,
    },
}

/// What is to be done with bytes of the partition that are staged at `me`.
pub fn decide_staging_cleanup(me: &NodeId, state: &MetaState, key: PartitionKey) -> StagingCleanup {
    let Some(assignment) = state.assignment(key) else {
        return if state.is_topic_deleted(key.topic) {
            StagingCleanup::Delete
        } else {
            StagingCleanup::Keep
        };
    };
    if assignment.target.as_ref().is_some_and(|t| t.node == *me) {
        return StagingCleanup::Keep;
    }
    if assignment.owner == *me && assignment.opened {
        return StagingCleanup::Delete;
    }
    StagingCleanup::AskOwner {
        owner: assignment.owner.clone(),
        epoch: assignment.epoch,
    }
}

/// Whether the owner may open the copy of its epoch. A node that inherited the partition from a
/// forgotten owner may not while the copy lacks its final state: the mover still writes it, or
/// rolls it back (R15). After a completed move, that mark only means that the newer meta slot is
/// damaged.
pub fn owner_may_open_copy(assignment: &Assignment, mark: Option<InstallMark>) -> bool {
    partition_log_was_created(assignment) || mark.is_none_or(InstallMark::is_captured)
}

/// Whether a copy that ends at `end` lacks the last records of its move, as on a restored snapshot,
/// while the old owner still has the rest. Serving it would let that owner delete the only whole
/// copy.
pub fn copy_lacks_final_records(
    assignment: &Assignment,
    mark: Option<InstallMark>,
    end: Offset,
) -> bool {
    mark.is_some_and(|mark| !mark.is_captured())
        && assignment.ended.iter().any(|ended| {
            ended.epoch.next() == assignment.epoch && end < first_offset_to_salvage(ended.end, end)
        })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{MoveId, PartitionIndex, RaftIndex, RecoveryId, TopicId};
    use crate::meta::{MoveTarget, QuorumRecovery, RaftLogPosition, Topic, TopicSettings};
    use alloc::sync::Arc;
    use alloc::vec;
    use alloc::vec::Vec;

    fn node(name: &str) -> NodeId {
        NodeId(name.into())
    }

    fn state(owner: &str, epoch: u64, ended: Vec<UnreclaimedEpoch>) -> MetaState {
        let mut state = MetaState {
            applied: RaftIndex(20),
            ..MetaState::default()
        };
        let topic = Topic {
            id: TopicId(3),
            name: crate::ids::TopicName("t".into()),
            parent: None,
            children: vec![],
            settings: TopicSettings::default(),
            queue: None,
            forgotten_ids: None,
            partitions: [Assignment {
                owner: node(owner),
                epoch: Epoch(epoch),
                target: None,
                opened: true,
                ended,
                changed: RaftIndex(3),
                born: Epoch(1),
            }]
            .into_iter()
            .collect(),
        };
        state.topics.insert(TopicId(3), Arc::new(topic));
        state
    }

    fn copy(topic: u64, epoch: u64) -> CopyId {
        let key = PartitionKey {
            topic: TopicId(topic),
            partition: PartitionIndex(0),
        };
        CopyId {
            key,
            epoch: Epoch(epoch),
        }
    }

    #[test]
    fn a_topic_that_only_a_lost_quorum_knew_was_not_deleted() {
        let me = node("a");
        let mut state = state("a", 1, Vec::new());
        assert_eq!(
            classify_partition_copy(&me, &state, copy(15, 1), None),
            PartitionCopyStatus::TopicGone
        );

        state.recoveries.push(QuorumRecovery {
            id: RecoveryId(1),
            kept: RaftLogPosition {
                index: RaftIndex(12),
                ..RaftLogPosition::default()
            },
        });
        assert_eq!(
            classify_partition_copy(&me, &state, copy(11, 1), None),
            PartitionCopyStatus::TopicGone
        );
        assert_eq!(
            classify_partition_copy(&me, &state, copy(15, 1), None),
            PartitionCopyStatus::Stray
        );
        let key = copy(15, 1).key;
        assert_eq!(
            decide_staging_cleanup(&me, &state, key),
            StagingCleanup::Keep
        );

        let new = state.topic_id_for_raft_index(RaftIndex(15));
        let next = state.topic_id_for_raft_index(RaftIndex(25));
        assert_eq!(
            classify_partition_copy(&me, &state, copy(new.0, 1), None),
            PartitionCopyStatus::TopicGone
        );
        assert_eq!(
            classify_partition_copy(&me, &state, copy(next.0, 1), None),
            PartitionCopyStatus::Unknown
        );
    }

    #[test]
    fn a_marked_copy_is_never_stray_and_an_ended_one_is_found_by_its_epoch() {
        let a = node("a");
        let mark = Some(InstallMark {
            move_id: MoveId(9),
            handoff_id: None,
        });
        let end = EpochEndCause::Completed {
            captured_end: Offset(7),
        };
        let ended = UnreclaimedEpoch {
            epoch: Epoch(1),
            owner: a.clone(),
            end,
        };
        let moved = state("b", 2, vec![ended.clone()]);

        assert_eq!(
            classify_partition_copy(&a, &moved, copy(3, 1), None),
            PartitionCopyStatus::Ended(ended)
        );
        assert_eq!(
            classify_partition_copy(&a, &moved, copy(3, 2), None),
            PartitionCopyStatus::Stray
        );
        assert_eq!(
            classify_partition_copy(&a, &moved, copy(3, 2), mark),
            PartitionCopyStatus::Unknown
        );
        assert_eq!(
            classify_partition_copy(&a, &moved, copy(3, 3), None),
            PartitionCopyStatus::Unknown
        );
        assert_eq!(
            classify_partition_copy(&node("b"), &moved, copy(3, 2), mark),
            PartitionCopyStatus::Ours
        );
    }

    #[test]
    fn a_topic_above_what_is_applied_is_not_gone() {
        let state = state("a", 1, vec![]);
        assert_eq!(
            classify_partition_copy(&node("a"), &state, copy(19, 1), None),
            PartitionCopyStatus::TopicGone
        );
        assert_eq!(
            classify_partition_copy(&node("a"), &state, copy(21, 1), None),
            PartitionCopyStatus::Unknown
        );
    }

    fn moving(owner: &str, target: Option<&str>, opened: bool) -> MetaState {
        let mut state = state(owner, 2, vec![]);
        let topic = state.topics.get_mut(&TopicId(3)).expect("made above");
        let assignment = &mut Arc::make_mut(topic).partitions[0];
        assignment.opened = opened;
        assignment.target = target.map(|name| MoveTarget {
            node: node(name),
            move_id: MoveId(7),
            handoff: None,
            manual: false,
        });
        state
    }

    #[test]
    fn an_ended_copy_is_saved_confirmed_and_served_elsewhere_before_it_goes() {
        let end = EpochEndCause::Promoted {
            told_hwm: Offset(7),
        };
        let ended_by = |end| {
            PartitionCopyStatus::Ended(UnreclaimedEpoch {
                epoch: Epoch(1),
                owner: node("a"),
                end,
            })
        };
        let ended = ended_by(end);

        let mut done = ReclaimProgress::default();
        assert_eq!(
            next_reclaim_step(&ended, done),
            ReclaimStep::Salvage { end }
        );
        done.salvaged = Some(end);
        assert_eq!(next_reclaim_step(&ended, done), ReclaimStep::Confirm);
        done.confirmed = true;
        assert_eq!(next_reclaim_step(&ended, done), ReclaimStep::AskOwner);
        done.served = true;
        let delete = ReclaimStep::Delete { report: true };
        assert_eq!(next_reclaim_step(&ended, done), delete);

        let damaged = ReclaimProgress {
            damaged: true,
            ..done
        };
        assert_eq!(next_reclaim_step(&ended, damaged), ReclaimStep::SetAside);

        // What has changed meanwhile counts, whatever was done.
        let end = EpochEndCause::Forgotten;
        let salvage = ReclaimStep::Salvage { end };
        assert_eq!(next_reclaim_step(&ended_by(end), done), salvage);
        for now in [
            PartitionCopyStatus::Ours,
            PartitionCopyStatus::Unknown,
            PartitionCopyStatus::Stray,
        ] {
            assert_eq!(next_reclaim_step(&now, done), ReclaimStep::Stay);
        }

        // Of a topic that is gone nothing is saved, but it is confirmed all the same.
        let gone = PartitionCopyStatus::TopicGone;
        assert_eq!(
            next_reclaim_step(&gone, ReclaimProgress::default()),
            ReclaimStep::Confirm
        );
        let delete = ReclaimStep::Delete { report: false };
        assert_eq!(next_reclaim_step(&gone, done), delete);
    }

    #[test]
    fn staging_goes_only_when_nobody_can_need_it() {
        let me = node("b");
        let key = |topic| PartitionKey {
            topic: TopicId(topic),
            partition: PartitionIndex(0),
        };
        let of = |state: &MetaState| decide_staging_cleanup(&me, state, key(3));

        assert_eq!(of(&moving("a", Some("b"), true)), StagingCleanup::Keep);
        assert_eq!(of(&moving("b", None, true)), StagingCleanup::Delete);
        let ask = StagingCleanup::AskOwner {
            owner: node("a"),
            epoch: Epoch(2),
        };
        assert_eq!(of(&moving("a", None, true)), ask);
        assert_eq!(of(&moving("a", Some("c"), true)), ask);

        let known = moving("a", None, true);
        assert_eq!(
            decide_staging_cleanup(&me, &known, key(4)),
            StagingCleanup::Delete
        );
        assert_eq!(
            decide_staging_cleanup(&me, &known, key(21)),
            StagingCleanup::Keep,
            "a topic that is not applied here yet"
        );
    }
}
