//! A set of offsets stored as ranges, for the done entries of a WAL.
//!
//! Invariants: ranges never touch, so a pending entry lies between any two of them. The WAL's cap
//! therefore bounds their number. Only `drop_below` removes offsets.

use std::collections::BTreeMap;

/// Maps the start of each range to its end.
#[derive(Debug, Default)]
pub(super) struct RangeSet(BTreeMap<u64, u64>);

impl RangeSet {
    /// Adds `from..until` and returns the number of new offsets.
    pub(super) fn add(&mut self, from: u64, until: u64) -> u64 {
        if from >= until {
            return 0;
        }
        let new = until - from - self.count(from, until);
        let mut begin = from;
        let mut end = until;
        if let Some((before, its_end)) = self.at_or_before(from)
            && its_end >= from
        {
            begin = before;
            end = end.max(its_end);
        }
        while let Some((&next, &its_end)) = self.0.range(begin..=end).next() {
            self.0.remove(&next);
            end = end.max(its_end);
        }
        self.0.insert(begin, end);
        new
    }

    fn at_or_before(&self, at: u64) -> Option<(u64, u64)> {
        let run = self.0.range(..=at).next_back();
        run.map(|(begin, end)| (*begin, *end))
    }

    /// The range that holds `at`.
    pub(super) fn around(&self, at: u64) -> Option<(u64, u64)> {
        self.at_or_before(at).filter(|(_, end)| *end > at)
    }

    /// The ranges, ascending.
    pub(super) fn iter(&self) -> impl Iterator<Item = (u64, u64)> {
        self.0.iter().map(|(begin, end)| (*begin, *end))
    }

    /// The end of the range that holds `at`.
    pub(super) fn end_of(&self, at: u64) -> Option<u64> {
        self.around(at).map(|(_, end)| end)
    }

    /// Whether the set holds all of `from..until`.
    pub(super) fn covers(&self, from: u64, until: u64) -> bool {
        from >= until || self.end_of(from).is_some_and(|end| end >= until)
    }

    /// The number of offsets of `from..until` in the set.
    pub(super) fn count(&self, from: u64, until: u64) -> u64 {
        if from >= until {
            return 0;
        }
        let first = self.end_of(from).map_or(0, |end| end.min(until) - from);
        let others = self.0.range(from + 1..until);
        first
            + others
                .map(|(begin, end)| end.min(&until) - begin)
                .sum::<u64>()
    }

    /// Removes the ranges that end at or before `at`.
    pub(super) fn drop_below(&mut self, at: u64) {
        while let Some(first) = self.0.first_entry()
            && *first.get() <= at
        {
            first.remove();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::RangeSet;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    proptest! {
        #[test]
        fn ranges_behave_as_a_set_of_offsets(adds in prop::collection::vec((0_u64..60, 0_u64..9), 0..40)) {
            let mut ranges = RangeSet::default();
            let mut set = BTreeSet::new();
            for (from, len) in adds {
                let before = set.len();
                set.extend(from..from + len);
                prop_assert_eq!(ranges.add(from, from + len), (set.len() - before) as u64);
            }
            for from in 0..70 {
                let run = (from..).take_while(|at| set.contains(at)).count() as u64;
                prop_assert_eq!(ranges.end_of(from), (run > 0).then_some(from + run));
                for until in from..72 {
                    let count = set.range(from..until).count() as u64;
                    prop_assert_eq!(ranges.count(from, until), count);
                    prop_assert_eq!(ranges.covers(from, until), count == until - from);
                }
            }
            let gaps = set.iter().filter(|at| !set.contains(&(*at + 1))).count();
            prop_assert_eq!(ranges.0.len(), gaps);
            ranges.drop_below(30);
            prop_assert_eq!(ranges.count(30, 99), set.range(30..).count() as u64);
            prop_assert!(ranges.0.values().all(|end| *end > 30));
        }
    }
}
