//! Compares staged segments with the source's manifest, to find the bytes to keep and the bytes to
//! copy.
//!
//! Invariants: a staged segment counts only if the source has it under the same identity, at least
//! as long, and with the same digest at the same length. Followed bytes are left out until a
//! manifest covers them.

use super::{Divergence, SegmentByteRange};
use crate::ids::Offset;
use crate::manifest::{Manifest, SegmentId, SegmentState, find_segment, pair_segments};
use alloc::vec::Vec;

/// How the staged bytes relate to the source's, as far as the manifest shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StagedCopyComparison {
    /// Digests are equal wherever lengths are equal. Only the source can verify shorter staged
    /// prefixes.
    Prefix {
        /// The number of staged segments that are shorter than the source's.
        ask: usize,
    },
    /// The source has deleted or compacted some of the staged segments.
    Stale,
    /// The staged bytes differ from the source's log.
    Diverged,
}

fn find(manifest: &Manifest, id: SegmentId) -> Option<&SegmentState> {
    find_segment(&manifest.segments, id)
}

fn is_stale(manifest: &Manifest, segment: &SegmentState) -> bool {
    let is_deleted = segment.end <= manifest.start
        && manifest
            .segments
            .first()
            .is_none_or(|first| segment.id < first.id);

    // Segments do not overlap, so only the last that begins at or before this one can replace it.
    let segments = &manifest.segments;
    let before = &segments[..segments.partition_point(|own| own.id.base <= segment.id.base)];
    let is_replaced = before
        .last()
        .is_some_and(|own| own.id.replaces(own.end, segment.id) && segment.end <= own.end);

    (is_deleted || is_replaced) && find(manifest, segment.id).is_none()
}

/// Whether the staged segment has bytes that the source wrote after this manifest.
pub(super) fn is_ahead(manifest: &Manifest, segment: &SegmentState) -> bool {
    manifest.segments.last().is_some_and(|last| {
        let has_grown = !last.sealed && segment.durable_len > last.durable_len;
        segment.id > last.id || (segment.id == last.id && has_grown)
    })
}

pub(super) fn compare_with_source_manifest(
    manifest: &Manifest,
    staged: &[SegmentState],
) -> StagedCopyComparison {
    let mut ask = 0;
    let mut stale = false;
    for segment in staged.iter().filter(|s| s.durable_len > 0) {
        match find(manifest, segment.id) {
            None if is_stale(manifest, segment) => stale = true,
            None => return StagedCopyComparison::Diverged,
            Some(own) if own.durable_len < segment.durable_len => {
                return StagedCopyComparison::Diverged;
            }
            Some(own) if own.durable_len > segment.durable_len => ask += 1,
            Some(own) if own.digest != segment.digest => return StagedCopyComparison::Diverged,
            Some(_) => {}
        }
    }

    if stale {
        StagedCopyComparison::Stale
    } else {
        StagedCopyComparison::Prefix { ask }
    }
}

pub(super) fn is_sealed_at_source(manifest: &Manifest, id: SegmentId) -> bool {
    find(manifest, id).is_some_and(|own| own.sealed)
}

fn is_equal_at_source(manifest: &Manifest, segment: &SegmentState) -> bool {
    find(manifest, segment.id)
        .is_some_and(|own| own.durable_len == segment.durable_len && own.digest == segment.digest)
}

/// Whether a source whose log differs from the staged one may lack the last staged records. A
/// sealed segment that still has all its offsets has rather decayed.
pub(super) fn may_source_lack_staged_end(manifest: &Manifest, staged: &[SegmentState]) -> bool {
    let Some(last) = staged.iter().rfind(|segment| segment.durable_len > 0) else {
        return false;
    };

    let is_covered = find(manifest, last.id).is_some_and(|own| own.sealed && own.end >= last.end);
    !is_covered && !is_equal_at_source(manifest, last)
}

/// Whether an owner still has the records that an ended move has staged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AbandonedStaging {
    /// It has them, or has deleted them as finished.
    Held,
    /// It has them if its segment begins with this staged one.
    HeldIfPrefix(SegmentState, Divergence),
    /// Its disk has gone back in time.
    Lost(Divergence),
}

impl AbandonedStaging {
    /// A log that went back in time differs from some offset on, so the last segment decides.
    pub fn compare(manifest: &Manifest, staged: &[SegmentState]) -> Self {
        let Some(last) = staged.iter().rfind(|segment| segment.durable_len > 0) else {
            return Self::Held;
        };

        let divergence = find_divergence(manifest, staged);
        match compare_with_source_manifest(manifest, &[*last]) {
            StagedCopyComparison::Stale | StagedCopyComparison::Prefix { ask: 0 } => Self::Held,
            StagedCopyComparison::Prefix { .. } => Self::HeldIfPrefix(*last, divergence),
            StagedCopyComparison::Diverged => Self::Lost(divergence),
        }
    }
}

