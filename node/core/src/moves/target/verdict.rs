//! Decides whether a move's ownership change took effect, from metadata confirmed by a Raft read
//! barrier.
//!
//! Invariants: an ownership change counts as refused only if its guard can never hold again;
//! otherwise it is applied or still open.

use crate::ids::{CopyId, DeathGeneration, NodeId};
use crate::manifest::InstallMark;
use crate::meta::{Assignment, MemberStatus};

/// The owner's liveness in metadata confirmed by a Raft read barrier.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OwnerLiveness {
    /// Whether the owner is alive or dead.
    pub status: MemberStatus,
    /// How many times the owner has been marked dead, which identifies its current outage.
    pub deaths: DeathGeneration,
}

/// The metadata that concerns one move, confirmed by a Raft read barrier through the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfirmedAssignment {
    /// The partition's assignment; `None` if its topic is gone.
    pub assignment: Option<Assignment>,
    /// The liveness of that assignment's owner, if it is a member.
    pub owner: Option<OwnerLiveness>,
}

/// The outcome of a proposed change of owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OwnershipChangeOutcome {
    /// This node owns the installed copy.
    Flipped,
    /// This node owned the copy, and the partition has since moved on, so the copy belongs to a
    /// past epoch.
    FlippedAndEnded,
    /// The ownership change may still be applied: keep the copy, and propose or ask again.
    Open,
    /// The ownership change can never be applied: roll the copy back.
    Refused,
    /// The topic is gone.
    TopicGone,
}

/// Judges the ownership change that would make `me` the owner of `copy`, installed under `mark`.
pub fn ownership_change_outcome(
    confirmed: &ConfirmedAssignment,
    me: &NodeId,
    copy: CopyId,
    mark: InstallMark,
) -> OwnershipChangeOutcome {
    let Some(assignment) = &confirmed.assignment else {
        return OwnershipChangeOutcome::TopicGone;
    };

    if assignment.epoch == copy.epoch && assignment.owner == *me {
        return if crate::reclaim::owner_may_open_copy(assignment, Some(mark)) {
            OwnershipChangeOutcome::Flipped
        } else {
            OwnershipChangeOutcome::Refused
        };
    }
    if assignment
        .ended
        .iter()
        .any(|ended| ended.epoch == copy.epoch && ended.owner == *me)
    {
        return OwnershipChangeOutcome::FlippedAndEnded;
    }

    // The flip can still apply only from the epoch before the copy's, and while its move runs.
    if assignment.epoch.next() != copy.epoch {
        return OwnershipChangeOutcome::Refused;
    }
    let Some(target) = assignment
        .target
        .as_ref()
        .filter(|target| target.move_id == mark.move_id && target.node == *me)
    else {
        return OwnershipChangeOutcome::Refused;
    };

    // An ordinary flip is valid only for the handoff under which the copy was installed.
    if mark.handoff_id.is_some() {
        return if target.handoff == mark.handoff_id {
            OwnershipChangeOutcome::Open
        } else {
            OwnershipChangeOutcome::Refused
        };
    }

    // A forced promotion is valid only for the owner's current death, so it can never apply once
    // the owner is alive (rule R6).
    match confirmed.owner {
        Some(liveness) if liveness.status == MemberStatus::Dead => OwnershipChangeOutcome::Open,
        Some(_) | None => OwnershipChangeOutcome::Refused,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{
        Epoch, HandoffId, MoveId, Offset, PartitionIndex, PartitionKey, RaftIndex, TopicId,
    };
    use crate::meta::{EpochEndCause, MoveTarget, UnreclaimedEpoch};
    use alloc::vec;

    fn node(name: &str) -> NodeId {
        NodeId(name.into())
    }

    fn copy() -> CopyId {
        CopyId {
            key: PartitionKey {
                topic: TopicId(1),
                partition: PartitionIndex(0),
            },
            epoch: Epoch(5),
        }
    }

    fn view(move_id: u64, handoff: Option<u64>) -> Assignment {
        Assignment {
            owner: node("a"),
            epoch: Epoch(4),
            target: Some(MoveTarget {
                node: node("b"),
                move_id: MoveId(move_id),
                handoff: handoff.map(HandoffId),
                manual: false,
            }),
            opened: true,
            ended: vec![],
            changed: RaftIndex(0),
            born: Epoch(1),
        }
    }

    fn judge(
        view: Option<Assignment>,
        status: MemberStatus,
        handoff: Option<u64>,
    ) -> OwnershipChangeOutcome {
        let confirmed = ConfirmedAssignment {
            assignment: view,
            owner: Some(OwnerLiveness {
                status,
                deaths: DeathGeneration(1),
            }),
        };
        let mark = InstallMark {
            move_id: MoveId(10),
            handoff_id: handoff.map(HandoffId),
        };
        ownership_change_outcome(&confirmed, &node("b"), copy(), mark)
    }

    #[test]
    fn a_handoff_that_is_still_recorded_is_not_known_yet() {
        let alive = MemberStatus::Alive;
        let ask = |view| judge(Some(view), alive, Some(12));
        assert_eq!(ask(view(10, Some(12))), OwnershipChangeOutcome::Open);
        assert_eq!(ask(view(10, None)), OwnershipChangeOutcome::Refused);
        assert_eq!(ask(view(10, Some(14))), OwnershipChangeOutcome::Refused);
        assert_eq!(ask(view(11, Some(12))), OwnershipChangeOutcome::Refused);
        assert_eq!(
            judge(None, alive, Some(12)),
            OwnershipChangeOutcome::TopicGone
        );
    }

    #[test]
    fn a_flip_is_recognised_even_after_the_partition_has_gone_on() {
        let mut flipped = view(10, None);
        flipped.owner = node("b");
        flipped.epoch = Epoch(5);
        flipped.target = None;
        let alive = MemberStatus::Alive;
        assert_eq!(
            judge(Some(flipped.clone()), alive, Some(12)),
            OwnershipChangeOutcome::Flipped
        );

        flipped.owner = node("c");
        assert_eq!(
            judge(Some(flipped.clone()), alive, Some(12)),
            OwnershipChangeOutcome::Refused
        );

        flipped.epoch = Epoch(6);
        flipped.ended.push(UnreclaimedEpoch {
            epoch: Epoch(5),
            owner: node("b"),
            end: EpochEndCause::Completed {
                captured_end: Offset(9),
            },
        });
        assert_eq!(
            judge(Some(flipped), alive, Some(12)),
            OwnershipChangeOutcome::FlippedAndEnded
        );
    }

    #[test]
    fn a_promotion_is_over_when_the_owner_lives() {
        assert_eq!(
            judge(Some(view(10, None)), MemberStatus::Dead, None),
            OwnershipChangeOutcome::Open
        );
        assert_eq!(
            judge(Some(view(10, None)), MemberStatus::Alive, None),
            OwnershipChangeOutcome::Refused
        );
    }
}
