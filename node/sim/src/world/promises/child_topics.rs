//! P10: a child topic gets every record that was confirmed after it was attached. It gets none
//! before its delay has passed, and none twice merely because of a move.
//!
//! A parent's owner feeds each child from a *cursor*, the offset of the next record to send. The
//! ghost notes from which record on a child is owed records, and which it has received. There are
//! four checks:
//!
//! - After every step, no cursor has passed a record that its child lacks.
//! - When retention deletes a segment although the disk has room, no child lacks a record of it.
//! - When a record arrives, its delay has passed. In a setup without faults, it is also new.
//! - At rest, no child lacks a record.
//!
//! A violation reads "a cursor has skipped record 3", as when a new owner starts its cursors at the
//! end of the log. Others say that a record is early, is there twice, or never reaches a child.

use crate::check::Check;
use crate::disk::Record;
use crate::world::World;
use narad_core::fanout::Cursor;
use narad_core::ids::AttachEpoch;

impl World {
    /// Whether the child is owed this confirmed record, and has not received it.
    fn lacks(&self, child: AttachEpoch, record: Record) -> bool {
        let sink = &self.ghost.sinks[&child];
        record >= sink.owed_from
            && !sink.received.contains(&record)
            && self.ghost.acked.contains(&record)
    }

    /// A record of this copy that a child lacks, below the `bound` for that child's cursor.
    fn lacking_below(&self, n: usize, p: usize, bound: impl Fn(&Cursor) -> u64) -> Option<Record> {
        let (cursors, copy) = self.serving(n, p)?;
        cursors.iter().find_map(|cursor| {
            let below = copy
                .segments
                .iter()
                .take_while(|(at, _)| *at < bound(cursor));
            below
                .map(|(_, record)| record)
                .find(|record| self.lacks(cursor.epoch, *record))
        })
    }

    /// After every step: no cursor has passed a record that its child lacks.
    pub(crate) fn check_cursors(&mut self) {
        for p in 0..self.keys.len() {
            let Some(view) = self.view(p) else { continue };
            let n = self.index_of(&view.owner);
            if let Some(record) = self.lacking_below(n, p, |cursor| cursor.next.0) {
                self.violate(Check::P10, format!("a cursor has skipped record {record}"));
                return;
            }
        }
    }

    /// Retention is about to take the oldest segment although the disk has room.
    pub(crate) fn check_expiry(&mut self, n: usize, p: usize) {
        // The oldest segment ends where the second begins.
        let end = self
            .serving(n, p)
            .map_or(0, |(_, copy)| copy.segments.0[1].0);
        if let Some(record) = self.lacking_below(n, p, |_| end) {
            self.violate(
                Check::P10,
                format!("retention takes record {record} from a child"),
            );
        }
    }

    /// A child has appended a record.
    pub(crate) fn check_arrival(&mut self, record: Record, delay_ms: u64, again: bool) {
        if self.now.0 < self.stored[&record].0 + delay_ms {
            self.violate(Check::P10, format!("record {record} is early in a child"));
        }
        if again && self.setup.faults == 0 {
            self.violate(
                Check::P10,
                format!("record {record} is in a child twice, without a fault"),
            );
        }
    }

    /// At rest: every child has all that it is owed.
    pub(crate) fn check_received(&mut self) {
        let lost = self.ghost.home.iter().find(|(record, p)| {
            self.last()
                .child_topics(self.keys[**p].topic)
                .iter()
                .any(|child| self.lacks(child.epoch, **record))
        });
        if let Some((record, _)) = lost {
            self.violate(Check::P10, format!("record {record} never reaches a child"));
        }
    }
}
