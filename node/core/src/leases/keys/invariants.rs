//! Checks an ordered topic's index against its lease table.

use super::KeyOrderIndex;
use crate::ids::Offset;
use crate::leases::LeaseTable;

impl KeyOrderIndex {
    pub(in crate::leases) fn entry_count(&self) -> usize {
        self.heads.len() + self.free.len() + self.behind as usize
    }

    pub(in crate::leases) fn check_invariants(&self, table: &LeaseTable) {
        self.check_heads(table);
        self.check_queues(table);
        self.check_free_records(table);

        // An indexed record that is neither free nor behind a head would never be delivered.
        let ranges = table.unseen.ranges_from(Offset(0));
        let indexed = ranges.take_while(|range| range.from < self.end);
        let fresh_count: u64 = indexed
            .map(|range| range.to.min(self.end).0 - range.from.0)
            .sum();
        assert_eq!(
            fresh_count,
            self.free.len() as u64 + self.blocked_record_count(),
            "the index has stranded a record"
        );
    }

    fn check_heads(&self, table: &LeaseTable) {
        assert_eq!(self.heads.len(), self.queues.len(), "a key has no head");

        for (&head, key) in &self.heads {
            assert_eq!(self.queues[key].head, head);
            assert!(!table.is_done(head), "{head} is done, and blocks its key");
        }
    }

    fn check_queues(&self, table: &LeaseTable) {
        let mut queued_count = 0;
        let mut dropped_count = 0;
        let mut follower_count = 0;

        for queue in self.queues.values() {
            let mut previous = queue.head;
            for &offset in &queue.behind {
                assert!(previous < offset, "{offset} is out of its key's order");
                assert!(!self.free.contains(&offset), "{offset} could overtake");
                previous = offset;

                queued_count += 1;
                if self.followers.contains_key(&offset) {
                    follower_count += 1;
                } else if !table.unseen.contains(offset) {
                    assert!(table.is_done(offset), "{offset} has overtaken its head");
                    dropped_count += 1;
                }
            }
        }

        assert_eq!(self.behind, queued_count, "queued records are miscounted");
        assert_eq!(self.dropped, dropped_count, "dropped ones are miscounted");
        assert_eq!(self.followers.len(), follower_count);

        let queues = self.queues.iter();
        let sizes = queues.map(|(key, queue)| (*key, queue.record_count()));
        self.sizes.check_invariants(sizes);
    }

    fn check_free_records(&self, table: &LeaseTable) {
        for &offset in &self.free {
            let is_unseen = table.unseen.contains(offset);
            assert!(is_unseen, "{offset} would be delivered twice");
        }

        assert_eq!(self.places.len(), self.by_place.len());
        for (heir, place) in &self.places {
            assert!(self.free.contains(heir), "{heir} has kept its place");
            assert_eq!(self.by_place.get(place), Some(heir));
        }
    }
}
