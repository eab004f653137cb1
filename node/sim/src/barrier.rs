//! The majority behind a read barrier (R10), explored to the end.
//!
//! A leader with several requests in flight begins a barrier. Answers come late and in any order,
//! and the other voters may elect another leader at any time.
//!
//! Invariants: the majority is counted by the code that a node runs; elections are a model of Raft.

use crate::search::explore;
use narad_core::quorum::{LeaderConfirmations, RequestNumber, majority_of};
use std::collections::BTreeSet;

/// One rule that does not hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutation {
    /// An answer counts for the latest request to its peer, as openraft has it.
    AnswerCountsForLaterRequest,
    /// During a change of voters, only the old ones are counted.
    OnlyOldVoters,
    /// A learner's answer counts as a voter's.
    LearnerCounts,
}

const LEADER: u8 = 0;
const TERM: u64 = 1;
/// Node 3 is a learner, or replaces node 2.
const PEERS: [u8; 3] = [1, 2, 3];
/// Rounds of requests: one before the barrier and one behind it can be in flight together.
const ROUNDS: u8 = 2;

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct State {
    voter_sets: Vec<BTreeSet<u8>>,
    confirmations: LeaderConfirmations<u8>,
    rounds: u8,
    latest: RequestNumber,
    /// Accepted requests whose answers are on their way.
    answers: BTreeSet<(u8, RequestNumber)>,
    /// Peers that have voted in a later term, and accept nothing from this leader.
    turned: BTreeSet<u8>,
    /// The barrier's start, and whether another leader could commit by then.
    barrier: Option<(RequestNumber, bool)>,
}

impl State {
    fn next(&self, off: Option<Mutation>) -> Vec<Self> {
        let mut all = Vec::new();
        let mut step = |change: &dyn Fn(&mut Self)| {
            let mut next = self.clone();
            change(&mut next);
            all.push(next);
        };

        if self.rounds < ROUNDS {
            step(&Self::send_round);
        }
        if self.barrier.is_none() {
            step(&|next| {
                next.barrier = Some((next.confirmations.next_number(), next.is_deposed()))
            });
        }
        for peer in PEERS {
            step(&|next| next.turned.extend([peer]));
        }

        for &(peer, number) in &self.answers {
            step(&|next| next.take_answer(peer, number, off));
        }
        all
    }

    fn send_round(&mut self) {
        self.rounds += 1;
        self.latest = self.confirmations.next_number();

        // A request that arrives later could only be refused, which is as if its answer were lost.
        let loyal = PEERS.into_iter().filter(|peer| !self.turned.contains(peer));
        self.answers.extend(loyal.map(|peer| (peer, self.latest)));
    }

    fn take_answer(&mut self, peer: u8, number: RequestNumber, off: Option<Mutation>) {
        self.answers.remove(&(peer, number));

        let number = match off {
            Some(Mutation::AnswerCountsForLaterRequest) => self.latest,
            _ => number,
        };
        let peer = match off {
            Some(Mutation::LearnerCounts) if peer == 3 && self.voter_sets.len() == 1 => 2,
            _ => peer,
        };
        self.confirmations.record(&peer, TERM, number);
    }

    /// One set is enough: a peer may not have the change yet, or have it finished.
    fn is_deposed(&self) -> bool {
        let mut sets = self.voter_sets.iter();
        sets.any(|voters| voters.intersection(&self.turned).count() >= majority_of(voters.len()))
    }

    /// Whether the barrier has passed, and if so whether the leader was deposed when it began.
    fn passed(&self, off: Option<Mutation>) -> Option<bool> {
        let (began, was_deposed) = self.barrier?;
        let counted = match off {
            Some(Mutation::OnlyOldVoters) => &self.voter_sets[..1],
            _ => &self.voter_sets[..],
        };
        let is_confirmed = self
            .confirmations
            .is_confirmed_since(began, &LEADER, TERM, counted);
        is_confirmed.then_some(was_deposed)
    }

    fn broken(&self, off: Option<Mutation>) -> Option<&'static str> {
        let is_answered = self.barrier.is_some_and(|(began, _)| began < self.latest)
            && self.turned.is_empty()
            && self.answers.is_empty();

        match self.passed(off) {
            Some(true) => Some("a deposed leader passes a barrier"),
            None if is_answered => Some("a barrier waits although all have answered"),
            Some(false) | None => None,
        }
    }
}

/// Explores the model with fixed voters and during a change; the number of its states.
///
/// # Errors
/// What is broken, and the path to it.
pub fn check(off: Option<Mutation>) -> Result<usize, String> {
    let old = BTreeSet::from([0, 1, 2]);
    let new = BTreeSet::from([0, 1, 3]);

    let mut states = 0;
    for voter_sets in [vec![old.clone()], vec![old, new]] {
        let first = State {
            voter_sets,
            ..State::default()
        };
        states += explore(first, |state| state.next(off), |state| state.broken(off))?;
    }
    Ok(states)
}
