//! Checks one partition's queue.

use super::PartitionSendQueue;
use crate::dispatch::Tally;

impl PartitionSendQueue {
    pub(in crate::dispatch) fn check_invariants(&self) {
        let seqs = self.pending.iter().map(|pending| pending.seq);
        let skipped = self.skipped.map(|skipped| skipped.first);
        let all = skipped.into_iter().chain(seqs).chain([self.known_to]);
        assert!(
            all.is_sorted_by(|a, b| a < b),
            "the owner would drop the lower records"
        );

        let mut queued = Tally::default();
        let mut pinned_count = 0;
        for pending in &self.pending {
            queued.add(Tally::of_record(pending.bytes));
            pinned_count += usize::from(pending.pinned);
        }
        assert_eq!(self.queued, queued, "queued records are miscounted");
        assert_eq!(self.pinned_count, pinned_count);
        assert!(self.waiting.records >= queued.records);

        let send_end = self.send.as_ref().map(super::OpenSend::end);
        for rerouted in self.reroute.iter().flatten() {
            assert!(!rerouted.pinned, "a pinned record is rerouted");
            assert!(Some(rerouted.seq) >= send_end, "a record goes two ways");
        }
    }
}
