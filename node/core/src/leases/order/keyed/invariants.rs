//! Checks an ordered topic's index against its jobs.

use super::{Jobs, KeyedOrder, OffsetRange};

impl KeyedOrder {
    pub(super) fn check_against(&self, jobs: &Jobs) {
        self.check_heads(jobs);
        self.check_queues(jobs);
        self.check_deliverable(jobs);
        self.versions.check_invariants(self);

        // An indexed record that is neither deliverable nor behind a head would never go out.
        let fresh_count = jobs.fresh_count_within(OffsetRange::below(self.end));
        assert_eq!(
            fresh_count,
            self.deliverable.len() as u64 + self.blocked_count(),
            "the index has stranded a record"
        );
    }

    fn check_heads(&self, jobs: &Jobs) {
        assert_eq!(self.heads.len(), self.queues.len(), "a key has no head");

        for (&head, key) in &self.heads {
            assert_eq!(self.queues[key].head, head);
            assert!(!jobs.is_done(head), "{head} is done, and blocks its key");
        }
    }

    fn check_queues(&self, jobs: &Jobs) {
        let mut queued_count = 0;
        let mut finished_count = 0;
        let mut follower_count = 0;

        for queue in self.queues.values() {
            let mut previous = queue.head;
            for &offset in &queue.behind {
                assert!(previous < offset, "{offset} is out of its key's order");
                assert!(
                    !self.deliverable.contains(&offset),
                    "{offset} could overtake"
                );
                previous = offset;

                queued_count += 1;
                if self.followers.contains_key(&offset) {
                    follower_count += 1;
                } else if !jobs.is_fresh(offset) {
                    assert!(jobs.is_done(offset), "{offset} has overtaken its head");
                    finished_count += 1;
                }
            }
        }

        assert_eq!(
            self.queued_count, queued_count,
            "queued records are miscounted"
        );
        assert_eq!(
            self.finished_count, finished_count,
            "finished ones are miscounted"
        );
        assert_eq!(self.followers.len(), follower_count);

        let queues = self.queues.iter();
        let sizes = queues.map(|(key, queue)| (*key, queue.record_count()));
        self.sizes.check_invariants(sizes);
    }

    fn check_deliverable(&self, jobs: &Jobs) {
        for &offset in &self.deliverable {
            let is_fresh = jobs.is_fresh(offset);
            assert!(is_fresh, "{offset} would be delivered twice");
        }

        assert_eq!(self.positions.len(), self.by_position.len());
        for (heir, position) in &self.positions {
            assert!(
                self.deliverable.contains(heir),
                "{heir} has kept its position"
            );
            assert_eq!(self.by_position.get(position), Some(heir));
        }
    }
}
