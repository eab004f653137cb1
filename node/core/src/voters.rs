//! Decides who votes in Raft: which learner is promoted, and which dead voter gives up its vote.
//!
//! Invariants: one change at a time, and none needs a voter that does not answer; a dead voter is
//! replaced in one change, so that the number of voters stays; it stays in the group as a learner.

use crate::ids::NodeId;
use crate::quorum::majority_of;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;

/// What the leader sees of a voter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum VoterHealth {
    /// It has just answered this leader, or is the leader.
    Answering,
    /// It does not answer, but may only be restarting, or have a disk that hangs.
    Silent,
    /// It has been dead for so long that a move from it would be promoted.
    LongDead,
}

/// One change of Raft's voters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VoterChange {
    /// The learner becomes one more voter.
    Promote(NodeId),
    /// The learner gets the vote of `dead`, which becomes a learner.
    Replace {
        /// The voter that stays dead.
        dead: NodeId,
        /// Its successor.
        learner: NodeId,
    },
}

/// Raft's group as its leader sees it, while no change is under way.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VoterGroup {
    /// Every voter.
    pub voters: BTreeMap<NodeId, VoterHealth>,
    /// The learners that answer, have caught up, and mean to stay.
    pub ready_learners: Vec<NodeId>,
    /// The most voters that there should be.
    pub max_voters: usize,
}

impl VoterGroup {
    /// The change that is due, if any.
    pub fn next_change(&self) -> Option<VoterChange> {
        let learner = self.ready_learners.first()?.clone();

        // A replacement comes first: unlike a promotion, it does not raise the quorum.
        let mut voters = self.voters.iter();
        if let Some((dead, _)) = voters.find(|(_, health)| **health == VoterHealth::LongDead) {
            let dead = dead.clone();
            let has_quorum = self.answering() >= majority_of(self.voters.len());
            return has_quorum.then_some(VoterChange::Replace { dead, learner });
        }

        // A change that has begun cannot be taken back, so it must not depend on the learner. Only
        // a single voter has no other way to grow.
        let is_alone = self.voters.len() == 1;
        let can_lose_learner = self.answering() >= majority_of(self.voters.len() + 1);
        let is_wanted = self.voters.len() < self.max_voters;
        (is_wanted && (is_alone || can_lose_learner)).then_some(VoterChange::Promote(learner))
    }

    /// Whether the voters that answer are still a quorum once `leaving` has no vote.
    pub fn keeps_quorum_without(&self, leaving: &NodeId) -> bool {
        let Some(health) = self.voters.get(leaving) else {
            return true;
        };
        let answering = self.answering() - usize::from(*health == VoterHealth::Answering);
        answering >= majority_of(self.voters.len() - 1)
    }

    fn answering(&self) -> usize {
        let healths = self.voters.values();
        healths
            .filter(|health| **health == VoterHealth::Answering)
            .count()
    }
}

#[cfg(test)]
mod tests {
    use super::VoterHealth::{Answering, LongDead, Silent};
    use super::*;
    use alloc::format;

    fn node(n: usize) -> NodeId {
        NodeId(format!("n{n}"))
    }

    /// Voters from n0 on, and the learner n9.
    fn group(voters: &[VoterHealth]) -> VoterGroup {
        VoterGroup {
            voters: (0..).map(node).zip(voters.iter().copied()).collect(),
            ready_learners: [node(9)].into(),
            max_voters: 5,
        }
    }

    #[test]
    fn a_group_grows_to_its_limit_but_not_on_the_word_of_the_learner() {
        let promoted = Some(VoterChange::Promote(node(9)));
        for size in 1..5 {
            assert_eq!(group(&[Answering; 5][..size]).next_change(), promoted);
        }
        assert_eq!(group(&[Answering; 5]).next_change(), None);
        assert_eq!(group(&[Answering, Answering, Silent]).next_change(), None);
        assert_eq!(
            group(&[Answering, Answering, Answering, Silent]).next_change(),
            promoted
        );
    }

    #[test]
    fn a_long_dead_voter_is_replaced_before_the_group_grows() {
        let mut three = group(&[Answering, LongDead, Answering]);
        let replaced = VoterChange::Replace {
            dead: node(1),
            learner: node(9),
        };
        assert_eq!(three.next_change(), Some(replaced));

        three.ready_learners.clear();
        assert_eq!(three.next_change(), None);
        assert_eq!(group(&[Answering, LongDead, Silent]).next_change(), None);
    }

    #[test]
    fn a_voter_that_the_quorum_needs_stays() {
        let five = group(&[Answering, Answering, Answering, Silent, Silent]);
        assert!(!five.keeps_quorum_without(&node(0)));
        assert!(five.keeps_quorum_without(&node(3)));
        assert!(five.keeps_quorum_without(&node(9)));
    }
}
