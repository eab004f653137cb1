//! Keeps the first of several new nodes from taking the load of them all.
//!
//! Machines boot seconds apart. The first would take the share of a single new node at once, and no
//! later plan takes load away again. Waiting for the others would delay every join, so moves begin
//! at once, but a *newcomer* gets only a part of its share until no more nodes seem to come.
//!
//! Invariants: a hold only delays steps, and only those for balance; it ends by itself.

use crate::ids::{MonoMs, NodeId};
use crate::meta::MetaState;
use alloc::collections::BTreeSet;

/// The part of its share that a newcomer gets at first. That is its final share if three nodes
/// become twelve.
pub(super) const FIRST_PART_OF_SHARE: f64 = 1.0 / 3.0;

/// A hold lasts for so many heartbeats after the latest join.
const QUIET_HEARTBEATS: u64 = 10;

/// It ends so many heartbeats after the first join, even if nodes keep coming.
const HOLD_MAX_HEARTBEATS: u64 = 60;

/// The leader's memory of recent joins. A new leader knows none, and holds nothing.
#[derive(Debug, Default)]
pub struct JoinWatch {
    members: Option<BTreeSet<NodeId>>,
    newcomers: BTreeSet<NodeId>,
    first_join: MonoMs,
    held_until: MonoMs,
}

impl JoinWatch {
    /// Looks for members that have joined since the last call.
    pub fn observe(&mut self, state: &MetaState, heartbeat_ms: u64, now: MonoMs) {
        if now >= self.held_until {
            self.newcomers.clear();
            self.first_join = now;
        }

        let members = BTreeSet::from_iter(state.members.keys().cloned());
        let known = self.members.as_ref().unwrap_or(&members);
        let mut joined = BTreeSet::from_iter(members.difference(known).cloned());
        self.members = Some(members);

        // The founders have no load to take from each other.
        if joined.is_empty() || state.topics.is_empty() {
            return;
        }

        self.newcomers.append(&mut joined);
        let limit = self.first_join.plus_ms(HOLD_MAX_HEARTBEATS * heartbeat_ms);
        self.held_until = now.plus_ms(QUIET_HEARTBEATS * heartbeat_ms).min(limit);
    }

    /// Ends the hold, because the operator says that all nodes are there.
    pub const fn release(&mut self) {
        self.held_until = MonoMs(0);
    }

    /// How long the hold still lasts, if there is one.
    pub fn left_ms(&self, now: MonoMs) -> Option<u64> {
        (now < self.held_until).then(|| self.held_until.since(now))
    }

    /// The nodes that get only a part of their share for now.
    pub fn newcomers(&self, now: MonoMs) -> BTreeSet<NodeId> {
        match self.left_ms(now) {
            Some(_) => self.newcomers.clone(),
            None => BTreeSet::new(),
        }
    }
}
