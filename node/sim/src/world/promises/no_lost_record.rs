//! P1: no record is lost once it was confirmed to its producer.
//!
//! After every step, each such record must be in a place from which it can still reach a consumer:
//!
//! - in the ingress WAL of any node;
//! - in the copy of its partition's owner;
//! - in the copy of an earlier owner, at or above the offset where a salvage would begin;
//! - on the disk of a node that was given up, at or above that copy's ack frontier.
//!
//! Being recoverable is not enough in the end. At rest, each record must be below the
//! high-watermark of an owner's copy, where consumers can read it.
//!
//! A violation reads "acked record 3 is lost" or "acked record 3 cannot be read at rest". The first
//! would follow, for example, if a source deleted its copy without salvaging what the target lacks.

use crate::check::Check;
use crate::disk::Record;
use crate::world::{Node, World};
use std::collections::BTreeSet;
use std::rc::Rc;

impl World {
    /// After every step: each record can still reach a consumer.
    pub(crate) fn check_kept(&mut self) {
        let recoverable = self.recoverable_records();
        let lost = self
            .owed_records()
            .find(|record| !recoverable.contains(record));
        if let Some(record) = lost {
            self.violate(Check::P1, format!("acked record {record} is lost"));
        }
    }

    /// At rest: each record can be read at an owner.
    pub(crate) fn check_readable(&mut self) {
        let mut readable = BTreeSet::new();
        for copy in (0..self.keys.len()).filter_map(|p| self.owners_copy(p)) {
            let shown = copy.segments.iter().filter(|(at, _)| *at < copy.hwm);
            readable.extend(shown.map(|(_, record)| record));
        }

        let lost = self
            .owed_records()
            .find(|record| !readable.contains(record));
        if let Some(record) = lost {
            let message = format!("acked record {record} cannot be read at rest");
            self.violate(Check::P1, message);
        }
    }

    /// The confirmed records that must not be lost. Those of a deleted topic may be, and so may
    /// those that a consumer has acked, once a node was given up with its logs.
    fn owed_records(&self) -> impl Iterator<Item = Record> {
        self.ghost.acked.iter().copied().filter(|record| {
            let home = self.ghost.home.get(record);
            let is_excused = self.ghost.given_up && self.ghost.consumed.contains(record);
            !is_excused && home.is_none_or(|p| self.view(*p).is_some())
        })
    }

    /// The records in all the places that the module's comment lists.
    fn recoverable_records(&self) -> Vec<Record> {
        let mut records = Vec::with_capacity(self.ghost.next_record as usize);
        for node in &self.nodes {
            records.extend(node.wal.iter().map(|entry| entry.record));
        }

        for p in 0..self.keys.len() {
            let Some(view) = self.view(p) else { continue };
            if let Some(copy) = self.copy_on_disk(&view.owner, p, view.epoch) {
                records.extend(copy.shown_from(copy.start));
            }

            for ended in &view.ended {
                if let Some(copy) = self.copy_on_disk(&ended.owner, p, ended.epoch) {
                    records.extend(copy.shown_from(Self::salvage_from(ended.end, copy)));
                }
            }

            for node in self.forgotten_nodes() {
                for copy in node.parts[p].copies.values() {
                    records.extend(copy.shown_from(copy.frontier.max(copy.start)));
                }
            }
        }

        records
    }

    /// The nodes that were given up. What their disks hold can still be salvaged.
    fn forgotten_nodes(&self) -> impl Iterator<Item = &Rc<Node>> {
        let forgotten = &self.last().forgotten;
        self.nodes
            .iter()
            .filter(move |node| forgotten.contains(&node.id))
    }
}
