//! Votes are lent and returned while any nodes die, flap, come back and are restored.
//!
//! A loan can be recorded and never made, as when its leader is lost.
//!
//! Invariants: the changes are decided by the code that a node runs.

use super::{Nodes, id, index};
use crate::search::explore;
use narad_core::quorum::majority_of;
use narad_core::voters::{LentVotes, VoterChange, VoterGroup, VoterHealth};

/// One rule that does not hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutation {
    /// Nobody records who has replaced whom.
    LoansAreNotKept,
    /// A restored voter leaves the group without a loan.
    RestoreLendsNothing,
    /// A node gets its vote back as soon as it answers.
    ReturnsAtOnce,
    /// A vote is returned whoever else answers.
    ReturnsWithoutCounting,
}

const NODES: usize = 5;
const VOTERS: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Health {
    Steady,
    /// It answers, but not for long yet.
    Back,
    Dead,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct State {
    health: [Health; NODES],
    voters: Nodes,
    lent: LentVotes,
    harm: Option<&'static str>,
}

impl State {
    fn next(&self, off: Option<Mutation>) -> Vec<Self> {
        let mut all = self.lead(off);

        for node in 0..NODES {
            let mut next = self.clone();
            next.health[node] = match self.health[node] {
                Health::Steady => Health::Dead,
                Health::Back => Health::Steady,
                Health::Dead => Health::Back,
            };
            all.push(next);
            all.extend(self.restore(node, off));
        }
        all
    }

    fn restore(&self, node: usize, off: Option<Mutation>) -> Option<Self> {
        let may_be_restored = self.health[node] == Health::Dead && self.has_quorum(None);
        let lent = self
            .seen(off, VoterHealth::Silent)
            .loans_without(&id(node))?;

        let mut next = self.clone();
        next.voters.remove(&node);
        if off != Some(Mutation::RestoreLendsNothing) {
            next.lent = lent;
        }
        may_be_restored.then_some(next)
    }

    /// The group, with the dead voters in this health.
    fn seen(&self, off: Option<Mutation>, dead: VoterHealth) -> VoterGroup {
        let health = |node: usize| match self.health[node] {
            Health::Dead => dead,
            Health::Steady | Health::Back => VoterHealth::Answering,
        };
        let learners = |worst: Health| {
            let fit = (0..NODES)
                .filter(|node| !self.voters.contains(node) && self.health[*node] <= worst);
            fit.map(id).collect()
        };

        VoterGroup {
            voters: self
                .voters
                .iter()
                .map(|node| (id(*node), health(*node)))
                .collect(),
            ready_learners: learners(Health::Back),
            max_voters: VOTERS,
            steady_learners: learners(if off == Some(Mutation::ReturnsAtOnce) {
                Health::Back
            } else {
                Health::Steady
            }),
            lent: self.lent.clone(),
            departed: Vec::new(),
        }
    }

    /// The leader's next steps: one while the deaths are recent, and one when they are not.
    fn lead(&self, off: Option<Mutation>) -> Vec<Self> {
        let recent = match off {
            Some(Mutation::ReturnsWithoutCounting) => VoterHealth::Answering,
            _ => VoterHealth::Silent,
        };

        [recent, VoterHealth::LongDead]
            .into_iter()
            .filter(|_| self.has_quorum(None))
            .map(|dead| self.seen(off, dead))
            .filter_map(|seen| match off {
                Some(Mutation::LoansAreNotKept) => seen.next_change_after_record(),
                _ => seen.next_change(),
            })
            .map(|change| self.clone().make(change))
            .collect()
    }

    fn make(mut self, change: VoterChange) -> Self {
        let learner = match change {
            VoterChange::Record(lent) => return Self { lent, ..self },
            VoterChange::Promote(learner) => learner,
            VoterChange::Replace { dead, learner } => {
                self.voters.remove(&index(&dead));
                learner
            }
            VoterChange::Return { holder, lender } => {
                if self.health[index(&lender)] != Health::Steady {
                    self.harm = Some("a flapping node gets its vote back");
                }
                self.voters.remove(&index(&holder));
                lender
            }
        };

        self.voters.insert(index(&learner));
        if !self.has_quorum(Some(index(&learner))) {
            self.harm = Some("a change costs the quorum if its learner dies");
        }
        self
    }

    fn has_quorum(&self, without: Option<usize>) -> bool {
        let answers =
            |node: &&usize| self.health[**node] != Health::Dead && Some(**node) != without;
        self.voters.iter().filter(answers).count() >= majority_of(self.voters.len())
    }

    fn broken(&self, off: Option<Mutation>) -> Option<&'static str> {
        if self.harm.is_some() || self.health != [Health::Steady; NODES] {
            return self.harm;
        }

        // Each vote needs at most a record and a change to find a holder, and as many to return.
        let steps = std::iter::successors(Some(self.clone()), |state| state.lead(off).pop());
        let at_rest = steps.take(4 * VOTERS + 1).last()?;

        let is_as_before = at_rest.voters.into_iter().eq(0..VOTERS) && at_rest.lent.is_empty();
        (!is_as_before).then_some("the votes have drifted, although every node is back")
    }
}

/// Explores the model; the number of its states.
///
/// # Errors
/// What is broken, and the path to it.
pub fn check(off: Option<Mutation>) -> Result<usize, String> {
    let first = State {
        health: [Health::Steady; NODES],
        voters: (0..VOTERS).collect(),
        lent: LentVotes::new(),
        harm: None,
    };
    explore(first, |state| state.next(off), |state| state.broken(off))
}
