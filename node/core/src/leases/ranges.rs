//! A set of offsets, kept as ranges.

use super::{END, OffsetRange};
use crate::ids::Offset;
use alloc::collections::BTreeMap;

/// A set of offsets, stored as disjoint ranges.
#[derive(Clone, Debug, Hash)]
pub(crate) struct OffsetRangeSet {
    /// Maps each range's end to its start. The end is the key because ranges shrink from the front.
    starts: BTreeMap<Offset, Offset>,
    offsets: u64,
}

impl OffsetRangeSet {
    /// All offsets from `from` on.
    pub(crate) fn all_offsets_from(from: Offset) -> Self {
        Self {
            starts: BTreeMap::from([(END, from)]),
            offsets: END.0 - from.0,
        }
    }

    /// The number of offsets in the set.
    pub(super) const fn offset_count(&self) -> u64 {
        self.offsets
    }

    pub(super) fn range_count(&self) -> usize {
        self.starts.len()
    }

    pub(super) fn first_range(&self) -> Option<OffsetRange> {
        let (&to, &from) = self.starts.first_key_value()?;
        Some(OffsetRange { from, to })
    }

    /// The part of the set at and above `at`.
    pub(crate) fn ranges_from(&self, at: Offset) -> impl Iterator<Item = OffsetRange> {
        use core::ops::Bound::{Excluded, Unbounded};
        let later = self.starts.range((Excluded(at), Unbounded));
        later.map(move |(&to, &from)| OffsetRange {
            from: from.max(at),
            to,
        })
    }

    /// The offsets below one, the highest first.
    pub(super) fn offsets_down_from(&self, below: Offset) -> impl Iterator<Item = Offset> {
        use core::ops::Bound::{Excluded, Unbounded};
        let reaching = self.starts.range((Excluded(below), Unbounded)).take(1);
        let ranges = reaching.chain(self.starts.range(..=below).rev());

        ranges.flat_map(move |(to, from)| (from.0..below.0.min(to.0)).rev().map(Offset))
    }

    /// Removes the offsets of a range, and returns how many of them the set had.
    pub(crate) fn remove(&mut self, run: OffsetRange) -> u64 {
        let before = self.offsets;
        loop {
            let next = self.ranges_from(run.from).next();
            let Some(found) = next.filter(|found| found.from < run.to) else {
                return before - self.offsets;
            };
            let start = if run.to < found.to {
                self.starts.insert(found.to, run.to)
            } else {
                self.starts.remove(&found.to)
            };
            if let Some(start) = start.filter(|start| *start < found.from) {
                self.starts.insert(found.from, start);
            }
            self.offsets -= found.to.min(run.to).0 - found.from.0;
            if run.to <= found.to {
                return before - self.offsets;
            }
        }
    }

    pub(super) fn contains(&self, offset: Offset) -> bool {
        self.ranges_from(offset)
            .next()
            .is_some_and(|run| run.from == offset)
    }

    /// Adds an offset that is not in the set.
    pub(super) fn insert(&mut self, offset: Offset) {
        debug_assert!(!self.contains(offset), "ranges would overlap");

        let start = self.starts.remove(&offset).unwrap_or(offset);
        let next = self
            .ranges_from(offset)
            .next()
            .filter(|run| run.from == offset.plus(1));
        self.starts
            .insert(next.map_or(offset.plus(1), |run| run.to), start);
        self.offsets += 1;
    }

    pub(super) fn check_invariants(&self) {
        let mut end = Offset(0);
        let mut offset_count = 0;
        for (&to, &from) in &self.starts {
            assert!(end <= from && from < to, "a range is empty, or overlaps");
            offset_count += to.0 - from.0;
            end = to;
        }

        assert_eq!(self.offsets, offset_count, "offsets are miscounted");
    }

    /// Adds all offsets from `from` on.
    pub(crate) fn insert_all_from(&mut self, from: Offset) {
        self.remove(OffsetRange { from, to: END });
        let start = self.starts.remove(&from).unwrap_or(from);
        self.starts.insert(END, start);
        self.offsets += END.0 - from.0;
    }
}
