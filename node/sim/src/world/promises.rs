//! The checkers of the properties of a move, P1 to P10, one file each.
//!
//! | label | module | property |
//! | --- | --- | --- |
//! | P1 | `no_lost_record` | No confirmed record is lost. |
//! | P2 | `single_appender` | Only the current owner confirms records. |
//! | P3 | `faithful_copy` | The new owner shows what the old one showed. |
//! | P4 | `ack_frontier` | No record counts as acked unless a consumer acked it. |
//! | P5 | `moves_end` | Every move ends. |
//! | P6 | `stable_plan` | The planner leaves running moves alone, and comes to rest. |
//! | P7 | `drained_node` | A drained node leaves with nothing. |
//! | P8 | `produce_routes` | A produce always has somewhere to go. |
//! | P9 | `only_copy` | The only copy of a partition is never deleted. |
//! | P10 | `child_topics` | A child topic gets every record, and none early. |
//!
//! A checker sees what no node can see: every disk, the newest metadata, and the *ghost*, which
//! notes what clients were told. It runs at an event such as a *flip* (the Raft command that
//! changes a partition's owner), or after every step, or at rest. The world is *at rest* when
//! [`World::finish`] has healed the faults, and has let the nodes work until nothing is left to do.
//!
//! In all these files, `n` is the index of a node and `p` that of a partition. [`World::view`] is a
//! partition's assignment in the newest metadata, and is `None` once its topic is deleted.
//!
//! Invariants: a checker changes nothing that a node can see; the first violation ends the run.

mod ack_frontier;
mod child_topics;
mod drained_node;
mod faithful_copy;
mod moves_end;
mod no_lost_record;
mod only_copy;
mod produce_routes;
mod single_appender;
mod stable_plan;

use super::World;
use crate::check::{Check, Violation};
use crate::disk::Copy;
use narad_core::ids::{Epoch, NodeId};
use narad_core::meta::MetaState;

impl World {
    pub(crate) fn violate(&mut self, check: Check, message: String) {
        if self.violation.is_none() {
            self.violation = Some(Violation { check, message });
        }
    }

    /// The copy of a partition that a node has on its disk under this epoch.
    fn copy_on_disk(&self, node: &NodeId, p: usize, epoch: Epoch) -> Option<&Copy> {
        self.nodes[self.index_of(node)].parts[p].copies.get(&epoch)
    }

    /// The copy that the newest metadata makes the partition's log.
    fn owners_copy(&self, p: usize) -> Option<&Copy> {
        let view = self.view(p)?;
        self.copy_on_disk(&view.owner, p, view.epoch)
    }

    /// What must hold of every state.
    pub(crate) fn check_state(&mut self) {
        let moment = (self.now, self.last().applied);
        if self.checked.replace(moment) == Some(moment) {
            return;
        }
        self.check_kept();
        self.check_frontiers();
        self.check_ways();
        self.check_cursors();
    }

    /// What must hold at rest.
    pub(crate) fn check_rest(&mut self) {
        self.check_readable();
        self.check_deliverable();
        self.check_ended();
        self.check_plan_rests();
        self.check_received();
    }

    /// What must hold between two versions of the metadata.
    pub(crate) fn check_metadata(&mut self, before: &MetaState) {
        let checked = self
            .last()
            .check_invariants()
            .and_then(|()| before.check_transition_invariants(self.last()));
        // With a rule switched off it is the promises that are to notice.
        if let Err(message) = checked
            && self.setup.mutation.is_none()
        {
            self.violate(Check::Metadata, message);
        }
        self.check_plan(before);
    }
}
