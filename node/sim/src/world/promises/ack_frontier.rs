//! P4: the ack frontier never passes a record that no consumer has acked, and it moves with its
//! partition.
//!
//! An owner never again delivers a record below its *frontier*, or in one of the acked ranges above
//! it. A frontier that is too high therefore loses jobs, although their records are still on the
//! disk. There are three checks:
//!
//! - After every step, each record that an owner counts as acked, in memory or on its disk, was
//!   acked by a consumer or deleted by retention.
//! - At a flip, the new copy has the frontier and the ranges from one of the source's answers to
//!   the freeze.
//! - At rest, the owner would deliver each record that nobody has acked, once the leases run out.
//!
//! `consumers.rs` also checks under this label that a granted offset exists, and that no two leases
//! have the same proof.
//!
//! A violation reads "p0, with frontier 2, passes record 1 at 1, unacked", or "record 1 of p0 is
//! never delivered again".

use crate::check::{Check, Violation, broken};
use crate::disk::{self, Copy, Record};
use crate::world::World;
use narad_core::ids::HandoffId;

impl World {
    /// At a flip: the new copy has the acks that the source captured. Consumers go on during a
    /// freeze, so a repeated freeze can capture other acks, and either answer may be installed.
    pub(super) fn judge_moved_acks(
        &self,
        p: usize,
        new: &Copy,
        handoff: HandoffId,
    ) -> Result<(), Violation> {
        let installed = disk::acks(new.frontier, &new.acked);
        if let Some(captured) = self.ghost.captured_frontiers.get(&handoff)
            && !captured.contains(&installed)
        {
            let message =
                format!("p{p} moves with acks {captured:?} and arrives with {installed:?}");
            return broken(Check::P4, message);
        }
        Ok(())
    }

    /// At rest: each record that nobody has acked can be delivered.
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

    /// After every step: no owner counts an unfinished record as acked.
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

            let frontier_in_memory = part
                .source
                .as_ref()
                .filter(|source| source.side.partition_copy_id().epoch == view.epoch)
                .map_or(copy.frontier, |source| source.table.leases.ack_frontier().0);
            let frontier = frontier_in_memory.max(copy.frontier);

            let passed = copy.segments.iter().find(|(at, record)| {
                counts_as_acked(copy, frontier, *at) && !self.is_consumed_or_expired(*record)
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

    /// A new owner may still have a record that the old owner's retention deleted after the
    /// capture. The handover then moves the frontier past it.
    fn is_consumed_or_expired(&self, record: Record) -> bool {
        self.ghost.consumed.contains(&record) || self.ghost.retained.contains(&record)
    }
}

/// Whether the copy still has this offset, and its owner will not deliver it again.
fn counts_as_acked(copy: &Copy, frontier: u64, offset: u64) -> bool {
    let is_in_acked_range = copy
        .acked
        .iter()
        .any(|run| (run.from.0..run.to.0).contains(&offset));
    offset >= copy.start && (offset < frontier || is_in_acked_range)
}
