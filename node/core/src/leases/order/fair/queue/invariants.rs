//! Checks a fair topic's lines against their entries, and those against the jobs.

use super::{FairQueue, Line, LineId, Stage};
use crate::ids::Offset;
use crate::leases::order::{Jobs, Queue};
use crate::leases::{END, OffsetRange};
use alloc::collections::BTreeMap;

/// A line's entries, by their stage.
#[derive(Debug, Default, PartialEq, Eq)]
struct StageCounts {
    all: usize,
    fresh: usize,
    due: usize,
    held: usize,
}

impl FairQueue {
    pub(in crate::leases) fn check_invariants(&self, jobs: &Jobs) {
        let mut counts = BTreeMap::<LineId, StageCounts>::new();

        for (offset, entry) in self.entries.within(OffsetRange::below(END)) {
            let stage = Some(entry.stage);
            assert_eq!(stage, stage_in(jobs, offset), "of offset {offset}");

            let count = counts.entry(entry.line).or_default();
            count.all += 1;
            count.fresh += usize::from(entry.stage == Stage::Fresh);
            count.due += usize::from(entry.stage == Stage::Due);
            count.held += usize::from(entry.stage == Stage::Held);
        }

        assert_eq!(self.lines.len(), counts.len(), "a line has no entry");
        for (id, count) in &counts {
            self.check_line(*id, count);
        }

        self.check_totals();
        self.check_no_job_is_stranded(jobs);
    }

    fn check_line(&self, id: LineId, entries: &StageCounts) {
        let line = &self.lines[&id];
        let noted = StageCounts {
            all: line.entry_count,
            fresh: line.fresh.record_count,
            due: line.due.record_count,
            held: line.rank.leases as usize,
        };
        assert_eq!(noted, *entries, "a line's jobs are miscounted");
        assert_eq!(self.ids.get(&line.key), Some(&id));

        for (queue, stage) in [(&line.fresh, Stage::Fresh), (&line.due, Stage::Due)] {
            let first = queue.first().and_then(|offset| self.entries.get(offset));
            let expected = (queue.record_count > 0).then_some((id, stage));
            assert_eq!(first.map(|entry| (entry.line, entry.stage)), expected);
        }

        if let Some(rank) = line.waiting_rank() {
            assert!(
                self.ready_keys.contains(&(rank, id)),
                "a key is never served"
            );
        }
    }

    fn check_totals(&self) {
        assert_eq!(self.ids.len(), self.lines.len());
        assert_eq!(self.record_count, self.sum(|line| line.entry_count));
        assert_eq!(self.fresh_count, self.sum(|line| line.fresh.record_count));
        assert_eq!(self.held_count, self.sum(|line| line.rank.leases as usize));
        assert_eq!(self.range_count, self.sum(Line::range_count));

        let waiting_line_count = self.sum(|line| usize::from(line.waiting_count() > 0));
        assert_eq!(self.ready_keys.len(), waiting_line_count);

        let sizes = self.lines.iter().map(|(id, line)| (*id, line.entry_count));
        self.sizes.check_invariants(sizes);
    }

    /// Nothing reads the key of a record that the index has passed, or of a parked job.
    fn check_no_job_is_stranded(&self, jobs: &Jobs) {
        let fresh_count = jobs.fresh_count_within(OffsetRange::below(self.end));
        let due_count = self.sum(|line| line.due.record_count);

        assert_eq!(self.fresh_count as u64, fresh_count, "a record has no line");
        assert_eq!(
            due_count,
            jobs[Queue::Parked].len(),
            "a due job has no line"
        );
    }

    fn sum(&self, count: fn(&Line) -> usize) -> usize {
        self.lines.values().map(count).sum()
    }
}

/// The stage that a record's entry must have, or `None` if it must have no entry.
fn stage_in(jobs: &Jobs, offset: Offset) -> Option<Stage> {
    if jobs.is_fresh(offset) {
        Some(Stage::Fresh)
    } else if jobs.held().contains_key(&offset) {
        Some(Stage::Held)
    } else if jobs[Queue::Parked].get(offset).is_some() {
        Some(Stage::Due)
    } else if jobs[Queue::Waiting].get(offset).is_some() {
        Some(Stage::Returned)
    } else {
        None
    }
}