/// Finds the first staged segment that is not known to be the source's.
pub(super) fn find_divergence(manifest: &Manifest, staged: &[SegmentState]) -> Divergence {
    let first = staged
        .iter()
        .find(|segment| !is_equal_at_source(manifest, segment));

    first.map_or_else(Divergence::default, |segment| Divergence {
        from: segment.id.base,
        at_source: find(manifest, segment.id).copied(),
    })
}

/// Staged segments that the source has lost in whole or in part, or has sealed with other contents.
/// The source's disk may have lost data that is staged here.
pub(super) fn lost_or_changed_at_source(
    manifest: &Manifest,
    staged: &[SegmentState],
) -> Vec<SegmentId> {
    let contradicts = |s: &&SegmentState| match find(manifest, s.id) {
        None => !is_stale(manifest, s),
        Some(own) if own.sealed => {
            let equal = own.durable_len == s.durable_len && own.digest == s.digest;
            !equal && own.durable_len <= s.durable_len
        }
        Some(own) => own.end < s.end,
    };
    let nonempty = staged.iter().filter(|s| s.durable_len > 0);
    nonempty.filter(contradicts).map(|s| s.id).collect()
}

/// The partly copied segments, whose bytes only the source can verify.
pub(super) fn prefixes_to_verify(
    manifest: &Manifest,
    staged: &[SegmentState],
) -> Vec<SegmentState> {
    staged
        .iter()
        .filter(|s| s.durable_len > 0)
        .filter(|s| find(manifest, s.id).is_some_and(|own| own.durable_len > s.durable_len))
        .copied()
        .collect()
}

/// Staged segments that the source still keeps.
pub(super) fn segments_retained_by_source(
    manifest: &Manifest,
    staged: &[SegmentState],
) -> Vec<SegmentId> {
    staged
        .iter()
        .filter(|s| !is_stale(manifest, s))
        .map(|s| s.id)
        .collect()
}

/// The ranges left to copy, in order.
pub(super) fn ranges_to_copy(
    manifest: &Manifest,
    staged: &[SegmentState],
) -> Vec<SegmentByteRange> {
    pair_segments(&manifest.segments, staged)
        .map(|(segment, staged)| SegmentByteRange {
            segment: segment.id,
            from: staged.map_or(0, |staged| staged.durable_len),
            to: segment.durable_len,
        })
        .filter(|range| range.from < range.to)
        .collect()
}

/// Keeps the first `max_bytes` of the ranges.
pub(super) fn limit_ranges_to_bytes(ranges: &mut Vec<SegmentByteRange>, mut max_bytes: u64) {
    ranges.retain_mut(|range| {
        let len = max_bytes.min(range.to - range.from);
        range.to = range.from + len;
        max_bytes -= len;
        len > 0
    });
}

/// Bytes left to copy. The lengths come from a peer, so their sum may overflow.
pub(super) fn bytes_left_to_copy(manifest: &Manifest, staged: &[SegmentState]) -> u64 {
    let ranges = ranges_to_copy(manifest, staged);
    let lens = ranges.iter().map(|range| range.to - range.from);
    lens.fold(0, u64::saturating_add)
}

