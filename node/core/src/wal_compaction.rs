//! Decides which segments of an ingress WAL are rewritten without their delivered entries.
//!
//! One entry that waits for an absent owner keeps its whole segment from being deleted. Compaction
//! frees the rest of that segment. The [planner of partitions](crate::compaction) does not fit: it
//! waits many seconds for consumers, and does not count the padding around small entries.
//!
//! Counts say nothing about bytes, so a segment's waiting entries are *measured* first, by reading
//! them. That happens only when the segment *rests*: none of its entries has left for a while.
//!
//! Invariants: a WAL shrinks to twice its waiting entries plus a few segments; while its oldest
//! entries leave and half of its cap is free, nothing is measured or rewritten; a damaged segment
//! stays as it is.

use crate::ids::{MonoMs, Offset};
use crate::leases::OffsetRange;
use crate::manifest::SegmentId;
use alloc::vec::Vec;

/// The rest before a segment's first measurement. Healthy owners take their entries sooner.
pub const FIRST_REST_MS: u64 = 50;
/// The rest before a further measurement, so that a pause in a drain causes none.
const LATER_REST_MS: u64 = 5_000;
/// The same while less than half of the cap is free.
const URGENT_REST_MS: u64 = 200;
/// A WAL whose oldest entry has left within this time is draining.
const DRAINING_MS: u64 = 1_000;
/// The pause after a failed compaction.
const RETRY_MS: u64 = 1_000;
/// The number of full segments that a WAL keeps as they are, so that a short outage costs nothing.
const TOLERATED_SEGMENTS: u64 = 2;
/// So many sparse segments share the syncs of one compaction. More would delay the free space.
pub const SEGMENTS_PER_COMPACTION: usize = 4;
/// The header and the padding of a compacted segment, which no rewrite frees.
const FILE_OVERHEAD_BYTES: u64 = 8 << 10;

/// A sealed segment of a WAL.
#[derive(Clone, Copy, Debug)]
pub struct WalSegment {
    /// The segment.
    pub id: SegmentId,
    /// The offset after the last one that the segment covers.
    pub end: Offset,
    /// The segment's length.
    pub bytes: u64,
    /// The number of entries that it holds.
    pub entries: u64,
    /// The number of entries that are not done.
    pub waiting: u64,
    /// It has lost entries, and is kept for the operator.
    pub is_damaged: bool,
}

/// The state of a WAL.
#[derive(Clone, Debug)]
pub struct WalUsage {
    /// The sealed segments, in offset order. Deleted segments leave gaps.
    pub segments: Vec<WalSegment>,
    /// The offset of the oldest entry that is not done.
    pub frontier: Offset,
    /// The size of a full segment.
    pub segment_bytes: u64,
    /// The most bytes that the WAL may hold.
    pub cap_bytes: u64,
}

impl WalUsage {
    fn bytes(&self) -> u64 {
        self.segments.iter().map(|segment| segment.bytes).sum()
    }
}

/// Work that the planner asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WalCompactionStep {
    /// Read the waiting entries of one segment, and call [`WalCompactionPlanner::measured`].
    Measure(OffsetRange),
    /// Replace these segments by one that holds only their waiting entries.
    Compact(OffsetRange),
}

/// What is known of the size of a segment's waiting entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Size {
    Unmeasured,
    Outdated,
    Bytes(u64),
    Unreadable,
}

#[derive(Clone, Copy, Debug)]
struct Observed {
    segment: WalSegment,
    resting_since: MonoMs,
    size: Size,
}

impl Observed {
    const fn new(segment: WalSegment, now: MonoMs) -> Self {
        let size = match segment.id.is_compacted() && segment.waiting == segment.entries {
            true => Size::Bytes(segment.bytes),
            false => Size::Unmeasured,
        };

        Self {
            segment,
            resting_since: now,
            size,
        }
    }

    const fn offsets(&self) -> OffsetRange {
        OffsetRange {
            from: self.segment.id.base,
            to: self.segment.end,
        }
    }

    /// The bytes that a rewrite would keep, if the segment may be rewritten.
    const fn kept_bytes(&self) -> Option<u64> {
        match self.size {
            Size::Bytes(bytes) if !self.segment.is_damaged => Some(bytes),
            _ => None,
        }
    }

    /// Whether a rewrite frees half of the segment, or a quarter if space is short.
    fn is_sparse(&self, is_urgent: bool) -> bool {
        let share = if is_urgent { 4 } else { 2 };
        let gain_min_bytes = FILE_OVERHEAD_BYTES.max(self.segment.bytes / share);

        self.kept_bytes()
            .is_some_and(|kept| kept + gain_min_bytes <= self.segment.bytes)
    }

