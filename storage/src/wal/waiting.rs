//! Which entries of an open WAL are not done yet.
//!
//! Invariants: every waiting entry lies in a segment; the frontier is the first of them.

use super::Inner;
use super::ranges::RangeSet;
use crate::store::{Segment, State};
use narad_core::ids::Offset;
use std::cell::RefMut;
use std::collections::BTreeMap;
use std::ops::Range;

#[derive(Debug, Default)]
pub(super) struct WaitingEntries {
    pub(super) offsets: RangeSet,
    /// The durable end up to which `offsets` has been filled.
    pub(super) end: u64,
    /// Maps a segment's end to its base and the number of its waiting entries, until that changes.
    counts: BTreeMap<u64, (u64, u64)>,
}

pub(super) const fn span_of(segment: &Segment) -> Range<u64> {
    segment.id.base.0..segment.totals.end.0
}

impl WaitingEntries {
    /// All entries of a recovered log, from its frontier on.
    pub(super) fn recovered(state: &State) -> Self {
        let mut waiting = Self {
            end: state.meta.durable().0,
            ..Self::default()
        };

        for span in state.segments.iter().map(span_of) {
            let from = span.start.max(state.meta.frontier().0);
            waiting.offsets.push(from..span.end.min(waiting.end));
        }
        waiting
    }

    pub(super) fn frontier(&self) -> u64 {
        self.offsets.first().unwrap_or(self.end)
    }

    /// The number of a segment's waiting entries. Without its journal, a WAL also counts the
    /// entries that compaction has removed, until a read has passed them.
    pub(super) fn count_in(&mut self, segment: &Segment) -> u64 {
        let span = span_of(segment);
        if let Some(&(base, count)) = self.counts.get(&span.end)
            && base == span.start
        {
            return count;
        }

        let count = self.offsets.count(span.clone());
        self.forget_counts(span.clone());
        if count > 0 {
            self.counts.insert(span.end, (span.start, count));
        }
        count
    }

    fn forget_counts(&mut self, span: Range<u64>) {
        while let Some((&end, &(base, _))) =
            self.counts.range(span.start.saturating_add(1)..).next()
            && base < span.end
        {
            self.counts.remove(&end);
        }
    }
}

impl Inner {
    /// The waiting entries, with all that have become durable by now.
    pub(super) fn waiting(&self) -> RefMut<'_, WaitingEntries> {
        let durable_end = self.store.state.borrow().meta.durable().0;
        let mut waiting = self.waiting.borrow_mut();

        let known_end = std::mem::replace(&mut waiting.end, durable_end);
        if known_end < durable_end {
            waiting.offsets.push(known_end..durable_end);
        }
        waiting
    }

    /// Marks ascending ranges of entries as done, and returns how many of them were waiting.
    pub(super) fn finish(&self, ranges: &[Range<u64>]) -> u64 {
        let mut waiting = self.waiting();
        let finished_count = waiting.offsets.remove(ranges);

        if finished_count > 0 {
            waiting.forget_counts(ranges[0].start..ranges[ranges.len() - 1].end);
            self.journal.note_done(ranges);

            let frontier = Offset(waiting.frontier());
            self.store.state.borrow_mut().meta.raise_frontier(frontier);
        }
        finished_count
    }
}
