//! P9: nothing is deleted while it is the only copy.
//!
//! Invariants: a copy that the newest version of the metadata gives to its node is
//! never deleted, nor one whose acked records are nowhere else.

use crate::check::Check;
use crate::world::World;
use narad_core::ids::Epoch;

impl World {
    /// A worker asks to take its install back. The storage would refuse a copy that was served, but
    /// no worker may rely on that. An heir's own log may have the epoch that its worker had meant
    /// to install.
    pub(crate) fn check_roll_back(&mut self, n: usize, p: usize, epoch: Epoch) {
        let copy = self.nodes[n].parts[p].copies.get(&epoch);
        let was_served = copy.is_some_and(|copy| copy.mark.is_none());
        if was_served && self.view(p).is_some_and(|view| view.born < epoch) {
            let message = format!("the served copy of p{p} is to be rolled back at node {n}");
            self.violate(Check::P9, message);
        }
    }

    /// A copy is about to be deleted.
    pub(crate) fn check_delete(&mut self, n: usize, p: usize, epoch: Epoch) {
        let Some(view) = self.view(p) else { return };
        let mark = self.nodes[n].parts[p]
            .copies
            .get(&epoch)
            .and_then(|copy| copy.mark);
        // An heir's epoch begins empty, unless it finds a whole copy when it learns of its
        // inheritance.
        let has_learnt = self.view_of(n, p).is_some_and(|own| own.epoch >= epoch);
        let never_served =
            view.born == epoch && mark.is_some_and(|mark| !mark.is_captured() || !has_learnt);
        if view.owner == self.nodes[n].id && view.epoch == epoch && !never_served {
            let message = format!("the owner's own copy of p{p} is deleted at node {n}");
            self.violate(Check::P9, message);
        }
    }
}
