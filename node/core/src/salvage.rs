//! Decides which records are handed back to the cluster after a node was forgotten or restored:
//! from its own disk, and from what moves had copied off that disk.
//!
//! To *forget* a node is to give up its disk. Its partitions begin again, empty, on other nodes,
//! which is their *rebirth*. The old records may still exist in two places: on that disk, if it
//! turns up again, and in a *staging*, the partial copy that a move had made on its target.
//!
//! A *salvage* reads such records and produces them again. It starts at the copy's *salvage point*,
//! below which the next owner has every record. A *rescue* comes first for a staging, and turns it
//! into a log that a salvage can read.
//!
//! Invariants: a record is left out only if it is finished, another owner has it, or someone has
//! deleted its topic; in doubt, it is handed over twice.

use crate::ids::{CopyId, Epoch, MoveId, NodeId, Offset, PartitionKey, RaftIndex, TopicId};
use crate::manifest::SegmentId;
use crate::meta::{EpochEndCause, MetaState, QuorumRecovery, SalvagePoint};
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

/// What a cluster tells the salvage of a removed node's disk, beside its topics.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SalvageFacts {
    points: Vec<SalvagePoint>,
    applied: RaftIndex,
    recoveries: Vec<QuorumRecovery>,
    rebirths: Vec<(PartitionKey, Rebirth)>,
}

impl SalvageFacts {
    /// What `state`, which follows a barrier, says about the disk of `node`.
    pub fn for_node(state: &MetaState, node: &NodeId) -> Self {
        let points = state.salvage_points.iter();
        let rebirths = state
            .assignments()
            .filter_map(|(key, _)| Some((key, state.rebirth(key)?)));

        Self {
            points: points
                .filter(|point| point.node == *node)
                .cloned()
                .collect(),
            applied: state.applied,
            recoveries: state.recoveries.clone(),
            rebirths: rebirths.collect(),
        }
    }

    /// How a copy's epoch has ended. Without a salvage point, all its unfinished records count.
    pub fn end_of(&self, copy: CopyId) -> EpochEndCause {
        let point = self.points.iter().find(|point| point.copy == copy);
        point.map_or(EpochEndCause::Forgotten, |point| point.end)
    }

    /// Whether the cluster has ever had a topic. Only then can someone have deleted it.
    pub fn has_known_topic(&self, topic: TopicId) -> bool {
        // A quorum recovery can lose the entry that created a topic. The topic is then absent
        // although nobody has deleted it, and its records must not be dropped.
        let history = MetaState {
            applied: self.applied,
            recoveries: self.recoveries.clone(),
            ..MetaState::default()
        };
        history.has_applied_topic_creation(topic)
    }

    /// As [`MetaState::rebirth`].
    pub fn rebirth(&self, key: PartitionKey) -> Option<Rebirth> {
        let found = self.rebirths.iter().find(|(reborn, _)| *reborn == key);
        found.map(|(_, rebirth)| *rebirth)
    }
}

/// A partition has begun anew, because its owner was forgotten.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rebirth {
    /// The epoch that began empty.
    epoch: Epoch,
    /// The index at which any node was last forgotten.
    at_latest: RaftIndex,
    /// The move that runs now, whose source is therefore a member.
    current_move: Option<MoveId>,
}

impl Rebirth {
    /// Whether the source of this move may be the forgotten owner.
    pub fn may_have_ended(self, move_id: MoveId) -> bool {
        // A move's id is the Raft index at which it began, and no move begins from a node that is
        // already forgotten.
        move_id.0 < self.at_latest.0 && self.current_move != Some(move_id)
    }

    /// Whether the segments that a move has staged are of the log that was given up. They are then
    /// the last copy of their records.
    pub fn orphans(self, move_id: MoveId, staged: &[SegmentId]) -> bool {
        // The name of a compacted segment has no epoch.
        let may_be_older = |id: &SegmentId| id.is_compacted() || id.epoch < self.epoch;
        self.may_have_ended(move_id) && !staged.is_empty() && staged.iter().all(may_be_older)
    }
}

impl MoveId {
    /// Stands for no move in a call that only compares a staging with its partition's log.
    pub const NONE: Self = Self(0);
}

impl MetaState {
    /// The index of the latest start of any member but `me`. Each may have been a restore.
    pub fn latest_start_of_others(&self, me: &NodeId) -> RaftIndex {
        let others = self.members.values().filter(|member| member.id != *me);
        others
            .map(|member| member.registered)
            .max()
            .unwrap_or_default()
    }

    /// The owner with which `me` has to compare what an ended move has staged, if a restore may
    /// have happened since, and that owner can answer.
    pub fn owner_to_compare_with(
        &self,
        me: &NodeId,
        key: PartitionKey,
        move_id: MoveId,
    ) -> Option<&NodeId> {
        let assignment = self.assignment(key)?;
        let owner = self.members.get(&assignment.owner)?;

        // A running move compares its staging itself. The metadata does not tell a restore from a
        // restart, so any start after the move began raises the doubt.
        let has_ended = assignment
            .target
            .as_ref()
            .is_none_or(|target| target.move_id != move_id);
        let is_in_doubt = has_ended && move_id.0 < self.latest_start_of_others(me).0;

        if !is_in_doubt || !self.is_alive(&owner.id) || owner.id == *me {
            return None;
        }
        Some(&owner.id)
    }

    /// How the partition last began anew, if it ever has.
    pub fn rebirth(&self, key: PartitionKey) -> Option<Rebirth> {
        let assignment = self.assignment(key).filter(|now| now.born > Epoch(1))?;

        // The assignment does not say which forgotten node was its owner. Taking the latest can
        // only make more stagings count as orphaned, which at worst repeats records.
        let forgotten_at = self.forgotten.iter().filter_map(|id| self.removed.get(id));

        Some(Rebirth {
            epoch: assignment.born,
            at_latest: *forgotten_at.max()?,
            current_move: assignment.target.as_ref().map(|target| target.move_id),
        })
    }
}

impl EpochEndCause {
    /// Corrects a promotion for an owner that started again at the high-watermark `reopened_at`,
    /// and whose target has not compared their logs since. If its disk had gone back in time, the
    /// promoted copy has other records from there on.
    #[must_use]
    pub fn for_log_reopened_at(self, reopened_at: Option<Offset>) -> Self {
        match (self, reopened_at) {
            (Self::Promoted { told_hwm }, Some(reopened_at)) => Self::Promoted {
                told_hwm: told_hwm.min(reopened_at),
            },
            _ => self,
        }
    }
}
