//! P9: the only copy of a partition is never deleted.
//!
//! A node deletes a copy when it reclaims an ended epoch, and when a move's worker rolls back an
//! install whose flip it believes to have failed. Both act on the node's own metadata, which may be
//! old. So each deletion is first compared with the newest metadata: it must not hit the copy that
//! the node owns there. A worker must not even ask to roll back a copy that has been served.
//!
//! The exception is an *heir*, which gets the partition of a node that was given up, and begins a
//! new log. It may delete what an unfinished move has installed under the same epoch.
//!
//! Under this label, `faithful_copy.rs` also checks that a flip finds a copy at the new owner, and
//! `copying.rs` that nothing is installed beside a real copy. Records that are lost with any other
//! copy are found by P1.
//!
//! A violation reads "the owner's own copy of p0 is deleted at node 1", as when a worker takes a
//! flip without an answer for a refused one.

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
