//! A set of offsets stored as ranges, for the waiting entries of a WAL.
//!
//! After a long outage, millions of waiting entries may each lie between two delivered ones. So the
//! ranges are packed into chunks, where each takes two or three bytes.
//!
//! Invariants: no chunk is empty, and chunks do not overlap.

use std::collections::BTreeMap;
use std::ops::Range;

/// Each change unpacks and packs a whole chunk, so chunks are small.
const CHUNK_RANGES_MAX: usize = 256;

/// Encodes ascending ranges, each as its distance from the one before and its length.
pub(super) fn pack(ranges: &[Range<u64>]) -> Vec<u8> {
    let mut end = 0;
    let steps = Vec::from_iter(ranges.iter().map(|range| {
        let distance = range.start - std::mem::replace(&mut end, range.end);
        (distance, range.end - range.start)
    }));

    postcard::to_allocvec(&steps).expect("integers and lists can be encoded")
}

/// Decodes the result of [`pack`]. Other bytes give `None`, or some ascending ranges.
pub(super) fn unpack(bytes: &[u8]) -> Option<Vec<Range<u64>>> {
    let steps: Vec<(u64, u64)> = postcard::from_bytes(bytes).ok()?;

    let mut ranges = Vec::with_capacity(steps.len());
    let mut end = 0_u64;
    for (distance, len) in steps {
        let start = end.checked_add(distance)?;
        end = start.checked_add(len)?;
        ranges.push(start..end);
    }
    Some(ranges)
}

/// Adds a range that follows all others, and joins it to the last one if they touch.
pub(super) fn push_range(ranges: &mut Vec<Range<u64>>, range: Range<u64>) {
    match ranges.last_mut() {
        _ if range.is_empty() => {}
        Some(last) if last.end >= range.start => last.end = last.end.max(range.end),
        _ => ranges.push(range),
    }
}

/// The parts of `ranges` that lie outside `removed`. Both must ascend.
pub(super) fn without(ranges: &[Range<u64>], mut removed: &[Range<u64>]) -> Vec<Range<u64>> {
    let mut kept = Vec::with_capacity(ranges.len());

    for range in ranges {
        let mut from = range.start;
        while let Some(next) = removed.first().filter(|next| next.start < range.end) {
            push_range(&mut kept, from..next.start);
            from = from.max(next.end);
            if next.end > range.end {
                break;
            }
            removed = &removed[1..];
        }
        push_range(&mut kept, from..range.end);
    }
    kept
}

fn offset_count(ranges: &[Range<u64>]) -> u64 {
    ranges.iter().map(|range| range.end - range.start).sum()
}

#[derive(Debug)]
struct Chunk {
    first: u64,
    count: u64,
    packed: Box<[u8]>,
}

impl Chunk {
    fn ranges(&self) -> Vec<Range<u64>> {
        unpack(&self.packed).expect("it was packed here")
    }

    fn within(&self, span: Range<u64>) -> impl Iterator<Item = Range<u64>> {
        let ranges = self.ranges().into_iter();
        ranges
            .map(move |range| range.start.max(span.start)..range.end.min(span.end))
            .filter(|range| !range.is_empty())
    }
}

/// Maps the last offset of each chunk to the chunk.
#[derive(Debug, Default)]
pub(super) struct RangeSet(BTreeMap<u64, Chunk>);

impl RangeSet {
    /// Adds a range that follows all others.
    pub(super) fn push(&mut self, range: Range<u64>) {
        let last = self.0.pop_last();
        let mut ranges = last.map(|(_, chunk)| chunk.ranges()).unwrap_or_default();

        push_range(&mut ranges, range);
        self.insert_chunks(&ranges);
    }