/// The offset after the last staged record, if the segments are contiguous from `start`; `None` if
/// there is a hole.
pub(super) fn contiguous_end_offset(start: Offset, staged: &[SegmentState]) -> Option<Offset> {
    let mut nonempty = staged.iter().filter(|s| s.durable_len > 0);
    let Some(first) = nonempty.next() else {
        return Some(start);
    };
    if first.id.base > start {
        return None;
    }
    let mut end = first.end;
    for segment in nonempty {
        if segment.id.base != end {
            return None;
        }
        end = segment.end;
    }
    Some(end)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::Epoch;
    use alloc::vec;

    fn segment(base: u64, len: u64, digest: u32, end: u64) -> SegmentState {
        SegmentState {
            id: SegmentId {
                base: Offset(base),
                epoch: Epoch(1),
            },
            durable_len: len,
            digest,
            end: Offset(end),
            sealed: false,
        }
    }

    fn manifest(start: u64, segments: Vec<SegmentState>) -> Manifest {
        Manifest {
            segments,
            start: Offset(start),
            ..Manifest::default()
        }
    }

    #[test]
    fn only_the_source_can_vouch_for_a_shorter_prefix() {
        let m = manifest(0, vec![segment(0, 100, 7, 10), segment(10, 80, 8, 14)]);
        let staged = [segment(0, 100, 7, 10), segment(10, 40, 99, 12)];
        assert_eq!(
            compare_with_source_manifest(&m, &staged),
            StagedCopyComparison::Prefix { ask: 1 }
        );
        assert_eq!(prefixes_to_verify(&m, &staged), vec![staged[1]]);
        assert_eq!(bytes_left_to_copy(&m, &staged), 40);
        assert_eq!(
            ranges_to_copy(&m, &staged),
            vec![SegmentByteRange {
                segment: staged[1].id,
                from: 40,
                to: 80
            }]
        );
    }

    #[test]
    fn segments_that_were_compacted_since_are_copied_again_and_leave_a_hole_until_then() {
        let staged = [0, 10, 20, 30].map(|base| segment(base, 100, 7, base + 10));
        let compacted = SegmentState {
            id: SegmentId::compacted(Offset(10), 1),
            ..segment(10, 8, 9, 30)
        };
        let m = manifest(0, vec![staged[0], compacted, staged[3]]);

        assert_eq!(
            (
                compare_with_source_manifest(&m, &staged),
                lost_or_changed_at_source(&m, &staged)
            ),
            (StagedCopyComparison::Stale, vec![])
        );

        let left = [staged[0], staged[3]];
        assert_eq!(
            segments_retained_by_source(&m, &staged),
            left.map(|segment| segment.id)
        );
        assert_eq!(
            (
                bytes_left_to_copy(&m, &left),
                contiguous_end_offset(m.start, &left)
            ),
            (8, None)
        );
        assert_eq!(
            contiguous_end_offset(m.start, &m.segments),
            Some(Offset(40))
        );
    }

    #[test]
    fn another_digest_length_or_identity_is_another_copy() {
        let m = manifest(0, vec![segment(0, 100, 7, 10)]);
        assert_eq!(
            compare_with_source_manifest(&m, &[segment(0, 100, 6, 10)]),
            StagedCopyComparison::Diverged
        );
        assert_eq!(
            compare_with_source_manifest(&m, &[segment(0, 120, 7, 12)]),
            StagedCopyComparison::Diverged
        );
        assert_eq!(
            compare_with_source_manifest(&m, &[segment(3, 10, 7, 12)]),
            StagedCopyComparison::Diverged
        );
        assert_eq!(
            compare_with_source_manifest(&m, &[]),
            StagedCopyComparison::Prefix { ask: 0 }
        );
    }

    #[test]
    fn only_sealed_or_lost_segments_count_as_decayed() {
        let sealed = |base, len, digest, end| SegmentState {
            sealed: true,
            ..segment(base, len, digest, end)
        };
        let own = vec![
            sealed(0, 100, 7, 10),
            sealed(10, 100, 8, 20),
            sealed(20, 100, 9, 30),
            segment(30, 100, 10, 40),
        ];
        let m = manifest(0, own);
        let staged = [
            segment(0, 100, 7, 10),
            segment(10, 100, 88, 20),
            segment(20, 60, 99, 26),
            segment(30, 100, 1, 40),
            segment(40, 100, 1, 50),
        ];

        // A shorter prefix needs the source's check, and the active segment may have been truncated
        // and rewritten. A segment missing from the manifest is lost at the source.
        assert_eq!(
            lost_or_changed_at_source(&m, &staged),
            vec![staged[1].id, staged[4].id]
        );
        assert!(is_sealed_at_source(&m, staged[2].id) && !is_sealed_at_source(&m, staged[3].id));
    }

    #[test]
    fn segments_that_retention_deleted_at_the_source_are_dropped() {
        let m = manifest(10, vec![segment(10, 50, 7, 20)]);
        let staged = [segment(0, 100, 6, 10), segment(10, 50, 7, 20)];
        assert_eq!(
            compare_with_source_manifest(&m, &staged),
            StagedCopyComparison::Stale
        );
        assert_eq!(segments_retained_by_source(&m, &staged), vec![staged[1].id]);
    }

    #[test]
    fn a_hole_covers_nothing() {
        assert_eq!(contiguous_end_offset(Offset(5), &[]), Some(Offset(5)));
        let whole = [segment(0, 10, 1, 10), segment(10, 10, 1, 15)];
        assert_eq!(contiguous_end_offset(Offset(5), &whole), Some(Offset(15)));
        let hole = [segment(0, 10, 1, 8), segment(10, 10, 1, 15)];
        assert_eq!(contiguous_end_offset(Offset(5), &hole), None);
        assert_eq!(
            contiguous_end_offset(Offset(5), &[segment(6, 10, 1, 8)]),
            None
        );
    }
}
