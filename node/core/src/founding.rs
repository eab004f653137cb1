//! Cluster bootstrap. Decides whether a founder (an initial member) with an empty Raft log creates
//! the cluster, waits, joins an existing cluster, or refuses to start.
//!
//! Invariants: a cluster is created only after every founder has reported that it was never part of
//! one; a saved vote without a log is evidence of an earlier cluster; if a majority of founders has
//! lost its disks, no second cluster is created beside the survivors.
//!
//! A sole founder has nobody to ask. If its disk was replaced, only the calls of its old cluster
//! show that there is one, and [`SoleFounder`] decides which of them end the node.

use crate::ids::{ClusterId, NodeId};
use crate::quorum::majority_of;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

/// The Raft state on the disk of a founder (an initial member).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FounderRaftState {
    /// The disk has no Raft log entry, snapshot or vote.
    Empty,
    /// The Raft log has only the bootstrap entry, which is the same on every initial member.
    Founding,
    /// The disk has a Raft vote but no log entry: the log is gone, or was never written.
    Voted,
    /// The disk has the metadata of an existing cluster.
    Runs {
        /// The cluster's Raft voters, according to this initial member.
        voters: BTreeSet<NodeId>,
    },
}

/// The bootstrap decision of a founder that has queried the others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BootstrapDecision {
    /// These founders have not responded yet.
    Ask(Vec<NodeId>),
    /// There is no cluster: it may be founded.
    Found,
    /// A cluster exists already; its leader decides whether this node may join.
    Exists {
        /// A node that has the cluster's metadata.
        at: NodeId,
    },
    /// There was a cluster, and the disks of so many of its voters are empty that the others cannot
    /// elect a leader.
    Lost {
        /// A node that has the cluster's metadata.
        at: NodeId,
        /// The voters whose disks are empty, including this node.
        empty: Vec<NodeId>,
        /// How many voters there are.
        voters: usize,
    },
    /// A founder has a saved vote but no log, so no new cluster may be created.
    Voted {
        /// The founder that has voted.
        at: NodeId,
    },
}

/// Decides how `me`, which has no Raft log, bootstraps. `answers` has the founders that responded.
pub fn decide_bootstrap(
    me: &NodeId,
    own_disk: &FounderRaftState,
    founders: &[NodeId],
    answers: &BTreeMap<NodeId, FounderRaftState>,
) -> BootstrapDecision {
    let running_founder = answers.iter().find_map(|(id, disk)| match disk {
        FounderRaftState::Runs { voters } => Some((id, voters)),
        _ => None,
    });
    if let Some((founder, voters)) = running_founder {
        let is_empty =
            |id: &&NodeId| *id == me || answers.get(*id) == Some(&FounderRaftState::Empty);
        let empty: Vec<NodeId> = voters.iter().filter(is_empty).cloned().collect();
        let majority = majority_of(voters.len());
        // The voters that still have their disks could never elect a leader.
        if voters.contains(me) && voters.len() - empty.len() < majority {
            return BootstrapDecision::Lost {
                at: founder.clone(),
                empty,
                voters: voters.len(),
            };
        }
        return BootstrapDecision::Exists {
            at: founder.clone(),
        };
    }

    // A vote without a log is evidence of an earlier cluster.
    if *own_disk == FounderRaftState::Voted {
        return BootstrapDecision::Voted { at: me.clone() };
    }
    let voted_founder = answers
        .iter()
        .find(|(_, disk)| **disk == FounderRaftState::Voted);
    if let Some((founder, _)) = voted_founder {
        return BootstrapDecision::Voted {
            at: founder.clone(),
        };
    }

    // A founder that has not answered may belong to a cluster already.
    let silent_founders: Vec<NodeId> = founders
        .iter()
        .filter(|id| *id != me && !answers.contains_key(*id))
        .cloned()
        .collect();
    if silent_founders.is_empty() {
        BootstrapDecision::Found
    } else {
        BootstrapDecision::Ask(silent_founders)
    }
}

/// What a node knows of itself when another cluster calls it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SoleFounder {
    /// This process began without a Raft log, as the only founder.
    pub began_at_this_start: bool,
    /// Its Raft group has no other node.
    pub is_alone: bool,
    /// Its own cluster, once that has an identity.
    pub cluster: Option<ClusterId>,
}

