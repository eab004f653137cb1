//! Decides which segments are rewritten without their acked records.
//!
//! Deleting from a log's front stops at the first unfinished record. Compaction frees the space
//! behind that record.
//!
//! Invariants: once the acks stop, a log shrinks to twice its unfinished records plus
//! [`TOLERATED_WASTE_BYTES`]; a log whose records finish in order and at speed is never compacted;
//! a segment whose unfinished records could not be measured stays; after the first measurement,
//! reads are in proportion to the records that finish.

mod key_order;
mod sizes;

pub use sizes::UnfinishedRecordSizes;

use crate::ids::{MonoMs, Offset, WallMs};
use crate::leases::OffsetRange;
use crate::manifest::SegmentId;
use crate::retention::SizeLimit;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;

/// Disk space that a log may take beyond twice its unfinished records. The rest of the promised 64
/// MiB is for reserved space and the journal.
pub const TOLERATED_WASTE_BYTES: u64 = 32 << 20;
/// The minimum space that a compaction must free, since it costs a Raft read barrier and rules out
/// a downgrade.
const GAIN_MIN_BYTES: u64 = 16 << 20;
/// The minimum space that a compaction must free while producers are refused for lack of space, or
/// soon will be.
const URGENT_GAIN_MIN_BYTES: u64 = 64 << 10;
/// A segment of which at most one part in this many is unfinished is copied early. That adds 6 % to
/// the bytes written.
const CHEAP_SHARE: u64 = 16;
/// While disk space is short, a segment is compacted once 1/N of it is done, where N is this value.
const URGENT_DONE_SHARE: u64 = 8;
/// How long a half-acked segment is left to its consumers, who may finish it and save the copy.
const PATIENCE_MS: u64 = 20_000;
/// Neighbours are merged up to this size, so that the files are few and a nearly full disk has room
/// for the result.
const MERGED_MAX_BYTES: u64 = 4 << 20;
/// A neighbouring segment up to this size is always merged. A larger one is merged only with a
/// segment of at least half its size, so that a record is copied few times.
const TINY_BYTES: u64 = 64 << 10;
/// The retention period is divided into this many time buckets. Only segments of one bucket are
/// merged, because a merged segment expires with its youngest record.
const RETENTION_PARTS: u64 = 32;

/// A segment, and how much of it is unfinished.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentUsage {
    /// The segment.
    pub id: SegmentId,
    /// The offset after the last one that the segment covers.
    pub end: Offset,
    /// The segment's length.
    pub bytes: u64,
    /// The records that the segment holds, damaged ones included.
    pub records: u64,
    /// The number of unfinished records in the segment.
    pub unfinished: u64,
    /// When the segment's last record was stored, at the latest.
    pub stored: WallMs,
}

impl SegmentUsage {
    /// The offsets that the segment covers.
    pub const fn offset_range(&self) -> OffsetRange {
        OffsetRange {
            from: self.id.base,
            to: self.end,
        }
    }

    /// The bytes of the done records, if all records were of one size.
    pub fn estimated_done_bytes(&self) -> u64 {
        crate::retention::estimate_acked_bytes(
            self.bytes,
            self.records.saturating_sub(self.unfinished),
            self.records,
        )
    }

    const fn is_mergeable(&self) -> bool {
        self.id.is_compacted() && self.bytes < MERGED_MAX_BYTES
    }
}

/// The inputs of compaction planning other than the segments: time, disk pressure and retention.
#[derive(Clone, Copy, Debug, Default)]
pub struct PlanningContext {
    /// The current time.
    pub now: MonoMs,
    /// Children, dedup windows, moves or backups need the records from this offset on.
    pub held_from: Offset,
    /// The topic is near a limit of bytes, or the disk is nearly full.
    pub is_short_of_space: bool,
    /// The topic's retention by age.
    pub retention_ms: Option<u64>,
    /// The topic's retention by size.
    pub size_limit: Option<SizeLimit>,
}

/// Plans the compactions of one open log.
#[derive(Debug, Default)]
pub struct CompactionPlanner {
    sizes: BTreeMap<SegmentId, UnfinishedRecordSizes>,
    /// Since when enough of a segment's bytes may have been done for a compaction.
    sparse_since: BTreeMap<SegmentId, MonoMs>,
    /// The number of done offsets at the previous check.
    done: u64,
    /// A record that later ones had overtaken at the previous check is still unfinished.
    has_old_records: bool,
}

