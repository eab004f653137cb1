//! Two clusters whose members have the same ids, and some the same addresses, explored to the end.
//!
//! The old cluster has its identity and knows every disk. The new one is being founded. Nodes of
//! both start and stop, and each sends Raft messages to the addresses that it has for its members.
//!
//! Invariants: a sender is judged by the code that a node runs.

use crate::search::explore;
use narad_core::ids::{ClusterId, NodeIncarnation};
use narad_core::raft_senders::{CallBackAnswer, KnownDisks, SenderCluster};

/// One rule that does not hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutation {
    /// Without an identity, a member's id is enough.
    TrustsBareId,
    /// Whoever answers the call back vouches for the sender.
    AnyProcessVouches,
    /// The disks are not compared.
    DisksAreNotCompared,
    /// A node with an identity accepts every sender without one.
    OnlyFoundersCallBack,
    /// A founder accepts no sender that has an identity.
    FoundersWaitForIdentity,
}

const IDS: usize = 3;
const OLD: usize = 0;
const NEW: usize = 1;

/// A data directory: its cluster, and its id there.
type Node = (usize, usize);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct State {
    /// By cluster and id.
    addresses: [[usize; IDS]; 2],
    running: [[bool; IDS]; 2],
    has_identity: [[bool; IDS]; 2],
    is_registered: [[bool; IDS]; 2],
}

fn nodes() -> impl Iterator<Item = Node> {
    [OLD, NEW]
        .into_iter()
        .flat_map(|cluster| (0..IDS).map(move |id| (cluster, id)))
}

/// Stands for both the disk and the process.
fn number((cluster, id): Node) -> u64 {
    (1 + cluster * IDS + id) as u64
}

impl State {
    fn next(&self) -> Vec<Self> {
        let mut all = Vec::new();
        for (cluster, id) in nodes() {
            let is_running = self.running[cluster][id];
            if is_running || self.node_at(self.addresses[cluster][id]).is_none() {
                let mut next = self.clone();
                next.running[cluster][id] = !is_running;
                all.push(next);
            }
        }

        // The answer to a registration may be lost, so neither implies the other.
        for id in 0..IDS {
            let mut identified = self.clone();
            identified.has_identity[NEW][id] = true;
            let mut registered = self.clone();
            registered.is_registered[NEW][id] = true;
            all.extend([identified, registered]);
        }
        all
    }

    fn node_at(&self, address: usize) -> Option<Node> {
        nodes().find(|&(cluster, id)| {
            self.running[cluster][id] && self.addresses[cluster][id] == address
        })
    }

    fn identity(&self, (cluster, id): Node) -> Option<ClusterId> {
        self.has_identity[cluster][id].then_some(ClusterId(1 + cluster as u64))
    }

    fn known_disks(&self, node: Node, other_id: usize) -> KnownDisks {
        let (cluster, _) = node;
        KnownDisks {
            own: number(node),
            other: self.is_registered[cluster][other_id].then_some(number((cluster, other_id))),
        }
    }

    fn accepts(&self, receiver: Node, sender: Node, off: Option<Mutation>) -> bool {
        let own = self.identity(receiver);
        let named = self.identity(sender);
        match (SenderCluster::compare(own, named), off) {
            (SenderCluster::Same, _) => true,
            (SenderCluster::Other, _) => false,
            (_, Some(Mutation::TrustsBareId)) => true,
            (_, Some(Mutation::OnlyFoundersCallBack)) if own.is_some() => true,
            (_, Some(Mutation::FoundersWaitForIdentity)) if named.is_some() => false,
            (SenderCluster::Undecided, _) => self.call_back(receiver, sender, off),
        }
    }

    fn call_back(&self, receiver: Node, sender: Node, off: Option<Mutation>) -> bool {
        let Some(called) = self.node_at(self.addresses[receiver.0][sender.1]) else {
            return false;
        };

        let process = if off == Some(Mutation::AnyProcessVouches) {
            sender
        } else {
            called
        };
        let mut answer = CallBackAnswer {
            incarnation: NodeIncarnation(number(process)),
            disks: self.known_disks(called, receiver.1),
        };
        let mut disks = self.known_disks(receiver, sender.1);
        if off == Some(Mutation::DisksAreNotCompared) {
            answer.disks.other = None;
            disks.other = None;
        }

        answer
            .check_sender(NodeIncarnation(number(sender)), disks)
            .is_ok()
    }

    fn broken(&self, off: Option<Mutation>) -> Option<&'static str> {
        let senders = nodes().filter(|&(cluster, id)| self.running[cluster][id]);
        for sender in senders {
            let addresses = (0..IDS)
                .filter(|id| *id != sender.1)
                .map(|id| self.addresses[sender.0][id]);
            for receiver in addresses.filter_map(|address| self.node_at(address)) {
                match (receiver.0 == sender.0, self.accepts(receiver, sender, off)) {
                    (false, true) => return Some("a node takes another cluster's message"),
                    (true, false) => return Some("a node refuses a member"),
                    _ => {}
                }
            }
        }
        None
    }
}

/// Explores the model with one, two and three shared addresses; the number of its states.
///
/// # Errors
/// What is broken, and the path to it.
pub fn check(off: Option<Mutation>) -> Result<usize, String> {
    let mut states = 0;
    for new_addresses in [[3, 4, 2], [3, 1, 2], [0, 1, 2]] {
        let first = State {
            addresses: [[0, 1, 2], new_addresses],
            running: [[false; IDS]; 2],
            has_identity: [[true; IDS], [false; IDS]],
            is_registered: [[true; IDS], [false; IDS]],
        };
        states += explore(first, State::next, |state| state.broken(off))?;
    }
    Ok(states)
}