impl SoleFounder {
    /// Whether the node may stand in the place of another cluster's member.
    ///
    /// Ids and addresses are used again, and every package's node is `n1`. So a call proves nothing
    /// against a node that has restarted or was restored, or that others have joined. Its cluster
    /// is real, and the caller is the one that is out of date.
    pub const fn is_in_doubt(self) -> bool {
        self.began_at_this_start && self.is_alone
    }

    /// Whether the node must stop, because a leader or a candidate of the cluster `caller` has sent
    /// it a Raft message. Calls of other nodes do not count: a follower that was cut off goes on
    /// calling a leader that is long gone.
    pub fn must_stop_for(self, caller: Option<ClusterId>) -> bool {
        self.is_in_doubt() && caller.is_some() && caller != self.cluster
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use FounderRaftState::{Empty, Founding, Voted};
    use alloc::format;
    use alloc::vec;

    fn node(n: u32) -> NodeId {
        NodeId(format!("n{n}"))
    }

    fn runs(voters: &[u32]) -> FounderRaftState {
        FounderRaftState::Runs {
            voters: voters.iter().map(|n| node(*n)).collect(),
        }
    }

    fn verdict(mine: &FounderRaftState, answers: &[(u32, FounderRaftState)]) -> BootstrapDecision {
        let founders = [node(1), node(2), node(3)];
        let answers = answers
            .iter()
            .map(|(n, disk)| (node(*n), disk.clone()))
            .collect();
        decide_bootstrap(&node(1), mine, &founders, &answers)
    }

    #[test]
    fn a_cluster_is_founded_only_when_all_say_that_there_is_none() {
        assert_eq!(
            verdict(&Empty, &[]),
            BootstrapDecision::Ask(vec![node(2), node(3)])
        );
        assert_eq!(
            verdict(&Empty, &[(2, Empty)]),
            BootstrapDecision::Ask(vec![node(3)])
        );
        assert_eq!(
            verdict(&Empty, &[(2, Empty), (3, Founding)]),
            BootstrapDecision::Found
        );
        let alone = decide_bootstrap(&node(1), &Empty, &[node(1)], &BTreeMap::new());
        assert_eq!(alone, BootstrapDecision::Found);
    }

    #[test]
    fn a_vote_without_a_log_is_the_trace_of_a_cluster() {
        let two = BootstrapDecision::Voted { at: node(2) };
        assert_eq!(verdict(&Empty, &[(2, Voted), (3, Empty)]), two);
        let own = BootstrapDecision::Voted { at: node(1) };
        assert_eq!(verdict(&Voted, &[(2, Empty), (3, Empty)]), own);
        assert_eq!(
            decide_bootstrap(&node(1), &Voted, &[node(1)], &BTreeMap::new()),
            own
        );
        // The cluster itself decides where it can be found.
        let exists = BootstrapDecision::Exists { at: node(3) };
        assert_eq!(
            verdict(&Voted, &[(2, Founding), (3, runs(&[1, 2, 3]))]),
            exists
        );
    }

    #[test]
    fn one_wiped_founder_is_the_clusters_business_and_two_of_three_are_its_loss() {
        let all = runs(&[1, 2, 3]);
        let exists = BootstrapDecision::Exists { at: node(3) };
        assert_eq!(verdict(&Empty, &[(3, all.clone())]), exists);
        assert_eq!(verdict(&Empty, &[(2, all.clone()), (3, all.clone())]), {
            BootstrapDecision::Exists { at: node(2) }
        });

        assert_eq!(
            verdict(&Empty, &[(2, Empty), (3, all.clone())]),
            BootstrapDecision::Lost {
                at: node(3),
                empty: vec![node(1), node(2)],
                voters: 3
            }
        );

        // The founders that have votes no more lose nobody anything.
        assert_eq!(
            verdict(&Empty, &[(2, Empty), (3, runs(&[3, 4, 5]))]),
            exists
        );

        // Five voters, of which only two are known to be empty.
        assert_eq!(
            verdict(&Empty, &[(2, Empty), (3, runs(&[1, 2, 3, 4, 5]))]),
            exists
        );

        // A founder that has its founding entry has lost nothing.
        assert_eq!(verdict(&Empty, &[(2, Founding), (3, all)]), exists);
    }
}