/// Adjacent segments that become one.
struct Group {
    offsets: OffsetRange,
    bytes: u64,
    /// The time bucket of the retention period in which these segments were written; `None` without
    /// records or retention.
    period: Option<u64>,
    is_rewritten: bool,
}

impl Group {
    fn merges_with(&self, next: &Self, max_bytes: u64) -> bool {
        self.offsets.to == next.offsets.from
            && self
                .period
                .zip(next.period)
                .is_none_or(|(own, other)| own == other)
            && self.bytes + next.bytes <= max_bytes
            && (self.is_rewritten || self.bytes <= TINY_BYTES.max(2 * next.bytes))
            && (next.is_rewritten || next.bytes <= TINY_BYTES.max(2 * self.bytes))
    }
}

impl CompactionPlanner {
    /// Whether a log of this size is large enough to consider for compaction.
    pub const fn is_log_large_enough(log_bytes: u64) -> bool {
        log_bytes >= URGENT_GAIN_MIN_BYTES
    }

    /// Notes which parts of a measured segment have lost unfinished records. `count` gives those of
    /// a range.
    pub fn recount(&mut self, segment: &SegmentUsage, count: impl Fn(OffsetRange) -> u64) {
        if let Some(sizes) = self.sizes.get_mut(&segment.id) {
            sizes.recount(segment.unfinished, count);
        }
    }

    /// Updates the compaction planner's view of the log. Call it every few seconds.
    pub fn observe_log(
        &mut self,
        segments: &[SegmentUsage],
        frontier: Offset,
        acked_ahead: u64,
        now: MonoMs,
    ) {
        self.has_old_records =
            frontier.0 < core::mem::replace(&mut self.done, frontier.0 + acked_ahead);
        self.sizes.retain(|id, _| {
            segments
                .binary_search_by_key(id, |segment| segment.id)
                .is_ok()
        });
        let sparse = segments
            .iter()
            .filter(|segment| self.is_done_by_share(segment, URGENT_DONE_SHARE));
        let since = |id| self.sparse_since.get(&id).copied().unwrap_or(now);
        self.sparse_since = sparse
            .map(|segment| (segment.id, since(segment.id)))
            .collect();
    }

    /// Whether the active segment is sealed now, so that consumers can finish it before it is
    /// compacted.
    pub fn should_seal_active_segment(&self, active: &SegmentUsage) -> bool {
        self.has_old_records && active.estimated_done_bytes() >= GAIN_MIN_BYTES / 2
    }

    /// A lower bound on the bytes of a segment's unfinished records.
    fn least_bytes(&self, segment: &SegmentUsage) -> u64 {
        if segment.records > 0 && segment.unfinished >= segment.records {
            return segment.bytes;
        }
        let sizes = self.sizes.get(&segment.id);
        let least = sizes.map_or(0, UnfinishedRecordSizes::least_bytes);
        least.min(segment.bytes)
    }

    /// Whether one part in `share` of a segment's bytes may be done.
    fn is_done_by_share(&self, segment: &SegmentUsage, share: u64) -> bool {
        self.least_bytes(segment) <= segment.bytes - segment.bytes / share
    }

