//! Staged records whose source was given up, as the mover and its janitor treat them, and K2.
//!
//! Invariants: the checker judges by what clients were told, whenever a staging is deleted or
//! adopted.

use super::World;
use crate::check::Check;
use crate::disk::{Record, Staging};
use crate::mutation::Mutation;
use narad_core::ids::Offset;
use narad_core::moves::target::SourcePartitionReport;

impl World {
    /// Whether the node has a staging that no move uses, of a partition that has begun anew.
    pub fn may_sweep(&self, n: usize, p: usize) -> bool {
        let node = &self.nodes[n];
        let is_unused = node.parts[p].staging.is_some() && node.parts[p].worker.is_none();
        node.up
            && node.confirmed
            && is_unused
            && self.view_of(n, p).is_some_and(|view| view.born.0 > 1)
    }

    /// The janitor deletes the staging.
    pub(crate) fn sweep(&mut self, n: usize, p: usize) {
        if self.may_sweep(n, p) {
            self.rescue_orphan(n, p, Mutation::JanitorBeforeSalvage);
            self.part(n, p).staging = None;
        }
    }

    /// Precedes every deletion or adoption of a staging, unless this rule is off.
    pub(super) fn rescue_orphan(&mut self, n: usize, p: usize, rule: Mutation) {
        let Some(rebirth) = self.state_of(n).state.rebirth(self.keys[p]) else {
            return;
        };
        let Some(staging) = self.nodes[n].parts[p].staging.clone() else {
            return;
        };

        let segments = Vec::from_iter(staging.durable.states(1, true).iter().map(|state| state.id));
        let mut salvaged = Vec::new();
        if !self.off(rule) && rebirth.orphans(staging.move_id, &segments) {
            salvaged = self.rescue(n, p, Offset(0));
        }
        self.check_staging_saved(n, p, &staging, &salvaged);
    }

    fn report_of(&self, n: usize, p: usize, staging: &Staging) -> Option<&SourcePartitionReport> {
        let told = self.nodes[n].parts[p].told.as_ref();
        told.filter(|told| told.move_id == staging.move_id)
    }

    /// Takes the staging away, and returns the records that went into the WAL.
    pub(super) fn rescue(&mut self, n: usize, p: usize, from: Offset) -> Vec<Record> {
        let staging = self.part(n, p).staging.take().unwrap_or_default();
        let reported = self
            .report_of(n, p, &staging)
            .map(|told| told.manifest_for_salvage(from));

        let offsets = match reported {
            Some(_) if self.off(Mutation::RescuePassesHwm) => 0..u64::MAX,
            Some(reported) => reported.start.max(reported.frontier).0..reported.hwm.0,
            None if self.off(Mutation::RescueTakesUnverified) => 0..u64::MAX,
            None => 0..0,
        };
        let wanted = staging
            .durable
            .iter()
            .filter(|(offset, _)| offsets.contains(offset));
        let records: Vec<Record> = wanted.map(|(_, record)| record).collect();

        if let Some(hidden) = records
            .iter()
            .find(|record| !self.ghost.shown.contains(record))
        {
            self.violate(
                Check::P3,
                format!("staged record {hidden} was never shown, and is salvaged"),
            );
        }
        self.wal_append(n, p, &records, false);
        records
    }

    fn check_staging_saved(&mut self, n: usize, p: usize, staging: &Staging, salvaged: &[Record]) {
        let state = self.last();
        let is_from_before = state
            .forgotten
            .iter()
            .any(|id| staging.move_id.0 < state.removed[id].0);
        let Some(told) = self.report_of(n, p, staging).filter(|_| is_from_before) else {
            return;
        };

        let lost = staging.durable.iter().find(|(offset, record)| {
            let is_unfinished =
                self.ghost.acked.contains(record) && !self.ghost.consumed.contains(record);
            is_unfinished && *offset < told.manifest.hwm.0 && !salvaged.contains(record)
        });
        if let Some((_, record)) = lost {
            self.violate(
                Check::K2,
                format!("staged record {record} of an owner that was given up is dropped"),
            );
        }
    }
}
