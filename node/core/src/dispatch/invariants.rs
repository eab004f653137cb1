//! Checks that the dispatcher's queues, its counts and its schedule agree.

use super::{Tally, WalDispatchMachine};
use crate::ids::PartitionKey;
use alloc::collections::BTreeMap;

impl WalDispatchMachine {
    /// About how many entries [`Self::check_invariants`] visits.
    pub fn entry_count(&self) -> usize {
        self.queues.len() + self.queued.records as usize
    }

    /// Visits every queue.
    ///
    /// # Panics
    /// If an invariant is broken.
    pub fn check_invariants(&self) {
        let mut queued = Tally::default();
        for (key, queue) in &self.queues {
            queue.check_invariants();
            queued.add(queue.queued);

            // Nothing polls the queues, so its records would wait for ever.
            let is_forgotten = self.can_send(*key) && !self.schedule.is_listed(*key);
            assert!(!is_forgotten, "the queue of {key:?} is not scheduled");
        }
        assert_eq!(self.queued, queued, "the queues are charged wrongly");

        self.check_open_batches();
    }

    fn can_send(&self, key: PartitionKey) -> bool {
        let Some(topic) = self.state.topics.get(&key.topic) else {
            return false;
        };

        self.queues[&key].has_batch_to_send()
            && self
                .suspects
                .can_route_to_partition(&self.state, topic, key.partition)
    }

    /// A count that is too high would stop all sends in the end.
    fn check_open_batches(&self) {
        let mut batch_count = 0;
        let mut send_counts = BTreeMap::new();
        for queue in self.queues.values() {
            batch_count += usize::from(queue.reroute.is_some());
            if let Some(send) = &queue.send {
                batch_count += 1;
                *send_counts.entry(&send.to).or_insert(0) += 1;
            }
        }
        assert_eq!(self.sends, batch_count, "open batches are miscounted");

        let noted = self.sends_to.iter().map(|(node, open)| (node, open.count));
        assert!(noted.eq(send_counts), "a node's batches are miscounted");
    }
}
