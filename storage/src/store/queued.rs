//! The appends that wait for their group, and their results.

use crate::error::AppendError;
use crate::format::batch::Batch;
use crate::format::frame::frame_len;
use crate::format::list::{Marks, bound_marks};
use crate::limits::PAGE_BYTES;
use futures::channel::oneshot;
use narad_core::ids::{Offset, Origin, WalId, WalSeq};
use std::collections::VecDeque;

/// The offsets of appended records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AppendedRange {
    /// The offset of the first record.
    pub base: Offset,
    /// The offset after the last record.
    pub end: Offset,
}

/// The assigned offsets, and a receiver that completes when the records are durable (`None` for an
/// empty batch).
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
    group
        .iter()
        .any(|append| append.batch.encoding().has_extras)
}

/// The appends that wait for the writer. Their offsets are consecutive, and at most one writer
/// runs.
#[derive(Debug, Default)]
pub(crate) struct AppendQueue {
    appends: VecDeque<QueuedAppend>,
    /// The sum of their payloads.
    bytes: usize,
    next: Offset,
    /// Marks of everything that is queued, in flight or durable.
    marks: Marks,
    has_writer: bool,
}

impl AppendQueue {
    /// The offset of the next append.
    pub(crate) const fn next(&self) -> Offset {
        self.next
    }

    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn mark(&self, wal: WalId) -> WalSeq {
        self.marks.get(&wal).map_or(WalSeq(0), |mark| mark.0)
    }

    /// Whether no append is queued or in flight.
    pub(super) fn is_idle(&self) -> bool {
        self.appends.is_empty() && !self.has_writer
    }

    /// Gives a batch its offsets. Only an empty queue takes more than `limit` bytes.
    pub(super) fn push(
        &mut self,
        batch: Batch,
        origin: Option<Origin>,
        limit: usize,
    ) -> Result<Submission, AppendError> {
        if self.bytes + batch.payload_len() > limit && !self.appends.is_empty() {
            let queued = self.bytes;
            return Err(AppendError::Busy { queued, limit });
        }

        let base = self.next;
        let end = self.next.plus(batch.len() as u64);
        let (done, receiver) = oneshot::channel();
        self.next = end;
        self.bytes += batch.payload_len();
        if let Some(origin) = origin {
            raise_mark(&mut self.marks, origin, end);
        }

        self.appends.push_back(QueuedAppend {
            base,
            batch,
            origin,
            done,
        });
        Ok((AppendedRange { base, end }, Some(receiver)))
    }

    /// Returns whether the caller has to start the writer.
    pub(super) const fn start_writer(&mut self) -> bool {
        !std::mem::replace(&mut self.has_writer, true)
    }

    /// Takes the first append, and further ones up to `max_bytes`. If there is none, the writer has
    /// to end.
    pub(super) fn next_group(&mut self, max_bytes: usize) -> Vec<QueuedAppend> {
        debug_assert!(self.has_writer, "a second writer could start");

        let mut group = Vec::new();
        let mut bytes = 0;
        while let Some(next) = self.appends.front() {
            if bytes > 0 && bytes + next.batch.payload_len() > max_bytes {
                break;
            }
            bytes += next.batch.payload_len();
            group.extend(self.appends.pop_front());
        }
        debug_assert!(
            group.is_sorted_by(|a: &QueuedAppend, b| a.end() == b.base),
            "the offsets of a group are consecutive"
        );

        self.bytes -= bytes;
        self.has_writer = !group.is_empty();
        group
    }

    pub(super) fn take_all(&mut self) -> VecDeque<QueuedAppend> {
        self.bytes = 0;
        std::mem::take(&mut self.appends)
    }

    pub(super) fn restart(&mut self, next: Offset, marks: Marks) {
        assert!(self.appends.is_empty(), "queued appends have their offsets");
        self.next = next;
        self.marks = marks;
    }
}

/// Raises the mark of the origin's sender. A new sender drops the marks that it succeeds.
pub(crate) fn raise_mark(marks: &mut Marks, origin: Origin, end: Offset) {
    // The marks of a capture come without an offset, so they are newer than no other.
    if end > Offset(0) && !marks.contains_key(&origin.wal) {
        marks.retain(|sender, (_, at)| !(origin.wal.succeeds(*sender) && *at < end));
    }

    let mark = marks.entry(origin.wal).or_default();
    mark.0 = mark.0.max(origin.seq);
    mark.1 = mark.1.max(end);
    bound_marks(marks);
}
