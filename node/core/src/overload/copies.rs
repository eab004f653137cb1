//! The part of a saturated disk that the copies of moves get.
//!
//! A disk that serves its requests in turn gives each user a share of its speed that equals that
//! user's share of its queue. Dividing the window therefore divides the disk.

use crate::ids::NodeId;
use crate::meta::{MetaState, MoveTarget};

/// What a node's moves ask of its disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CopyDemand {
    /// They copy, and get half of the window.
    Normal,
    /// One has fallen behind or is in its handoff, so they get three quarters. The producers that
    /// give way can wait without harm, unlike those of a frozen partition.
    Urgent,
}

impl CopyDemand {
    /// The demand of the moves into and out of `node`, if it has any. `is_in_a_hurry` is what only
    /// the node knows, such as that a move has precedence.
    pub fn of(state: &MetaState, node: &NodeId, is_in_a_hurry: bool) -> Option<Self> {
        let own_moves = state
            .living_moves()
            .filter(|(source, target)| *source == node || target.node == *node);

        let demand_of = |target: &MoveTarget| match is_in_a_hurry || target.handoff.is_some() {
            true => Self::Urgent,
            false => Self::Normal,
        };
        own_moves.map(|(_, target)| demand_of(target)).max()
    }

    pub(super) const fn part_of(self, window_bytes: u64) -> u64 {
        match self {
            Self::Normal => window_bytes / 2,
            Self::Urgent => window_bytes / 4 * 3,
        }
    }
}
