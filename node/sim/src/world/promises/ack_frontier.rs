//! P4: the frontier never passes an unacked record, and moves along.
//!
//! Invariants: every record below the frontier of an owner, or in a saved range, was acked by a
//! consumer (or taken by retention); a new owner starts at the frontier that was captured or told;
//! no lease has another's proof; at rest every record that nobody acked is delivered again.

use crate::check::Check;
use crate::world::World;
use std::collections::BTreeSet;

impl World {
    /// A flip was just applied: acks that the source took after the capture are all that may be
    /// missing in the frontier.
    pub(crate) fn check_moved_frontier(
        &mut self,
        p: usize,
        captured: &BTreeSet<Vec<u64>>,
        installed: &[u64],
    ) {
        if !captured.contains(installed) {
            let message =
                format!("p{p} moves with acks {captured:?} and arrives with {installed:?}");
            self.violate(Check::P4, message);
        }
    }

    /// At rest.
    pub(crate) fn check_deliverable(&mut self) {
        for p in 0..self.keys.len() {
            let Some(view) = self.view(p) else { continue };
            let n = self.index_of(&view.owner);
            if let Some(record) = self.undeliverable(n, p) {
                let message = format!("record {record} of p{p} is never delivered again");
                self.violate(Check::P4, message);
                return;
            }
        }
    }

    /// At every moment.
    pub(crate) fn check_frontiers(&mut self) {
        if !self.setup.allow.consume {
            return;
        }
        for p in 0..self.keys.len() {
            let Some(view) = self.view(p) else { continue };
            let n = self.index_of(&view.owner);
            let part = &self.nodes[n].parts[p];
            let Some(copy) = part.copies.get(&view.epoch) else {
                continue;
            };

            let memory = part
                .source
                .as_ref()
                .filter(|source| source.side.partition_copy_id().epoch == view.epoch)
                .map_or(copy.frontier, |source| source.table.leases.ack_frontier().0);
            let frontier = memory.max(copy.frontier);

            let passed = copy.segments.iter().find(|(at, record)| {
                let saved = copy
                    .acked
                    .iter()
                    .any(|run| (run.from.0..run.to.0).contains(at));
                (*at < frontier || saved)
                    && *at >= copy.start
                    && !self.ghost.consumed.contains(record)
                    // The handover tells of what the old owner's retention took after the capture.
                    && !self.ghost.retained.contains(record)
            });

            if let Some((at, record)) = passed {
                let message = format!(
                    "p{p}, with frontier {frontier}, passes record {record} at {at}, unacked"
                );
                self.violate(Check::P4, message);
                return;
            }
        }
    }
}
