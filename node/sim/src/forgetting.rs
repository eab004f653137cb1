//! What a voter has confirmed and then no longer has, explored to the end.
//!
//! The world of the move takes Raft's log as given. Here three voters commit one entry, crash and
//! are restored from a copy.
//!
//! Invariants: a restored node's part is decided by the code that a node runs; elections are a
//! model of Raft.

use crate::search::explore;
use narad_core::restore::{DataDirStartupState, PeerContact, RaftParticipation, RaftStartMode};
use std::collections::BTreeSet;

/// One rule that does not hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutation {
    /// A vote is saved before an entry that came first.
    VoteOvertakesEntry,
    /// A copy starts as any node.
    CopyVotesAtOnce,
    /// A copy votes as soon as it has been taken out.
    LearnerVotes,
}

/// Terms that are explored: the entry's, and two elections after it.
const TERMS: u8 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Voter {
    term: u8,
    voted_for: usize,
    /// The entry is in its memory, on its disk, and confirmed to the first leader.
    has: bool,
    durable: bool,
    confirmed: bool,
    part: RaftParticipation,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Votes {
    nodes: [Voter; 3],
    /// Term, node, and whether it had the entry.
    leaders: BTreeSet<(u8, usize, bool)>,
}

/// As every copy was made: node 0 has just been elected.
const AT_FIRST: Voter = Voter {
    term: 1,
    voted_for: 0,
    has: false,
    durable: false,
    confirmed: false,
    part: RaftParticipation::Whole,
};

impl Votes {
    fn next(&self, off: Option<Mutation>) -> Vec<Self> {
        let mut all = Vec::new();
        for (n, node) in self.nodes.into_iter().enumerate() {
            let mut becomes = |voter| {
                let mut next = self.clone();
                next.nodes[n] = voter;
                all.push(next);
            };

            if node.part.accepts_entries() && node.term == 1 && self.nodes[0].durable | (n == 0) {
                becomes(Voter { has: true, ..node });
            }
            if node.has && !node.durable {
                becomes(Voter {
                    durable: true,
                    confirmed: true,
                    ..node
                });
            }

            // A crash, and a restore.
            becomes(Voter {
                has: node.durable,
                ..node
            });
            let startup = DataDirStartupState {
                restored: off != Some(Mutation::CopyVotesAtOnce),
                sole_voter: false,
                recovered: false,
            };
            let part = match startup.raft_start_mode(PeerContact::Nothing) {
                RaftStartMode::Resume | RaftStartMode::Detach => RaftParticipation::Whole,
                RaftStartMode::Rejoin | RaftStartMode::Refuse => RaftParticipation::Silent,
            };
            becomes(Voter {
                part,
                confirmed: node.confirmed,
                ..AT_FIRST
            });

            match (node.part, self.leader_without(n)) {
                (RaftParticipation::Silent, Some(leader)) => {
                    let part = if off == Some(Mutation::LearnerVotes) {
                        RaftParticipation::Whole
                    } else {
                        RaftParticipation::Learning
                    };
                    becomes(Voter {
                        term: leader.term,
                        voted_for: leader.voted_for,
                        part,
                        ..node
                    });
                }
                (RaftParticipation::Learning, Some(leader)) => becomes(Voter {
                    durable: leader.has,
                    confirmed: node.confirmed,
                    ..leader
                }),
                _ => {}
            }

            all.extend((0..3).filter_map(|by| self.elected(n, by, off)));
        }
        all
    }

    /// A leader that both other voters confirm.
    fn leader_without(&self, n: usize) -> Option<Voter> {
        let &(term, leader, _) = self
            .leaders
            .iter()
            .rfind(|(term, leader, _)| *leader != n && self.nodes[*leader].term == *term)?;
        let mut others = (0..3)
            .filter(|other| *other != n)
            .map(|other| self.nodes[other]);
        others
            .all(|other| other.part.may_vote() && other.term <= term)
            .then_some(self.nodes[leader])
    }

    fn elected(&self, n: usize, by: usize, off: Option<Mutation>) -> Option<Self> {
        let candidate = self.nodes[n];
        let voter = self.nodes[by];
        let term = candidate.term.max(voter.term) + 1;
        if n == by
            || term > TERMS
            || !candidate.part.may_vote()
            || !voter.part.may_vote()
            || voter.has && !candidate.has
        {
            return None;
        }

        let mut next = self.clone();
        for at in [n, by] {
            let node = &mut next.nodes[at];
            node.term = term;
            node.voted_for = n;
            // Raft takes the saved vote as proof of the entries before it.
            node.confirmed |= node.has && !node.durable;
            node.durable |= node.has && off != Some(Mutation::VoteOvertakesEntry);
        }
        next.leaders.insert((term, n, candidate.has));
        Some(next)
    }

    fn broken(&self) -> Option<&'static str> {
        let committed = self.nodes.iter().filter(|node| node.confirmed).count() >= 2;
        let terms: BTreeSet<u8> = self.leaders.iter().map(|leader| leader.0).collect();
        if committed && self.leaders.iter().any(|leader| !leader.2) {
            return Some("a leader lacks a committed entry");
        }
        (terms.len() < self.leaders.len()).then_some("two leaders in one term")
    }
}

/// Explores the model; the number of its states.
///
/// # Errors
/// What is broken, and the path to it.
pub fn check(off: Option<Mutation>) -> Result<usize, String> {
    let votes = Votes {
        nodes: [AT_FIRST; 3],
        leaders: BTreeSet::from([(1, 0, true)]),
    };
    explore(votes, |state| state.next(off), Votes::broken)
}