    /// Removes ascending ranges, and returns how many of their offsets the set had.
    pub(super) fn remove(&mut self, mut removed: &[Range<u64>]) -> u64 {
        let mut removed_count = 0;
        let mut from = 0;

        while let Some(next) = removed.first()
            && let Some((&last, chunk)) = self.0.range(from.max(next.start)..).next()
        {
            let kept = without(&chunk.ranges(), removed);
            removed_count += chunk.count - offset_count(&kept);
            self.0.remove(&last);
            self.insert_chunks(&kept);

            from = last + 1;
            removed = &removed[removed.partition_point(|range| range.end <= from)..];
        }
        removed_count
    }

    /// Splits evenly, so that a chunk which keeps growing leaves no tiny ones behind.
    fn insert_chunks(&mut self, ranges: &[Range<u64>]) {
        if ranges.is_empty() {
            return;
        }

        let chunk_count = ranges.len().div_ceil(CHUNK_RANGES_MAX);
        for part in ranges.chunks(ranges.len().div_ceil(chunk_count)) {
            let chunk = Chunk {
                first: part[0].start,
                count: offset_count(part),
                packed: pack(part).into(),
            };
            self.0.insert(part[part.len() - 1].end - 1, chunk);
        }
    }

    pub(super) fn first(&self) -> Option<u64> {
        self.0.values().next().map(|chunk| chunk.first)
    }

    fn chunks(&self, span: Range<u64>) -> impl Iterator<Item = (&u64, &Chunk)> {
        let later = self.0.range(span.start..);
        later.take_while(move |(_, chunk)| chunk.first < span.end)
    }

    /// The set's ranges, cut to a span.
    pub(super) fn within(&self, span: Range<u64>) -> impl Iterator<Item = Range<u64>> {
        self.chunks(span.clone())
            .flat_map(move |(_, chunk)| chunk.within(span.clone()))
    }

    /// The number of the set's offsets in a span.
    pub(super) fn count(&self, span: Range<u64>) -> u64 {
        let count_in = |(last, chunk): (&u64, &Chunk)| {
            if span.contains(&chunk.first) && span.contains(last) {
                return chunk.count;
            }
            offset_count(&Vec::from_iter(chunk.within(span.clone())))
        };
        self.chunks(span.clone()).map(count_in).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(24))]
        #[test]
        fn ranges_behave_as_a_set_of_offsets(
            rounds in vec((0_u64..4_000, 0_u64..2_000, vec((0_u64..6, 0_u64..4), 0..900)), 1..6),
        ) {
            let mut ranges = RangeSet::default();
            let mut set = BTreeSet::new();

            for (round, (from, len, steps)) in (0..).zip(rounds) {
                let appended = round * 3_000..round * 3_000 + 2_999 + from % 2;
                ranges.push(appended.clone());
                set.extend(appended);

                let steps = [vec![(from, len % 2 * len)], steps].concat();
                let removed = unpack(&postcard::to_allocvec(&steps).unwrap()).unwrap();
                let offsets = removed.iter().cloned().flatten();
                let removed_count = offsets.filter(|offset| set.remove(offset)).count();
                prop_assert_eq!(ranges.remove(&removed), removed_count as u64);
                prop_assert_eq!(ranges.first(), set.first().copied());

                for span in [0..u64::MAX, len..len + from, from..from + 1] {
                    let expected = set.range(span.clone()).copied();
                    prop_assert_eq!(ranges.count(span.clone()), expected.clone().count() as u64);
                    prop_assert!(ranges.within(span).flatten().eq(expected));
                }
            }
        }
    }

    #[test]
    fn a_lone_waiting_entry_takes_a_few_bytes() {
        let mut set = RangeSet::default();
        for first in (0..3_000).step_by(3) {
            set.push(first..first + 3);
            set.remove(&[first..first + 1, first + 2..first + 3]);
        }

        let chunk_bytes = |chunk: &Chunk| chunk.packed.len() + 2 * size_of::<Chunk>();
        assert!(set.0.values().map(chunk_bytes).sum::<usize>() < 3 * 1_000);
    }
}
