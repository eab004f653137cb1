//! A node that starts on a copy of its directory.
//!
//! The copy has forgotten votes and entries that the original confirmed, and sequences that it used.
//!
//! What this file keeps true: such a node hears Raft only after the others have taken it out, and votes only after it
//! has caught up with everything that was committed before.

use crate::ids::{CopyId, NodeId};
use crate::meta::{Assignment, MetaState};
use crate::reclaim::{Standing, standing};

/// Whether a partition on the restored disk has moved away since, and was reclaimed on the original.
#[must_use]
pub fn moved_away(me: &NodeId, state: &MetaState, copy: CopyId) -> bool {
    standing(me, state, copy, None) == Standing::Stray
        && state
            .assignment(copy.key)
            .is_some_and(|now| copy.epoch < now.epoch)
}

/// Whether a partition that the restored disk lacks begins empty: no other node can still have its records.
#[must_use]
pub fn begins_anew(assignment: &Assignment) -> bool {
    assignment.ended.is_empty() && assignment.target.is_none()
}

/// How far a node takes part in Raft.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Part {
    /// A copy that the others still count on: it answers nothing.
    Silent,
    /// Taken out, and in again with an empty log: it takes entries.
    Learning,
    /// As any node.
    Whole,
}

impl Part {
    /// At a start. A sole voter has promised nothing to another one.
    #[must_use]
    pub const fn at_start(restored: bool, sole_voter: bool) -> Self {
        if restored && !sole_voter {
            Self::Silent
        } else {
            Self::Whole
        }
    }

    /// Whether it takes entries and snapshots.
    #[must_use]
    pub const fn follows(self) -> bool {
        !matches!(self, Self::Silent)
    }

    /// Whether it votes and stands for election. A candidate that lags may still count it as the voter that it was.
    #[must_use]
    pub const fn votes(self) -> bool {
        matches!(self, Self::Whole)
    }
}
