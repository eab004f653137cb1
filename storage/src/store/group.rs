//! The layout of a group: where its frames and its padding go in the segment file.
//!
//! A group has one frame for each appended batch. Frames have almost any length, but O_DIRECT needs
//! aligned writes, and a power cut can destroy the whole sector that is being written. So a group
//! is padded with zeros, and never shares a sector with the confirmed group before it.
//!
//! A small group is copied into one buffer and padded to a sector. The first group of a segment
//! also carries the segment's header:
//!
//! ```text
//!   0                                                      len = end
//!   +------------------+---------+---------+---------+-------+
//!   | header, if first | frame 0 | frame 1 | frame 2 | zeros |
//!   +------------------+---------+---------+---------+-------+
//!   ^ sector                                                 ^ sector
//! ```
//!
//! A large group is aligned to pages instead, because a long write that starts inside a physical
//! block can take several times as long. A large batch is already in aligned memory, and is written
//! from there without a copy. This divides the group into *runs*, each padded separately:
//!
//! ```text
//!   0       |<------ copied run ------->|<------------ direct run ------------->|
//!   +-------+---------+---------+-------+-----------------------+-------+-------+
//!   |  gap  | frame 0 | frame 1 | zeros | frame 2 (large batch) | zeros | zeros |
//!   +-------+---------+---------+-------+-----------------------+-------+-------+
//!   ^       ^                           ^                               ^       ^
//!   sector  page                        page                          sector   page
//!                                                                      len     end
//! ```
//!
//! The write extends to `end`, but the segment grows only by `len`, and the next group starts
//! there. Recovery cannot tell trailing padding from unused space, so it ends a segment with the
//! sector of the last frame. If the writer counted the rest of the page, a segment's length and
//! digest (the checksum of all its bytes) would change across a crash.
//!
//! [`super::group_writer`] writes the bytes. `tests/disk/large.rs` tests mixtures of runs.

use super::queued::QueuedAppend;
use crate::disk::DiskFile;
use crate::format::frame::frame_len;
use crate::limits::{DIRECT_SLACK_SHARE, PAGE_BYTES, PAGE_GROUP_BYTES, UNFILLED_PAGE_GROUP_BYTES};
use narad_core::manifest::SegmentId;
use std::ops::Range;
use std::rc::Rc;

/// The position of a group in the active segment.
pub(crate) struct GroupPosition {
    pub(crate) file: Rc<DiskFile>,
    /// The start of the group; 0 in a new segment, whose header is written with the group.
    pub(crate) pos: u64,
    /// The segment's id, if this group creates it.
    pub(crate) new_segment: Option<SegmentId>,
}

/// The positions of a group's frames, relative to the group's start.
pub(crate) struct Layout {
    pub(super) runs: Vec<Run>,
    /// The end of the last frame's sector. The segment grows by this many bytes.
    pub(crate) len: usize,
    /// The end of the trailing padding.
    pub(crate) end: usize,
    /// The length of the leading gap if it is not written, because the file has zeros there.
    pub(super) skipped: usize,
    /// The number of zeros that are written to fill sectors and pages.
    pub(super) padding: usize,
}

/// An aligned part of a group. It starts at byte `at` of the group, and `len` includes its padding.
/// Frames are identified by their index in the group.
pub(super) enum Run {
    /// Frames that are copied into write buffers. `frames` is empty if the run holds only the
    /// segment's header or the leading gap.
    Copied {
        at: usize,
        len: usize,
        frames: Range<usize>,
    },
    /// One frame that is written from the memory of its batch.
    Direct { at: usize, len: usize, frame: usize },
}

impl Run {
    pub(super) const fn len(&self) -> usize {
        match self {
            Self::Copied { len, .. } | Self::Direct { len, .. } => *len,
        }
    }
}

