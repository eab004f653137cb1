//! The checkers of P1 to P10, one file each.
//!
//! Invariants: a checker only looks; the first promise that is broken ends the run.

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
use narad_core::meta::MetaState;

impl World {
    pub(crate) fn violate(&mut self, check: Check, message: String) {
        if self.violation.is_none() {
            self.violation = Some(Violation { check, message });
        }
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
