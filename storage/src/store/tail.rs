//! The last groups as they are on the disk, kept in memory while a move wants them.

use super::Segment;
use narad_core::manifest::SegmentId;
use narad_core::moves::tail::{BufferedLogTail, HANDOFF_TAIL_MAX_BYTES};

#[derive(Debug, Default)]
pub(crate) struct KeptTail {
    is_wanted: bool,
    groups: Option<BufferedLogTail>,
}

impl KeptTail {
    /// Starts or stops keeping groups, and forgets those that were kept.
    pub(crate) fn set_wanted(&mut self, is_wanted: bool) {
        self.is_wanted = is_wanted;
        self.groups = None;
    }

    pub(super) fn wants_group(&self, len: usize) -> bool {
        self.is_wanted && len <= HANDOFF_TAIL_MAX_BYTES
    }

    /// Adds a durable group. One whose bytes were not kept leaves a gap, so the earlier ones go.
    pub(super) fn push(&mut self, segment: SegmentId, from: u64, bytes: Option<Vec<u8>>) {
        let before = self.groups.take();
        self.groups = bytes.and_then(|bytes| {
            let group = BufferedLogTail {
                segment,
                from,
                bytes,
            };
            before
                .into_iter()
                .chain([group])
                .reduce(BufferedLogTail::with_group_appended)
        });
    }

    /// What a copy that ends at `staged` lacks of the active segment, if all of that is kept.
    pub(crate) fn after(
        &self,
        staged: (SegmentId, u64),
        active: &Segment,
    ) -> Option<BufferedLogTail> {
        let tail = self.groups.as_ref()?;
        let is_current =
            (active.id, active.totals.len) == (tail.segment, tail.segment_byte_range().to);
        tail.part_missing_at_target(staged).filter(|_| is_current)
    }
}
