//! Checks a fair topic's lines against their entries, and those against the lease table.

use super::{KeyLines, Line, LineId, Stage};
use crate::ids::Offset;
use crate::leases::{END, LeaseTable, OffsetRange};
use alloc::collections::BTreeMap;

/// A line's entries, by their stage.
#[derive(Debug, Default, PartialEq, Eq)]
struct StageCounts {
    all: usize,
    fresh: usize,
    due: usize,
    held: usize,
}

impl KeyLines {
    pub(in crate::leases) fn check_invariants(&self, table: &LeaseTable) {
        let mut counts = BTreeMap::<LineId, StageCounts>::new();
        let everything = OffsetRange {
            from: Offset(0),
            to: END,
        };

        for (offset, entry) in self.entries.within(everything) {
            let stage = Some(entry.stage);
            assert_eq!(stage, stage_in(table, offset), "of offset {offset}");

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
        self.check_no_job_is_stranded(table);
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
            assert!(self.turns.contains(&(rank, id)), "a key would get no turn");
        }
    }

    fn check_totals(&self) {
        assert_eq!(self.ids.len(), self.lines.len());
        assert_eq!(self.record_count, self.sum(|line| line.entry_count));
        assert_eq!(self.fresh_count, self.sum(|line| line.fresh.record_count));
        assert_eq!(self.held_count, self.sum(|line| line.rank.leases as usize));
        assert_eq!(self.range_count, self.sum(Line::range_count));

        let waiting_line_count = self.sum(|line| usize::from(line.waiting_count() > 0));
        assert_eq!(self.turns.len(), waiting_line_count);

        let sizes = self.lines.iter().map(|(id, line)| (*id, line.entry_count));
        self.sizes.check_invariants(sizes);
    }

    /// Nothing reads the key of a record that the index has passed, or of a job in `behind`.
    fn check_no_job_is_stranded(&self, table: &LeaseTable) {
        let ranges = table.unseen.ranges_from(Offset(0));
        let passed = ranges.take_while(|range| range.from < self.end);
        let fresh_count: u64 = passed
            .map(|range| range.to.min(self.end).0 - range.from.0)
            .sum();
        let due_count = self.sum(|line| line.due.record_count);

        assert_eq!(self.fresh_count as u64, fresh_count, "a record has no line");
        assert_eq!(due_count, table.behind.len(), "a due job has no line");
    }

    fn sum(&self, count: fn(&Line) -> usize) -> usize {
        self.lines.values().map(count).sum()
    }
}

/// The stage that a record's entry must have, or `None` if it must have no entry.
fn stage_in(table: &LeaseTable, offset: Offset) -> Option<Stage> {
    if table.unseen.contains(offset) {
        Some(Stage::Fresh)
    } else if table.held.contains_key(&offset) {
        Some(Stage::Held)
    } else if table.behind.get(offset).is_some() {
        Some(Stage::Due)
    } else if table.waiting.get(offset).is_some() {
        Some(Stage::Returned)
    } else {
        None
    }
}
