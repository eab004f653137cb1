//! The last bytes of a moving partition. The source keeps them in memory and sends them with its
//! final manifest, so that the freeze waits for no disk read and no further round trip.
//!
//! Invariants: a tail holds durable bytes only, as they are on the disk (P3). It stands for a range
//! only if it is exactly that range, and is verified like any other bytes.

use super::target::SegmentByteRange;
use crate::manifest::SegmentId;
use alloc::vec::Vec;

/// The most log bytes that a move's source sends along with its final manifest. More would delay
/// the other calls on its connection.
pub const HANDOFF_TAIL_MAX_BYTES: usize = 512 << 10;
/// The time from the source's last report until it stops appending, with room for a slow disk:
/// three rounds of syncs and a Raft entry.
const HANDOFF_MS: u64 = 50;
/// Space for the block padding of a slow writer's group commits.
const TAIL_MIN_BYTES: u64 = 16 << 10;

const _: () = assert!(super::convergence::HARMLESS_TAIL_BYTES <= HANDOFF_TAIL_MAX_BYTES as u64);

/// Consecutive bytes at the end of a segment.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct BufferedLogTail {
    /// The segment that holds the buffered bytes.
    pub segment: SegmentId,
    /// The position of the first buffered byte in its segment.
    pub from: u64,
    /// The buffered end of the segment file.
    pub bytes: Vec<u8>,
}

impl BufferedLogTail {
    /// The byte range of the segment that this buffer covers.
    pub fn segment_byte_range(&self) -> SegmentByteRange {
        SegmentByteRange {
            segment: self.segment,
            from: self.from,
            to: self.from.saturating_add(self.bytes.len() as u64),
        }
    }

    /// Appends a synced group commit to the buffered log tail. The buffer has at most twice
    /// [`HANDOFF_TAIL_MAX_BYTES`], so old bytes are seldom moved.
    #[must_use]
    pub fn with_group_appended(mut self, group: Self) -> Self {
        if (group.segment, group.from) != (self.segment, self.segment_byte_range().to) {
            return group;
        }
        if self.bytes.len() + group.bytes.len() > 2 * HANDOFF_TAIL_MAX_BYTES {
            let old = self.bytes.len().saturating_sub(HANDOFF_TAIL_MAX_BYTES);
            self.bytes.drain(..old);
            self.from += old as u64;
        }
        self.bytes.extend(group.bytes);
        self
    }

    /// The buffered bytes that a move's target lacks, if the buffer has all of them. `staged` is
    /// the target's last segment with its length.
    pub fn part_missing_at_target(&self, staged: (SegmentId, u64)) -> Option<Self> {
        let from = if staged.0 == self.segment {
            staged.1
        } else {
            0
        };
        let skipped = usize::try_from(from.checked_sub(self.from)?).ok()?;
        let bytes = self.bytes.get(skipped..)?;
        (1..=HANDOFF_TAIL_MAX_BYTES)
            .contains(&bytes.len())
            .then(|| Self {
                segment: self.segment,
                from,
                bytes: bytes.to_vec(),
            })
    }
}

/// The disk space that a move's target prepares for the last bytes to copy. An idle partition gets
/// none, which saves a write.
pub fn estimate_handoff_tail_bytes(lag_bytes: u64, write_bytes_per_s: u64) -> u64 {
    let written = write_bytes_per_s.saturating_mul(HANDOFF_MS).div_ceil(1_000);
    match lag_bytes.saturating_add(written) {
        0 => 0,
        bytes => bytes
            .saturating_add(TAIL_MIN_BYTES)
            .min(HANDOFF_TAIL_MAX_BYTES as u64),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{Epoch, Offset};

    fn piece(base: u64, from: u64, to: u64) -> BufferedLogTail {
        let segment = SegmentId {
            base: Offset(base),
            epoch: Epoch(1),
        };
        BufferedLogTail {
            segment,
            from,
            bytes: (from..to).map(|at| (at % 251) as u8).collect(),
        }
    }

    #[test]
    fn a_tail_is_bounded_and_is_given_whole_or_not_at_all() {
        let mut tail = piece(0, 0, 0);
        for end in (1..30).map(|groups| groups * 100_000) {
            tail = tail.with_group_appended(piece(0, end - 100_000, end));
            assert!(tail.bytes.len() <= 2 * HANDOFF_TAIL_MAX_BYTES);
            let from = end.saturating_sub(HANDOFF_TAIL_MAX_BYTES as u64);
            assert!(tail.part_missing_at_target((tail.segment, from)) == Some(piece(0, from, end)));
            for beyond in [from.wrapping_sub(1), end, end + 1] {
                assert!(
                    tail.part_missing_at_target((tail.segment, beyond))
                        .is_none()
                );
            }
        }
    }

    #[test]
    fn a_gap_or_a_new_segment_begins_a_new_tail() {
        let old = piece(0, 0, 9);
        let staged = (piece(0, 0, 0).segment, 5);
        assert_eq!(
            old.clone()
                .with_group_appended(piece(0, 10, 20))
                .part_missing_at_target(staged),
            None
        );
        assert_eq!(
            old.with_group_appended(piece(7, 0, 20))
                .part_missing_at_target(staged),
            Some(piece(7, 0, 20))
        );
    }
}
