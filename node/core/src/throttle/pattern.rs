//! Describes a node's moves by what their speed depends on.
//!
//! The throttle grants copies a part of their *peak*, the rate that they reach unthrottled. But a
//! measured peak holds only for the moves that ran at the time. A target that has one of its
//! source's four moves gets a quarter of that source's disk. When the other three end, its peak may
//! be four times as high, although nothing has changed on the target.
//!
//! So each measurement is kept with its [`CopyLoad`]. `peak.rs` compares that with the current
//! load, and then scales the peak or measures it again.

use crate::ids::NodeId;
use crate::meta::MetaState;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;

/// A short copy waits for syncs and round trips, so its rate says nothing about one that is more
/// than this many times as long.
const RANGE_FACTOR: u64 = 4;
/// Longer ranges are all alike.
const RANGE_MAX_BYTES: u64 = 256 << 20;

/// One move into or out of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Move {
    /// The node at the other end.
    peer: NodeId,
    is_inbound: bool,
    /// The move's share of the peer, if the peer's moves in this direction get equal parts.
    share_percent: u64,
}

/// The moves into and out of one node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MovePattern(Vec<Move>);

impl MovePattern {
    /// The pattern of `node`. A move from or to a dead member copies nothing, and is left out.
    pub fn of(state: &MetaState, node: &NodeId) -> Self {
        let living = state.living_moves();
        let moves = Vec::from_iter(living.map(|(source, target)| (source, &target.node)));

        Self::among(&moves, node)
    }

    /// The pattern of `node`, given the source and the target of each move in the cluster.
    pub(super) fn among(moves: &[(&NodeId, &NodeId)], node: &NodeId) -> Self {
        let mut own = Vec::new();
        for &(source, target) in moves {
            let (peer, peer_moves) = if target == node {
                (
                    source,
                    moves.iter().filter(|(from, _)| *from == source).count(),
                )
            } else if source == node {
                (target, moves.iter().filter(|(_, to)| *to == target).count())
            } else {
                continue;
            };

            // Rounding up keeps the share above zero, however many moves the peer has.
            own.push(Move {
                peer: peer.clone(),
                is_inbound: target == node,
                share_percent: 100_u64.div_ceil(peer_moves as u64),
            });
        }
        Self(own)
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The peer of each move.
    pub(super) fn peers(&self) -> impl Iterator<Item = &NodeId> {
        self.0.iter().map(|own| &own.peer)
    }

    /// The load of these moves, while they copy ranges of this length.
    pub(super) fn load(&self, range_bytes: u64) -> CopyLoad {
        self.load_with(range_bytes, &|_| true)
    }

    /// The load of the moves whose peer `counts`.
    pub(super) fn load_with(&self, range_bytes: u64, counts: &dyn Fn(&NodeId) -> bool) -> CopyLoad {
        let mut load = CopyLoad {
            range_bytes: range_bytes.min(RANGE_MAX_BYTES),
            ..CopyLoad::default()
        };

        for own in self.0.iter().filter(|own| counts(&own.peer)) {
            if own.is_inbound {
                load.sources.insert(own.peer.clone());
            } else {
                load.targets.insert(own.peer.clone());
            }
            load.moves += 1;
            load.share_percent += own.share_percent;
        }
        load
    }
}

/// The conditions under which a copy rate was measured. With more peers, more moves or longer
/// ranges, copies may be faster, so the old measurement would throttle them too much.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct CopyLoad {
    targets: BTreeSet<NodeId>,
    sources: BTreeSet<NodeId>,
    moves: u64,
    /// The sum of the node's shares of its peers.
    share_percent: u64,
    range_bytes: u64,
}

impl CopyLoad {
    pub(super) const fn is_empty(&self) -> bool {
        self.moves == 0
    }

    /// Whether each peer of `other` has the same role in this load. A disk may read much faster
    /// than it writes, so a peer's rate as a target says little about it as a source.
    pub(super) fn has_peers_of(&self, other: &Self) -> bool {
        self.targets.is_superset(&other.targets) && self.sources.is_superset(&other.sources)
    }

    /// Whether this load's ranges are long enough for its rate to hold for those of `other`.
    pub(super) const fn has_ranges_like(&self, other: &Self) -> bool {
        self.range_bytes * RANGE_FACTOR >= other.range_bytes
    }

    /// How fast copies could be under `other`, in percent of their speed under this load.
    pub(super) fn growth_percent(&self, other: &Self) -> u64 {
        // We do not know whether the number of streams or the peers limit the copies, so the larger
        // growth counts. An estimate that is too low would make a drain crawl.
        let by_moves = other.moves * 100 / self.moves.max(1);
        let by_share = other.share_percent * 100 / self.share_percent.max(1);
        by_moves.max(by_share).max(100)
    }

    /// Extends this load to cover `other`, so that a return to either needs no new measurement.
    pub(super) fn widen_to(&mut self, other: Self) {
        self.moves = self.moves.max(other.moves);
        self.share_percent = self.share_percent.max(other.share_percent);
        self.range_bytes = self.range_bytes.max(other.range_bytes);

        self.targets.extend(other.targets);
        self.sources.extend(other.sources);
    }

    /// Takes the smaller number of moves, and the smaller share.
    pub(super) fn narrow_to(&mut self, other: &Self) {
        self.moves = self.moves.min(other.moves);
        self.share_percent = self.share_percent.min(other.share_percent);
    }
}
