//! Who votes while nodes die, return and leave, explored to the end.
//!
//! A leader can be lost between the halves of a change, and a learner can die just after it was
//! chosen. Any majority of living voters is taken to have a leader.
//!
//! Invariants: the changes are decided by the code that a node runs.

pub mod loans;

use crate::search::explore;
use narad_core::ids::NodeId;
use narad_core::quorum::majority_of;
use narad_core::voters::{VoterChange, VoterGroup, VoterHealth};
use std::collections::BTreeSet;

/// One rule that does not hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutation {
    /// A voter never counts as long dead.
    DeadVoterKeepsItsVote,
    /// Every silent voter counts as long dead.
    RestartCostsTheVote,
    /// A learner is promoted, and the dead voter demoted by a second change.
    ReplacedInTwoChanges,
    /// The end of a change expels the former voter.
    ReplacedVoterIsExpelled,
    /// A silent voter counts as answering until it is long dead.
    SilenceIsNotSeen,
    /// A drained voter leaves whoever else answers.
    LeavesWithoutCounting,
}

const NODES: usize = 6;
const MAX_VOTERS: usize = 5;
const MIN_VOTERS: usize = 3;
/// With fewer nodes that answer, five voters have no quorum, and nothing is decided.
const ANSWERING_MIN: usize = 3;
/// The one node that is drained at some time.
const DRAINED: usize = 0;

type Nodes = BTreeSet<usize>;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct State {
    health: [VoterHealth; NODES],
    voters: Nodes,
    /// The voters after the change that is under way.
    next_voters: Option<Nodes>,
    /// Voters and learners.
    group: Nodes,
    /// The drained node holds nothing, and may leave.
    is_drained: bool,
    /// What the last step of the leader has broken.
    harm: Option<&'static str>,
}

fn id(node: usize) -> NodeId {
    NodeId(node.to_string())
}

fn index(id: &NodeId) -> usize {
    id.0.parse().expect("an id of the model")
}

impl State {
    fn next(&self, off: Option<Mutation>) -> Vec<Self> {
        let mut all = vec![Self {
            is_drained: true,
            ..self.clone()
        }];

        let answering = self
            .health
            .iter()
            .filter(|health| **health == VoterHealth::Answering);
        let may_fail = answering.count() > ANSWERING_MIN;
        for node in 0..NODES {
            let healths: &[VoterHealth] = match self.health[node] {
                VoterHealth::Answering if !may_fail => &[],
                VoterHealth::Answering => &[VoterHealth::Silent],
                VoterHealth::Silent => &[VoterHealth::Answering, VoterHealth::LongDead],
                VoterHealth::LongDead => &[VoterHealth::Answering],
            };
            for health in healths {
                let mut next = self.clone();
                next.health[node] = *health;
                all.push(next);
            }
        }

        all.extend(self.lead(off));
        all
    }

    /// The leader's next step, if there is a leader and it has one to make.
    fn lead(&self, off: Option<Mutation>) -> Option<Self> {
        if !self.has_quorum(None) {
            return None;
        }

        let mut next = self.clone();
        if let Some(voters) = next.next_voters.take() {
            if off == Some(Mutation::ReplacedVoterIsExpelled) {
                next.group
                    .retain(|node| voters.contains(node) || !self.voters.contains(node));
            }
            next.voters = voters;
            return Some(next);
        }

        let seen = self.as_the_leader_sees_it(off);
        match seen.next_change_after_record() {
            Some(change) => next.begin(&change, off),
            None => next.let_the_drained_node_leave(&seen, off)?,
        }
        Some(next)
    }

