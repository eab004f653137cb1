//! Restored copies beside the cluster that they were made from, explored to the end for every way
//! of setting them up.
//!
//! The original has three nodes, which stop and start. Node 0 is restored with `--first` and node 1
//! without it. Each copy listens at a new address or at its original's, and its settings name
//! copies, originals or no node.
//!
//! Invariants: the metadata of the copy, its identity and its way into Raft come from the code that
//! a node runs; the network and elections are a model.

use narad_core::ids::{ClusterId, NodeId, NodeIncarnation, RaftIndex};
use narad_core::meta::{Command, MetaState};
use narad_core::restore::{
    DataDirStartupState, PeerContact, RaftStartMode, derive_cluster_id, may_contact_saved_peers,
};

/// One rule that does not hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutation {
    /// The first copy keeps the members' addresses.
    KeepsAddresses,
    /// The first copy does not look for a leader.
    IgnoresLeader,
    /// The other copy asks the addresses in its backup.
    AsksSavedAddresses,
    /// `--new-cluster` keeps the identity.
    KeepsIdentity,
}

const ORIGINAL: ClusterId = ClusterId(7);
/// Original `n` has address `n`, and the new address of its copy is `NEW + n`.
const NEW: usize = 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Names {
    Nothing,
    Copies,
    Originals,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    Stopped,
    /// A member of the restored cluster.
    InCopy,
    /// It has replaced its original in the original cluster.
    InOriginal,
    Refused,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Restored {
    addr: usize,
    names: Names,
    stage: Stage,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct World {
    renamed: bool,
    running: [bool; 3],
    copies: [Restored; 2],
    broken: Option<&'static str>,
}

fn register(state: &mut MetaState, node: usize, addr: usize, incarnation: u64) {
    let command = Command::Register {
        id: NodeId(format!("n{node}")),
        addr: addr.to_string(),
        bulk_addr: addr.to_string(),
        http_addr: addr.to_string(),
        incarnation: NodeIncarnation(incarnation),
        disk: 1,
        shards: 1,
        version: String::new(),
    };
    state.apply(RaftIndex(state.applied.0 + 1), &command);
}

impl World {
    fn original_has_leader(&self) -> bool {
        self.running.iter().filter(|runs| **runs).count() >= 2
    }

    fn identity(&self, off: Option<Mutation>) -> ClusterId {
        match self.renamed && off != Some(Mutation::KeepsIdentity) {
            true => derive_cluster_id(Some(ORIGINAL), "drill"),
            false => ORIGINAL,
        }
    }

    /// The metadata of the restored cluster.
    fn metadata(&self, off: Option<Mutation>) -> MetaState {
        let mut state = MetaState::default();
        (0..3).for_each(|node| register(&mut state, node, node, 1));
        if off != Some(Mutation::KeepsAddresses) {
            state.detach_from_original_cluster(Some(self.identity(off)));
        }
        for (node, copy) in self.copies.iter().enumerate() {
            if copy.stage == Stage::InCopy {
                register(&mut state, node, copy.addr, 2);
            }
        }
        state
    }

    /// What copy `node` hears from the original cluster, which calls the addresses of its own
    /// members.
    fn called(&self, node: usize, off: Option<Mutation>) -> PeerContact {
        if self.copies[node].addr != node || self.identity(off) != ORIGINAL {
            PeerContact::Nothing
        } else if self.original_has_leader() {
            PeerContact::Leader
        } else if self.running.contains(&true) {
            PeerContact::Candidate
        } else {
            PeerContact::Nothing
        }
    }

    fn start_first(&mut self, off: Option<Mutation>) {
        let answers = self.copies[0].names == Names::Originals
            && self.identity(off) == ORIGINAL
            && self.original_has_leader();
        let heard = match answers {
            _ if off == Some(Mutation::IgnoresLeader) => PeerContact::Nothing,
            true => PeerContact::Leader,
            false => self.called(0, off),
        };

        let startup = DataDirStartupState {
            restored: true,
            sole_voter: true,
            recovered: true,
        };
        if startup.raft_start_mode(heard) == RaftStartMode::Refuse {
            self.copies[0].stage = Stage::Refused;
            return;
        }

        self.copies[0].stage = Stage::InCopy;
        let in_reach = self.copies[0].names == Names::Originals || self.copies[0].addr == 0;
        if !self.renamed && in_reach && self.original_has_leader() {
            self.broken = Some("a copy leads beside a leader of its cluster");
        }
    }

    fn start_other(&mut self, off: Option<Mutation>) {
        let Restored { addr, names, .. } = self.copies[1];
        let asks_originals = names == Names::Originals
            || may_contact_saved_peers(addr == 1, self.called(1, off))
            || off == Some(Mutation::AsksSavedAddresses);
        let accepted =
            self.identity(off) == ORIGINAL && self.original_has_leader() && !self.running[1];
        if asks_originals && accepted {
            self.copies[1].stage = Stage::InOriginal;
            if self.renamed {
                self.broken = Some("the original accepts a node of a new cluster");
            } else if addr != 1 && names != Names::Originals {
                self.broken = Some("a copy joins a cluster that its settings do not name");
            }
        } else if accepted && !self.renamed && addr == 1 {
            self.broken = Some("a node that is restored in place does not find its cluster");
        } else if names == Names::Copies && self.copies[0].stage == Stage::InCopy {
            self.copies[1].stage = Stage::InCopy;
        }
    }

    fn next(&self, off: Option<Mutation>) -> Vec<Self> {
        let mut all = Vec::new();
        for node in 0..3 {
            let taken = self.copies.get(node).is_some_and(|copy| {
                copy.stage == Stage::InOriginal
                    || (copy.stage == Stage::InCopy && copy.addr == node)
            });
            if !taken {
                let mut next = self.clone();
                next.running[node] ^= true;
                all.push(next);
            }
        }
        for (node, copy) in self.copies.iter().enumerate() {
            if copy.stage == Stage::Stopped && !(copy.addr == node && self.running[node]) {
                let mut next = self.clone();
                [Self::start_first, Self::start_other][node](&mut next, off);
                all.push(next);
            }
        }
        all
    }

    /// Raft, heartbeats, consume, dispatch, fan-out, copies and clients all take their addresses
    /// from the metadata.
    fn broken(&self, off: Option<Mutation>) -> Option<&'static str> {
        let is_original = |addr: &String| (0..3).any(|n| self.running[n] && *addr == n.to_string());
        let reaches_original = self.copies[0].stage == Stage::InCopy
            && self.metadata(off).members.values().any(|member| {
                [&member.addr, &member.bulk_addr, &member.http_addr]
                    .into_iter()
                    .any(is_original)
            });
        self.broken
            .or(reaches_original.then_some("the copy has the address of a running original"))
    }
}

/// Explores every setup; the number of states.
///
/// # Errors
/// What is broken, and the path to it.
pub fn check(off: Option<Mutation>) -> Result<usize, String> {
    let ways = |node: usize| {
        [node, NEW + node].into_iter().flat_map(|addr| {
            [Names::Nothing, Names::Copies, Names::Originals].map(|names| Restored {
                addr,
                names,
                stage: Stage::Stopped,
            })
        })
    };

    let mut states = 0;
    for renamed in [false, true] {
        for copies in ways(0).flat_map(|first| ways(1).map(move |other| [first, other])) {
            let world = World {
                renamed,
                running: [true; 3],
                copies,
                broken: None,
            };
            states += crate::search::explore(world, |w| w.next(off), |w| w.broken(off))?;
        }
    }
    Ok(states)
}
