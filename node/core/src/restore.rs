//! A node that starts on a copy of its directory.
//!
//! The copy has forgotten votes and entries that the original confirmed, and sequences that it used.
//!
//! What this file keeps true: such a node hears Raft only after the others have taken it out, and votes only after it
//! has caught up with everything that was committed before.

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