    fn needs_measurement(&self, now: MonoMs, is_urgent: bool) -> bool {
        let rest_ms = match self.size {
            Size::Unmeasured => FIRST_REST_MS,
            Size::Outdated if is_urgent => URGENT_REST_MS,
            Size::Outdated => LATER_REST_MS,
            Size::Bytes(_) | Size::Unreadable => return false,
        };

        self.segment.waiting > 0 && now.since(self.resting_since) >= rest_ms
    }
}

/// Plans the compactions of one open WAL.
#[derive(Debug, Default)]
pub struct WalCompactionPlanner {
    /// In offset order.
    segments: Vec<Observed>,
    frontier: Option<Offset>,
    frontier_moved_at: MonoMs,
    retry_at: MonoMs,
}

impl WalCompactionPlanner {
    /// Looks at the WAL, and returns what to do now.
    pub fn next_step(&mut self, usage: &WalUsage, now: MonoMs) -> Option<WalCompactionStep> {
        self.observe(usage, now);

        let is_urgent = usage.bytes() > usage.cap_bytes / 2;
        let is_draining = now.since(self.frontier_moved_at) < DRAINING_MS;
        let is_small = usage.bytes() <= TOLERATED_SEGMENTS * usage.segment_bytes;
        if now < self.retry_at || (!is_urgent && (is_draining || is_small)) {
            return None;
        }

        // The first segment of a draining WAL is about to be deleted.
        let segments = self.segments.get(usize::from(is_draining)..)?;
        let sparse_count = segments
            .iter()
            .filter(|seen| seen.is_sparse(is_urgent))
            .count();
        let unmeasured = segments
            .iter()
            .find(|seen| seen.needs_measurement(now, is_urgent));

        match unmeasured {
            Some(seen) if sparse_count < SEGMENTS_PER_COMPACTION => {
                Some(WalCompactionStep::Measure(seen.offsets()))
            }
            _ => first_group(segments, usage.segment_bytes, is_urgent)
                .map(WalCompactionStep::Compact),
        }
    }

    /// Notes the bytes of a segment's waiting entries, or `None` if they could not be read.
    pub fn measured(&mut self, offsets: OffsetRange, bytes: Option<u64>) {
        self.set_size(offsets, bytes.map_or(Size::Unreadable, Size::Bytes));
    }

    /// Has the segments of a failed compaction measured again, so that a damaged one is left out.
    pub fn compaction_failed(&mut self, offsets: OffsetRange, now: MonoMs) {
        self.set_size(offsets, Size::Unmeasured);
        self.retry_at = now.plus_ms(RETRY_MS);
    }

    fn set_size(&mut self, offsets: OffsetRange, size: Size) {
        for seen in &mut self.segments {
            if (offsets.from..offsets.to).contains(&seen.segment.id.base) {
                seen.size = size;
            }
        }
    }

    fn observe(&mut self, usage: &WalUsage, now: MonoMs) {
        if self.frontier.replace(usage.frontier) != Some(usage.frontier) {
            self.frontier_moved_at = now;
        }

        let earlier = core::mem::take(&mut self.segments);
        for &segment in &usage.segments {
            let mut seen = Observed::new(segment, now);

            if let Ok(at) = earlier.binary_search_by_key(&segment.id, |seen| seen.segment.id) {
                if earlier[at].segment.waiting == segment.waiting {
                    seen = Observed {
                        segment,
                        ..earlier[at]
                    };
                } else if earlier[at].size != Size::Unmeasured {
                    seen.size = Size::Outdated;
                }
            }
            self.segments.push(seen);
        }
    }
}

/// The first sparse segment, with the neighbours that join it in a file of at most `max_bytes`.
fn first_group(segments: &[Observed], max_bytes: u64, is_urgent: bool) -> Option<OffsetRange> {
    let first = segments.iter().position(|seen| seen.is_sparse(is_urgent))?;
    let mut offsets = segments[first].offsets();
    let mut bytes = segments[first].kept_bytes()?;

    // A dense neighbour joins only a group of at least half its size. Each rewrite of an entry then
    // makes its file half as large again, so the entry is rewritten only a few times.
    let mut joins = |neighbour: &&Observed| {
        let fits = |kept: &u64| {
            let is_small = *kept <= 2 * bytes.max(FILE_OVERHEAD_BYTES);
            bytes + kept <= max_bytes && (is_small || neighbour.is_sparse(is_urgent))
        };

        let joined_bytes = neighbour.kept_bytes().filter(fits);
        bytes += joined_bytes.unwrap_or(0);
        joined_bytes.is_some()
    };

    let later = segments[first + 1..]
        .iter()
        .take(SEGMENTS_PER_COMPACTION - 1);
    if let Some(last) = later.take_while(&mut joins).last() {
        offsets.to = last.offsets().to;
    }
    if let Some(earliest) = segments[..first].iter().rev().take_while(&mut joins).last() {
        offsets.from = earliest.offsets().from;
    }
    Some(offsets)
}

#[cfg(test)]
mod tests;