    /// The segments that may be worth a rewrite, in offset order.
    pub fn candidate_segments(
        &self,
        segments: &[SegmentUsage],
        conditions: PlanningContext,
    ) -> Vec<SegmentId> {
        let log_bytes: u64 = segments.iter().map(|segment| segment.bytes).sum();
        let unfinished_bytes: u64 = segments
            .iter()
            .map(|segment| self.least_bytes(segment))
            .sum();
        let is_urgent = conditions.is_short_of_space && self.has_old_records;

        let is_due = |segment: &&SegmentUsage| {
            let since = self.sparse_since.get(&segment.id);
            let waited_ms = since.map_or(0, |since| conditions.now.since(*since));
            let is_cheap = self.has_old_records
                && segment.unfinished.saturating_mul(CHEAP_SHARE) <= segment.records
                && self.least_bytes(segment) * CHEAP_SHARE <= segment.bytes;
            let is_overdue = waited_ms >= PATIENCE_MS
                && log_bytes > 2 * unfinished_bytes + TOLERATED_WASTE_BYTES;
            // Half of a segment must be done, or less once space is short and its consumers have
            // had their time.
            let done_share = if is_urgent && waited_ms >= PATIENCE_MS {
                URGENT_DONE_SHARE
            } else {
                2
            };

            segment.end <= conditions.held_from
                && segment.unfinished < segment.records
                && self.is_done_by_share(segment, done_share)
                && waited_ms > 0
                && (is_cheap || is_overdue || is_urgent)
        };

        let due_segments = segments.iter().filter(is_due);
        let gain_bytes: u64 = due_segments
            .clone()
            .map(|segment| segment.bytes - self.least_bytes(segment))
            .sum();
        let gain_min_bytes = if is_urgent {
            URGENT_GAIN_MIN_BYTES
        } else {
            GAIN_MIN_BYTES
        };
        if gain_bytes < gain_min_bytes {
            return Vec::new();
        }

        due_segments.map(|segment| segment.id).collect()
    }

    /// The ranges of a segment whose sizes [`Self::plan`] needs, given the
    /// [candidates](Self::candidate_segments).
    pub fn ranges_to_measure(
        &self,
        segment: &SegmentUsage,
        candidates: &[SegmentId],
    ) -> Vec<OffsetRange> {
        let is_candidate = candidates.binary_search(&segment.id).is_ok();
        match self.sizes.get(&segment.id) {
            Some(sizes) if is_candidate => sizes.uncertain_ranges(),
            None if is_candidate || segment.is_mergeable() => alloc::vec![segment.offset_range()],
            _ => Vec::new(),
        }
    }

    /// Notes the sizes of the unfinished records in one of a sealed segment's
    /// [ranges](Self::ranges_to_measure).
    pub fn set_record_sizes(
        &mut self,
        segment: SegmentId,
        offsets: OffsetRange,
        sizes: UnfinishedRecordSizes,
    ) {
        self.sizes
            .entry(segment)
            .or_default()
            .replace(offsets, sizes);
    }

    /// Forgets the sizes of the segments in a range after a failed read, so that the damaged one is
    /// left out.
    pub fn forget_record_sizes(&mut self, offsets: OffsetRange) {
        self.sizes
            .retain(|id, _| !(offsets.from..offsets.to).contains(&id.base));
    }

    /// The ranges that become one compacted segment each. The smallest come first, and make room
    /// for the others.
    pub fn plan(&self, segments: &[SegmentUsage], conditions: PlanningContext) -> Vec<OffsetRange> {
        let candidates = self.candidate_segments(segments, conditions);
        let period_ms = conditions
            .retention_ms
            .map(|retention_ms| (retention_ms / RETENTION_PARTS).max(1));
        let max_bytes = conditions.size_limit.map_or(MERGED_MAX_BYTES, |limit| {
            MERGED_MAX_BYTES.min(limit.segment_bytes(segments.len()))
        });

        let mut groups: Vec<Group> = Vec::new();
        for segment in segments
            .iter()
            .filter(|segment| segment.end <= conditions.held_from)
        {
            let is_rewritten = candidates.binary_search(&segment.id).is_ok();
            let sizes = self.sizes.get(&segment.id);
            // A segment whose unfinished records were not measured stays as it is.
            let Some(sizes) = sizes.filter(|_| is_rewritten || segment.is_mergeable()) else {
                continue;
            };

            let mut group = Group {
                offsets: segment.offset_range(),
                bytes: sizes.most_bytes(),
                period: period_ms
                    .filter(|_| segment.unfinished > 0)
                    .map(|span_ms| segment.stored.0 / span_ms),
                is_rewritten,
            };
            // A merge makes the group larger, which may let it merge with the one before, too.
            while let Some(previous) =
                groups.pop_if(|previous| previous.merges_with(&group, max_bytes))
            {
                group.offsets.from = previous.offsets.from;
                group.bytes += previous.bytes;
                group.period = group.period.or(previous.period);
                group.is_rewritten = true;
            }
            groups.push(group);
        }

        groups.retain(|group| group.is_rewritten);
        groups.sort_by_key(|group| group.bytes);
        groups.iter().map(|group| group.offsets).collect()
    }
}

#[cfg(test)]
mod tests;
