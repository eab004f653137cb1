//! Decides who votes in Raft: which learner is promoted, which dead voter gives up its vote, and
//! when it gets that vote back.
//!
//! Operators spread their voters over sites, of which Narad knows nothing. So a vote is only lent,
//! and the spread is the same again once every node is back.
//!
//! Invariants: one change at a time, and none needs a voter that does not answer; a voter is
//! replaced in one change, so that the number of voters stays; it stays in the group as a learner;
//! a loan is recorded before it is made.

mod steadiness;

pub use steadiness::LearnerSteadiness;

use crate::ids::NodeId;
use crate::quorum::majority_of;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

/// For each voter that has lost its vote, who may have it: its holder, and the learner that is
/// about to get it. Raft's membership says which of them does.
pub type LentVotes = BTreeMap<NodeId, BTreeSet<NodeId>>;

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
    /// `lender` gets its vote back from `holder`, which becomes a learner.
    Return {
        /// The voter that has stood in.
        holder: NodeId,
        /// The former voter.
        lender: NodeId,
    },
    /// The metadata gets these lent votes. The voters stay.
    Record(LentVotes),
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
    /// The ready learners that have been so for long; see [`LearnerSteadiness`].
    pub steady_learners: Vec<NodeId>,
    /// The lent votes of the metadata.
    pub lent: LentVotes,
    /// The lenders that have left the cluster.
    pub departed: Vec<NodeId>,
}

impl VoterGroup {
    /// The change that is due, if any.
    pub fn next_change(&self) -> Option<VoterChange> {
        let mut lent = self.current_loans();

        // A replacement comes before a promotion, since it does not raise the quorum.
        let change = self
            .replacement(&mut lent)
            .or_else(|| self.promotion(&mut lent))
            .or_else(|| self.vote_to_return(&lent));

        match self.lent == lent {
            true => change,
            false => Some(VoterChange::Record(lent)),
        }
    }

    /// The change of Raft's membership that is due once its loan is recorded. This is for models
    /// that keep no loans.
    pub fn next_change_after_record(&self) -> Option<VoterChange> {
        match self.next_change()? {
            VoterChange::Record(lent) => Self {
                lent,
                ..self.clone()
            }
            .next_change(),
            change => Some(change),
        }
    }

    /// What to record before `voter` leaves the group for a while, as after a restore. `None` if
    /// there is nothing to record.
    pub fn loans_without(&self, voter: &NodeId) -> Option<LentVotes> {
        self.voters.get(voter)?;

        let mut lent = self.current_loans();
        lent.entry(lender_of(&lent, voter).clone()).or_default();
        Some(lent)
    }

    /// The recorded loans, without those that have ended or were never made.
    fn current_loans(&self) -> LentVotes {
        let mut lent = self.lent.clone();
        lent.retain(|lender, _| !self.departed.contains(lender));
        for holders in lent.values_mut() {
            holders.retain(|holder| self.voters.contains_key(holder));
        }

        // A lender that votes again has its own vote. If it came to stand in for another lender,
        // its own stand-in now does that.
        for voter in self.voters.keys() {
            let Some(stand_ins) = lent.remove(voter) else {
                continue;
            };
            if let Some(holders) = lent.values_mut().find(|holders| holders.contains(voter)) {
                *holders = stand_ins;
            }
        }
        lent
    }

    /// Chooses the ready learner that gets the vote of `lender`, and notes that in `lent`.
    fn lend(&self, lent: &mut LentVotes, lender: NodeId) -> Option<NodeId> {
        let learners = self.ready_learners.iter();
        let learner = learners.min_by_key(|id| **id != lender)?;

        if *learner != lender {
            lent.entry(lender).or_default().insert(learner.clone());
        }
        Some(learner.clone())
    }

    fn replacement(&self, lent: &mut LentVotes) -> Option<VoterChange> {
        let mut voters = self.voters.iter();
        let (dead, _) = voters.find(|(_, health)| **health == VoterHealth::LongDead)?;
        if self.answering() < majority_of(self.voters.len()) {
            return None;
        }

        let lender = lender_of(lent, dead).clone();
        let learner = self.lend(lent, lender)?;
        Some(VoterChange::Replace {
            dead: dead.clone(),
            learner,
        })
    }

    fn promotion(&self, lent: &mut LentVotes) -> Option<VoterChange> {
        // A change that has begun cannot be taken back, so it must not depend on the learner. Only
        // a single voter has no other way to grow.
        let is_alone = self.voters.len() == 1;
        let can_lose_learner = self.answering() >= majority_of(self.voters.len() + 1);
        if self.voters.len() >= self.max_voters || !(is_alone || can_lose_learner) {
            return None;
        }

        let vacancy = lent.iter().find(|(_, holders)| holders.is_empty());
        let learner = match vacancy.map(|(lender, _)| lender.clone()) {
            Some(lender) => self.lend(lent, lender)?,
            None => self.ready_learners.first()?.clone(),
        };
        Some(VoterChange::Promote(learner))
    }

    fn vote_to_return(&self, lent: &LentVotes) -> Option<VoterChange> {
        self.steady_learners.iter().find_map(|lender| {
            let holder = lent.get(lender)?.first()?;

            // Like a promotion, this must not depend on the learner.
            let is_safe = self.answering_without(holder) >= majority_of(self.voters.len());
            is_safe.then(|| VoterChange::Return {
                holder: holder.clone(),
                lender: lender.clone(),
            })
        })
    }

    /// Whether the voters that answer are still a quorum once `leaving` has no vote.
    pub fn keeps_quorum_without(&self, leaving: &NodeId) -> bool {
        !self.voters.contains_key(leaving)
            || self.answering_without(leaving) >= majority_of(self.voters.len() - 1)
    }

    fn answering_without(&self, voter: &NodeId) -> usize {
        self.answering() - usize::from(self.voters.get(voter) == Some(&VoterHealth::Answering))
    }

    fn answering(&self) -> usize {
        let healths = self.voters.values();
        healths
            .filter(|health| **health == VoterHealth::Answering)
            .count()
    }
}

/// Whose vote `voter` has: a lender's, or its own.
fn lender_of<'a>(lent: &'a LentVotes, voter: &'a NodeId) -> &'a NodeId {
    let loan = lent.iter().find(|(_, holders)| holders.contains(voter));
    loan.map_or(voter, |(lender, _)| lender)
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
            steady_learners: Vec::new(),
            lent: LentVotes::new(),
            departed: Vec::new(),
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
        assert_eq!(three.next_change_after_record(), Some(replaced));

        three.ready_learners.clear();
        assert_eq!(three.next_change(), None);
        assert_eq!(group(&[Answering, LongDead, Silent]).next_change(), None);
    }

    #[test]
    fn a_loan_ends_when_its_lender_leaves_the_cluster() {
        let mut five = group(&[Answering; 5]);
        five.lent = [(node(8), [node(4)].into())].into();
        assert_eq!(five.next_change(), None);

        five.departed.push(node(8));
        assert_eq!(
            five.next_change(),
            Some(VoterChange::Record(LentVotes::new()))
        );
    }

    #[test]
    fn a_voter_that_the_quorum_needs_stays() {
        let five = group(&[Answering, Answering, Answering, Silent, Silent]);
        assert!(!five.keeps_quorum_without(&node(0)));
        assert!(five.keeps_quorum_without(&node(3)));
        assert!(five.keeps_quorum_without(&node(9)));
    }
}