impl Layout {
    /// Lays out a group at `place`. The file is known to hold written zeros from the end of the
    /// previous group up to position `filled_end`.
    pub(crate) fn of(
        group: &[QueuedAppend],
        place: &GroupPosition,
        filled_end: u64,
        io_chunk_bytes: usize,
    ) -> Self {
        let sector = place.file.sector();
        debug_assert!(place.pos.is_multiple_of(sector));

        let frames = group
            .iter()
            .map(|pending| frame_len(pending.batch.payload_len()));
        let frames_bytes: usize = frames.sum();

        // In space that was never written, the file system clears the rest of a partial page with
        // an extra write. Page alignment therefore pays off for smaller groups there.
        let is_overwrite = place.pos + frames_bytes as u64 <= filled_end;
        let page_threshold = if is_overwrite {
            PAGE_GROUP_BYTES
        } else {
            UNFILLED_PAGE_GROUP_BYTES
        };
        let alignment = if frames_bytes < page_threshold {
            sector
        } else {
            PAGE_BYTES
        };

        let mut builder = LayoutBuilder {
            group_pos: place.pos,
            alignment,
            at: 0,
            frames_end: 0,
            runs: Vec::with_capacity(1),
            open_run: None,
        };

        // The header may share a sector with the first frames, because a new segment holds no
        // confirmed bytes that a torn write could destroy.
        let mut header_bytes = 0;
        if place.new_segment.is_some() {
            header_bytes = place.file.block() as usize;
            builder.begin_with(header_bytes);
        }

        // There is a gap if this group is page-aligned and the previous group ended inside a page.
        // The digest counts the gap as zeros, so it is written unless the zeros are already there.
        let gap_bytes = (place.pos.next_multiple_of(alignment) - place.pos) as usize;
        let mut skipped = 0;
        if gap_bytes > 0 {
            if place.pos + gap_bytes as u64 <= filled_end {
                skipped = gap_bytes;
                builder.at = gap_bytes;
            } else {
                builder.begin_with(gap_bytes);
                builder.close_run();
            }
        }

        // A direct frame is a single buffer. A frame well above the size limit of a disk request
        // is copied instead, which splits it into chunks.
        let max_direct_bytes = io_chunk_bytes + io_chunk_bytes / DIRECT_SLACK_SHARE;
        for (frame, pending) in group.iter().enumerate() {
            let frame_bytes = frame_len(pending.batch.payload_len());
            if pending.batch.is_aligned() && frame_bytes <= max_direct_bytes {
                builder.add_direct(frame, frame_bytes);
            } else {
                builder.add_copied(frame, frame_bytes);
            }
        }

        let len = builder.frames_end.next_multiple_of(sector as usize);
        builder.close_run();
        let written_bytes: usize = builder.runs.iter().map(Run::len).sum();
        debug_assert_eq!(skipped + written_bytes, builder.at, "runs leave a gap");

        Self {
            len,
            end: builder.at,
            skipped,
            padding: written_bytes - header_bytes - frames_bytes,
            runs: builder.runs,
        }
    }
}

/// Places frames one after another, and collects them into runs.
struct LayoutBuilder {
    /// The group's position in the file. All other positions are relative to this position.
    group_pos: u64,
    alignment: u64,
    /// The position of the next byte.
    at: usize,
    /// The end of the last frame, without the padding of its run.
    frames_end: usize,
    runs: Vec<Run>,
    open_run: Option<OpenRun>,
}

/// A copied run that can still take more frames.
struct OpenRun {
    at: usize,
    frames: Range<usize>,
}

impl LayoutBuilder {
    /// Opens the first run with bytes that belong to no frame: the segment's header or the gap.
    fn begin_with(&mut self, prefix_bytes: usize) {
        self.open_run = Some(OpenRun {
            at: 0,
            frames: 0..0,
        });
        self.at = prefix_bytes;
    }

    fn add_copied(&mut self, frame: usize, frame_bytes: usize) {
        let run = self.open_run.get_or_insert(OpenRun {
            at: self.at,
            frames: frame..frame,
        });
        if run.frames.is_empty() {
            run.frames.start = frame;
        }
        run.frames.end = frame + 1;

        self.at += frame_bytes;
        self.frames_end = self.at;
    }

    fn add_direct(&mut self, frame: usize, frame_bytes: usize) {
        // The frame has a buffer of its own, and O_DIRECT needs both ends of a buffer aligned.
        self.close_run();
        let at = self.at;
        self.at += frame_bytes;
        self.frames_end = self.at;
        self.align();

        let len = self.at - at;
        self.runs.push(Run::Direct { at, len, frame });
    }

    /// Pads and ends the open run, if there is one.
    fn close_run(&mut self) {
        self.align();
        if let Some(OpenRun { at, frames }) = self.open_run.take() {
            let len = self.at - at;
            self.runs.push(Run::Copied { at, len, frames });
        }
    }

    /// Advances to the next aligned position of the file. Rounding `at` alone would be wrong,
    /// because the group itself may start inside a page.
    fn align(&mut self) {
        let file_pos = self.group_pos + self.at as u64;
        self.at = (file_pos.next_multiple_of(self.alignment) - self.group_pos) as usize;
    }
}