    fn as_the_leader_sees_it(&self, off: Option<Mutation>) -> VoterGroup {
        let seen = |node: usize| match (self.health[node], off) {
            (VoterHealth::LongDead, Some(Mutation::DeadVoterKeepsItsVote)) => VoterHealth::Silent,
            (VoterHealth::Silent, Some(Mutation::RestartCostsTheVote)) => VoterHealth::LongDead,
            (VoterHealth::Silent, Some(Mutation::SilenceIsNotSeen)) => VoterHealth::Answering,
            (health, _) => health,
        };
        VoterGroup {
            voters: self
                .voters
                .iter()
                .map(|node| (id(*node), seen(*node)))
                .collect(),
            ready_learners: self.ready_learners().map(id).collect(),
            max_voters: MAX_VOTERS,
            steady_learners: Vec::new(),
            lent: Default::default(),
            departed: Vec::new(),
        }
    }

    fn ready_learners(&self) -> impl Iterator<Item = usize> {
        let learners = self.group.difference(&self.voters).copied();
        learners
            .filter(|node| self.health[*node] == VoterHealth::Answering)
            .filter(|node| !(self.is_drained && *node == DRAINED))
    }

    fn begin(&mut self, change: &VoterChange, off: Option<Mutation>) {
        let mut voters = self.voters.clone();
        let (VoterChange::Promote(learner) | VoterChange::Replace { learner, .. }) = change else {
            unreachable!("only the model of loans lends votes");
        };
        voters.insert(index(learner));

        if let VoterChange::Replace { dead, .. } = change {
            if self.health[index(dead)] != VoterHealth::LongDead {
                self.harm = Some("a voter loses its vote for a short absence");
            }
            if off != Some(Mutation::ReplacedInTwoChanges) {
                voters.remove(&index(dead));
            }
        }

        self.next_voters = Some(voters);
        if !self.has_quorum(Some(index(learner))) {
            self.harm = Some("a change costs the quorum if its learner dies");
        }
    }

    fn let_the_drained_node_leave(
        &mut self,
        seen: &VoterGroup,
        off: Option<Mutation>,
    ) -> Option<()> {
        let may_leave = self.is_drained
            && self.health[DRAINED] == VoterHealth::Answering
            && self.voters.contains(&DRAINED)
            && self.voters.len() > MIN_VOTERS
            && (seen.keeps_quorum_without(&id(DRAINED))
                || off == Some(Mutation::LeavesWithoutCounting));
        may_leave.then_some(())?;

        self.next_voters = Some(&self.voters - &Nodes::from([DRAINED]));
        if !self.has_quorum(None) {
            self.harm = Some("a voter's leaving costs the quorum");
        }
        Some(())
    }

    fn has_quorum(&self, without: Option<usize>) -> bool {
        let answers = |node: &&usize| {
            self.health[**node] == VoterHealth::Answering && Some(**node) != without
        };
        let mut sets = self.next_voters.iter().chain([&self.voters]);
        sets.all(|voters| voters.iter().filter(answers).count() >= majority_of(voters.len()))
    }

    fn broken(&self, off: Option<Mutation>) -> Option<&'static str> {
        if self.voters.len() > MAX_VOTERS {
            return Some("a change leaves too many voters");
        }
        if (0..NODES).any(|node| node != DRAINED && !self.group.contains(&node)) {
            return Some("a member has dropped out of the group");
        }

        let is_at_rest = self.has_quorum(None) && self.lead(off).is_none();
        let mut voters = self.voters.iter();
        let has_dead_voter = voters.any(|node| self.health[*node] == VoterHealth::LongDead);
        if is_at_rest && has_dead_voter && self.ready_learners().next().is_some() {
            return Some("a dead voter keeps its vote beside a living learner");
        }
        self.harm
    }
}

/// Explores the model from three voters and three learners; the number of its states.
///
/// # Errors
/// What is broken, and the path to it.
pub fn check(off: Option<Mutation>) -> Result<usize, String> {
    let first = State {
        health: [VoterHealth::Answering; NODES],
        voters: (0..MIN_VOTERS).collect(),
        next_voters: None,
        group: (0..NODES).collect(),
        is_drained: false,
        harm: None,
    };
    explore(first, |state| state.next(off), |state| state.broken(off))
}
