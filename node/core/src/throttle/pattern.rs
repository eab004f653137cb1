//! Describes a node's moves by what their speed depends on.
//!
//! A target that has one of its source's four moves gets a quarter of that source's disk. When the
//! other three end, its peak may be four times as high, although nothing has changed on the target.

use crate::ids::NodeId;
use crate::meta::MetaState;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;

/// A short copy waits for syncs and round trips, so its rate says nothing about one that is more
/// than this many times as long.
const RANGE_FACTOR: u64 = 4;
/// Longer ranges are all alike.
const RANGE_MAX_BYTES: u64 = 256 << 20;

/// The other end of a move.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Peer {
    id: NodeId,
    is_source: bool,
}

/// The moves into and out of one node, each with its share of the peer's moves in percent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MovePattern(Vec<(Peer, u64)>);

impl MovePattern {
    /// The pattern of `node`. A move from or to a dead member copies nothing, and is left out.
    pub fn of(state: &MetaState, node: &NodeId) -> Self {
        let mut moves = Vec::new();
        for (_, assignment) in state.moving_partitions() {
            if let Some(target) = &assignment.target
                && state.is_alive(&assignment.owner)
                && state.is_alive(&target.node)
            {
                moves.push((&assignment.owner, &target.node));
            }
        }
        Self::among(&moves, node)
    }

    /// The pattern of `node`, given the source and the target of each move in the cluster.
    pub(super) fn among(moves: &[(&NodeId, &NodeId)], node: &NodeId) -> Self {
        let mut own = Vec::new();
        for &(source, target) in moves {
            let (id, peer_moves) = if target == node {
                (source, moves.iter().filter(|m| m.0 == source).count())
            } else if source == node {
                (target, moves.iter().filter(|m| m.1 == target).count())
            } else {
                continue;
            };

            let peer = Peer {
                id: id.clone(),
                is_source: target == node,
            };
            own.push((peer, 100_u64.div_ceil(peer_moves as u64)));
        }
        Self(own)
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The peer of each move.
    pub(super) fn peers(&self) -> impl Iterator<Item = &NodeId> {
        self.0.iter().map(|(peer, _)| &peer.id)
    }

    /// The load of these moves, while they copy ranges of this length.
    pub(super) fn load(&self, range_bytes: u64) -> CopyLoad {
        self.load_with(range_bytes, &|_| true)
    }

    /// The load of the moves with some of the peers.
    pub(super) fn load_with(&self, range_bytes: u64, counts: &dyn Fn(&NodeId) -> bool) -> CopyLoad {
        let mut load = CopyLoad {
            range_bytes: range_bytes.min(RANGE_MAX_BYTES),
            ..CopyLoad::default()
        };

        for (peer, share_percent) in self.0.iter().filter(|(peer, _)| counts(&peer.id)) {
            let peers = &mut load.peers[usize::from(peer.is_source)];
            peers.insert(peer.id.clone());
            load.moves += 1;
            load.share_percent += share_percent;
        }
        load
    }
}

/// How much some moves can ask of a node. More of any part may make copies faster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct CopyLoad {
    /// The targets, and the sources.
    peers: [BTreeSet<NodeId>; 2],
    moves: u64,
    /// The sum of the node's shares of its peers.
    share_percent: u64,
    range_bytes: u64,
}

impl CopyLoad {
    pub(super) const fn is_empty(&self) -> bool {
        self.moves == 0
    }

    pub(super) fn has_peers_of(&self, other: &Self) -> bool {
        let mut sides = self.peers.iter().zip(&other.peers);
        sides.all(|(ours, theirs)| theirs.iter().all(|peer| ours.contains(peer)))
    }

    pub(super) const fn has_ranges_like(&self, other: &Self) -> bool {
        self.range_bytes * RANGE_FACTOR >= other.range_bytes
    }

    /// How fast copies could be under `other`, in percent of their speed under this load.
    pub(super) fn growth_percent(&self, other: &Self) -> u64 {
        let by_moves = other.moves * 100 / self.moves.max(1);
        let by_share = other.share_percent * 100 / self.share_percent.max(1);
        by_moves.max(by_share).max(100)
    }

    /// Takes the larger of each part.
    pub(super) fn widen_to(&mut self, other: Self) {
        self.moves = self.moves.max(other.moves);
        self.share_percent = self.share_percent.max(other.share_percent);
        self.range_bytes = self.range_bytes.max(other.range_bytes);

        for (ours, theirs) in self.peers.iter_mut().zip(other.peers) {
            ours.extend(theirs);
        }
    }

    /// Takes the smaller number of moves, and the smaller share.
    pub(super) fn narrow_to(&mut self, other: &Self) {
        self.moves = self.moves.min(other.moves);
        self.share_percent = self.share_percent.min(other.share_percent);
    }
}
