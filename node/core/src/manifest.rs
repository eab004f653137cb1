//! Manifests: the description of a partition's segments and offsets that its owner sends to a
//! move's target.
//!
//! Invariants: a manifest speaks only of durable bytes, and lists segments in offset order without
//! a gap; two nodes that agree on (segment, length, digest) hold the same bytes below that length.

use crate::fanout::Cursor;
use crate::ids::{Epoch, HandoffId, MoveId, Offset, Origin, WallMs};
use crate::leases::OffsetRange;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

/// Names one segment file of a partition. Ordered by base offset, then epoch: an empty segment
/// that an ended epoch left behind sorts before its successor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SegmentId {
    /// Offset of the first record that the segment holds or would hold.
    pub base: Offset,
    /// Epoch under which the segment was made. A compacted segment has the top bit set, and its
    /// generation in the others.
    pub epoch: Epoch,
}

impl SegmentId {
    /// No epoch reaches this bit, so a compacted segment sorts after the one with its base that it
    /// replaces.
    const COMPACTED: u64 = 1 << 63;

    /// The identity of a compacted segment.
    pub const fn compacted(base: Offset, generation: u64) -> Self {
        Self {
            base,
            epoch: Epoch(Self::COMPACTED | generation),
        }
    }

    /// How often the records from this base were compacted; `None` for a segment that appends have
    /// written.
    pub const fn generation(self) -> Option<u64> {
        self.epoch.0.checked_sub(Self::COMPACTED)
    }

    /// Whether compaction wrote the segment.
    pub const fn is_compacted(self) -> bool {
        self.generation().is_some()
    }

    /// The id of the segment that a compaction starting at this segment writes; `None` if the
    /// generation would overflow.
    #[must_use]
    pub fn next_generation(self) -> Option<Self> {
        let next = self.generation().unwrap_or(0) + 1;
        (next < Self::COMPACTED).then(|| Self::compacted(self.base, next))
    }

    /// Whether this segment, which ends at `end`, has taken the place of `other`. Compaction never
    /// splits a segment, so one that begins inside another is the older.
    pub fn replaces(self, end: Offset, other: Self) -> bool {
        self.is_compacted()
            && match other.base == self.base {
                true => other < self,
                false => (self.base..end).contains(&other.base),
            }
    }
}

/// One segment as its owner describes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SegmentState {
    /// The segment's id.
    pub id: SegmentId,
    /// Bytes of the file that are durable; a multiple of the logical block.
    pub durable_len: u64,
    /// CRC32C of the bytes `0..durable_len`.
    pub digest: u32,
    /// Offset after the last record below `durable_len`.
    pub end: Offset,
    /// Whether the segment is sealed, and so takes no more appends.
    pub sealed: bool,
}

/// Finds a segment among some that are in offset order.
pub fn find_segment(segments: &[SegmentState], id: SegmentId) -> Option<&SegmentState> {
    let index = segments.binary_search_by_key(&id, |segment| segment.id);
    index.ok().map(|index| &segments[index])
}

/// Each of `segments`, with the one of `others` that has its id. Both are in offset order, so one
/// walk pairs them: a partition can have thousands, and a freeze waits for this.
pub fn pair_segments<'a>(
    segments: &'a [SegmentState],
    others: &'a [SegmentState],
) -> impl Iterator<Item = (&'a SegmentState, Option<&'a SegmentState>)> {
    let mut others = others.iter().peekable();
    segments.iter().map(move |segment| {
        while others.next_if(|other| other.id < segment.id).is_some() {}
        (segment, others.next_if(|other| other.id == segment.id))
    })
}

/// A partition as its owner describes it at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Manifest {
    /// Every segment that holds records at or above `start`, in offset order.
    pub segments: Vec<SegmentState>,
    /// Retention's lower bound: the first offset that may be read.
    pub start: Offset,
    /// Exclusive bound of what consumers may see.
    pub hwm: Offset,
    /// The consumers' committed offset.
    pub frontier: Offset,
    /// The ranges acked above the frontier.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub acked: Vec<OffsetRange>,
    /// When the last record of each segment was stored. A segment without an entry counts as stored
    /// on arrival.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub stored: Vec<(SegmentId, WallMs)>,
    /// Each child topic's fan-out position in this partition.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub cursors: Vec<Cursor>,
    /// For each ingress WAL, the highest sequence number appended from it, by which resent records
    /// are dropped.
    pub marks: Vec<Origin>,
    /// Visibility fence still standing at the owner: records from `.0` up to `.1` are hidden until
    /// an append passes `.1`.
    pub fence: Option<(Offset, Offset)>,
}

impl Manifest {
    /// Durable bytes in all segments.
    pub fn total_bytes(&self) -> u64 {
        let lens = self.segments.iter().map(|s| s.durable_len);
        lens.fold(0, u64::saturating_add)
    }

    /// Offset after the last durable record, visible or not.
    pub fn end(&self) -> Offset {
        self.segments.last().map_or(self.hwm, |s| s.end)
    }
}

/// Records which move installed a partition copy. The directory keeps it until the outcome of the
/// ownership change is known (rule R3).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct InstallMark {
    /// The move that made the copy.
    pub move_id: MoveId,
    /// The handoff during which the source sent its final manifest; `None` for a forced promotion.
    pub handoff_id: Option<HandoffId>,
}

impl InstallMark {
    /// The mark of a copy that is renamed into place, until the source's final state is durable
    /// (R15). No handoff has the id 0.
    pub const fn no_capture(move_id: MoveId) -> Self {
        Self {
            move_id,
            handoff_id: Some(HandoffId(0)),
        }
    }

    /// Whether the copy includes the source's final state.
    pub fn is_captured(self) -> bool {
        self != Self::no_capture(self.move_id)
    }
}
