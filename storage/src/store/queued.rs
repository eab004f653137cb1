//! An append that waits for its group, and its result.

use crate::error::AppendError;
use crate::format::batch::Batch;
use crate::format::frame::frame_len;
use crate::limits::PAGE_BYTES;
use futures::channel::oneshot;
use narad_core::ids::{Offset, Origin};

/// The offsets of appended records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AppendedRange {
    /// The offset of the first record.
    pub base: Offset,
    /// The offset after the last record.
    pub end: Offset,
}

/// The assigned offsets, and a receiver that completes when the records are durable (`None` for an empty batch).
pub(crate) type Submission = (
    AppendedRange,
    Option<oneshot::Receiver<Result<(), AppendError>>>,
);

#[derive(Debug)]
pub(crate) struct QueuedAppend {
    pub(crate) base: Offset,
    pub(crate) batch: Batch,
    pub(crate) origin: Option<Origin>,
    pub(super) done: oneshot::Sender<Result<(), AppendError>>,
}

impl QueuedAppend {
    pub(super) fn end(&self) -> Offset {
        Offset(self.base.0 + self.batch.len() as u64)
    }

    /// The frame's length, plus the padding that may precede a page-aligned frame.
    pub(super) fn room(&self) -> usize {
        let before = if self.batch.is_aligned() {
            PAGE_BYTES as usize
        } else {
            0
        };
        frame_len(self.batch.payload_len()) + before
    }
}

/// Whether a group needs a segment of version 2.
pub(crate) fn has_extras(group: &[QueuedAppend]) -> bool {
    group.iter().any(|one| one.batch.encoding().has_extras)
}
