//! P10: a child gets every record that was acked after its attach, none early, and none twice for a
//! move alone.

use crate::check::Check;
use crate::disk::Record;
use crate::world::World;
use narad_core::fanout::Cursor;
use narad_core::ids::AttachEpoch;

impl World {
    fn lacks(&self, child: AttachEpoch, record: Record) -> bool {
        let sink = &self.ghost.sinks[&child];
        record >= sink.owed_from
            && !sink.received.contains(&record)
            && self.ghost.acked.contains(&record)
    }

    /// A record that a child of this copy lacks, below an offset.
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

    /// At every moment.
    pub(crate) fn check_cursors(&mut self) {
        let passed = |p| {
            self.lacking_below(self.index_of(&self.view(p)?.owner), p, |cursor| {
                cursor.next.0
            })
        };
        if let Some(record) = (0..self.keys.len()).find_map(passed) {
            self.violate(Check::P10, format!("a cursor has skipped record {record}"));
        }
    }

    /// Retention is about to take the oldest segment although the disk has room.
    pub(crate) fn check_expiry(&mut self, n: usize, p: usize) {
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

    /// At rest.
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
