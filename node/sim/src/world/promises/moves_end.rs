//! P5: every move ends once its nodes and links work.
//!
//! No single state can break this property. So [`World::finish`] heals the faults, and then runs
//! *rounds*, in each of which every node gets to do its pending work. The world must come to rest
//! within a limited number of rounds: no move runs, no ended epoch is left, and every WAL is empty.
//!
//! This file checks the freezes, during which a partition takes no appends. The freeze of one
//! handoff may last for [`FREEZE_ROUNDS`] rounds, and no freeze may be left at rest.
//!
//! A violation reads "the freeze of p0 at node 1 outlasts its time", as when nobody cancels the
//! handoff of a target that is gone. [`World::finish`] reports "does not come to rest", with what
//! is left over.

use crate::check::Check;
use crate::limits::FREEZE_ROUNDS;
use crate::world::World;
use narad_core::ids::HandoffId;
use std::collections::BTreeMap;

/// A partition on one node.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct FreezeSite {
    n: usize,
    p: usize,
}

/// How long a partition has been frozen for one handoff.
pub(crate) struct FreezeAge {
    handoff: Option<HandoffId>,
    rounds: u32,
}

impl World {
    /// After every round: a freeze ends in time, by the flip, or by its time to live and the
    /// cancellation that follows. `ages` carries the counts from one round to the next.
    pub(crate) fn check_freezes(&mut self, ages: &mut BTreeMap<FreezeSite, FreezeAge>) {
        for n in 0..self.nodes.len() {
            for p in 0..self.keys.len() {
                // A node outside the quorum cannot learn that its freeze has ended.
                let site = FreezeSite { n, p };
                if !self.is_frozen_at(n, p) || !self.in_quorum(n) {
                    ages.remove(&site);
                    continue;
                }

                let target = self.view(p).and_then(|view| view.target.as_ref());
                let handoff = target.and_then(|target| target.handoff);
                let age = ages.entry(site).or_insert(FreezeAge { handoff, rounds: 0 });
                if age.handoff != handoff {
                    *age = FreezeAge { handoff, rounds: 0 };
                }
                age.rounds += 1;

                if age.rounds > FREEZE_ROUNDS {
                    let message = format!("the freeze of p{p} at node {n} outlasts its time");
                    self.violate(Check::P5, message);
                    return;
                }
            }
        }
    }

    /// At rest: nothing is frozen.
    pub(crate) fn check_ended(&mut self) {
        for n in 0..self.nodes.len() {
            for p in 0..self.keys.len() {
                if self.is_frozen_at(n, p) {
                    self.violate(Check::P5, format!("p{p} is frozen at node {n} at rest"));
                }
            }
        }
    }

    fn is_frozen_at(&self, n: usize, p: usize) -> bool {
        let source = self.nodes[n].parts[p].source.as_ref();
        source.is_some_and(|source| source.side.is_frozen())
    }
}
