//! The incremental verifier of a segment's bytes, used by recovery, staging, scrub and `verify`.
//!
//! Invariants: whatever the sizes of the input chunks, the scanner reports each intact frame once
//! and every place where frames are damaged or missing, and keeps the running digest. It trusts
//! only checksums and never panics.

use crate::format::FormatError;
use crate::format::batch::STAMP_BYTES;
use crate::format::frame::{FRAME_MAGIC, FrameHeader};
use crate::format::list::Totals;
use crate::format::segment::{SegmentHeader, SegmentIdent};
use crate::format::{crc, u32_at, u64_at};
use crate::limits::{
    DERIVE_CRC_MIN_BYTES, FORMAT_VERSION, FRAME_ALIGN_BYTES, FRAME_HEADER_BYTES,
    SEGMENT_HEADER_BYTES,
};
use narad_core::ids::{Offset, WallMs};

/// A range of a segment in which bytes are damaged or records are missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hole {
    /// The totals before the hole; `before.len` is its position.
    pub before: Totals,
    /// The position at which intact bytes resume.
    pub to: u64,
    /// First offset that is missing.
    pub from: Offset,
    /// The offset at which records resume, if known.
    pub until: Option<Offset>,
}

/// A finding of a scan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScanEvent {
    /// An intact frame, whose header is at `pos`.
    Frame {
        /// Position of the header.
        pos: u64,
        /// The header.
        header: FrameHeader,
        /// The totals before this frame.
        before: Totals,
    },
    /// Damaged or missing frames.
    Hole(Hole),
    /// An intact frame that repeats earlier offsets; its records are ignored.
    Repeated {
        /// Position of the header.
        pos: u64,
        /// The header.
        header: FrameHeader,
    },
}

/// Finds the hole at which the tail of the newest segment is torn, given that all offsets below
/// `durable` were synced. A torn tail was never acked and is cut off; an earlier hole is damage and
/// stays.
pub fn torn_tail(holes: &[Hole], durable: Offset) -> Option<Hole> {
    holes
        .iter()
        .find(|hole| hole.from >= durable && hole.until != Some(hole.from))
        .copied()
}

/// Why the bytes cannot be scanned at all.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ScanError {
    /// The segment was written by a newer version.
    #[error("format version {0} is newer than this program knows")]
    Newer(u32),
    /// The header names another segment.
    #[error("the bytes are of {0}")]
    Foreign(SegmentIdent),
}

#[derive(Clone, Debug)]
enum State {
    /// Before the segment header.
    Start,
    /// Between frames, where zero padding is skipped.
    Frames,
    Payload {
        header: FrameHeader,
        pos: u64,
        left: usize,
        pad: usize,
        /// The checksum of the payload so far. A long payload's is derived at its end; until then
        /// this is the digest before it.
        crc: u32,
        before: Totals,
    },
}

/// Whether a payload's checksum is derived from the digest, which saves a second pass over its
/// bytes.
const fn is_derived(header: &FrameHeader) -> bool {
    header.payload_len as usize >= DERIVE_CRC_MIN_BYTES
}

/// Verifies a segment's bytes incrementally and reports [`ScanEvent`]s.
#[derive(Clone, Debug)]
pub struct FrameScanner {
    ident: SegmentIdent,
    seed: u32,
    state: State,
    carry: Vec<u8>,
    pos: u64,
    digest: u32,
    edge: Totals,
    hole_start: Option<Totals>,
    max_durable_end: Offset,
    header_damaged: bool,
    /// The last bytes of the current payload, if it has a due time there.
    stamp: [u8; STAMP_BYTES],
}

impl FrameScanner {
    /// Scans from the start of the segment.
    pub fn new(ident: SegmentIdent) -> Self {
        Self {
            ident,
            seed: ident.seed(),
            state: State::Start,
            carry: Vec::new(),
            pos: 0,
            digest: 0,
            edge: Totals::empty(ident.id.base),
            hole_start: None,
            max_durable_end: Offset(0),
            header_damaged: false,
            stamp: [0; STAMP_BYTES],
        }
    }

    /// Resumes at `done`, a frame boundary that an earlier scan reached.
    pub fn resume(ident: SegmentIdent, done: Totals) -> Self {
        let mut scanner = Self::new(ident);
        if done.len > 0 {
            scanner.state = State::Frames;
            scanner.pos = done.len;
            scanner.digest = done.digest;
            scanner.edge = done;
        }
        scanner
    }

    /// Bytes fed so far, including those before the point of resumption.
    pub fn fed(&self) -> u64 {
        self.pos + self.carry.len() as u64
    }

    /// CRC32C of all bytes fed.
    pub fn digest(&self) -> u32 {
        crc::append(self.digest, &self.carry)
    }

    /// Offset after the last frame, intact or with at least an intact header.
    pub const fn end(&self) -> Offset {
        self.edge.end
    }

    /// The totals up to the end of the last frame with an intact header.
    pub const fn edge(&self) -> &Totals {
        &self.edge
    }

    /// The totals over all bytes fed, as if the segment ended here.
    pub fn totals(&self) -> Totals {
        Totals {
            len: self.fed(),
            digest: self.digest(),
            ..self.edge
        }
    }

    /// Highest durable end that any intact header names.
    pub const fn max_durable_end(&self) -> Offset {
        self.max_durable_end
    }

    /// Whether the segment header was unreadable, so that the given identity is unconfirmed.
    pub const fn header_damaged(&self) -> bool {
        self.header_damaged
    }

    /// Whether the bytes fed end between two frames.
    pub fn between_frames(&self) -> bool {
        matches!(self.state, State::Frames) && self.carry.is_empty() && self.hole_start.is_none()
    }

    /// Bytes that the current frame still needs; 0 between frames or inside a header.
    pub const fn until_frame_end(&self) -> u64 {
        match self.state {
            State::Payload { left, pad, .. } => (left + pad) as u64,
            State::Start | State::Frames => 0,
        }
    }

    /// The position and the header of the frame inside which the bytes fed end.
    pub(crate) const fn open_frame(&self) -> Option<(u64, FrameHeader)> {
        match self.state {
            State::Payload { pos, header, .. } => Some((pos, header)),
            State::Start | State::Frames => None,
        }
    }

    /// Scans the next bytes.
    ///
    /// # Errors
    /// [`ScanError`] when the header is of another segment or a newer version; the scanner is then
    /// unusable.
    pub fn feed(&mut self, data: &[u8], sink: &mut dyn FnMut(ScanEvent)) -> Result<(), ScanError> {
        let mut position = 0;
        while position < data.len() {
            if let State::Payload { .. } = self.state {
                position += self.payload(&data[position..], sink);
                continue;
            }

            let rest = &data[position..];
            if self.carry.is_empty() {
                let consumed = self.window(rest, sink)?;
                if consumed == 0 {
                    // Too few bytes to parse; keep them for the next chunk.
                    self.carry.extend_from_slice(rest);
                    position = data.len();
                } else {
                    position += consumed;
                }
                continue;
            }

            // A header straddles two chunks: examine it in the carry, then count the bytes used
            // from this chunk.
            let carried = self.carry.len();
            let added = rest
                .len()
                .min(FRAME_HEADER_BYTES.saturating_sub(carried))
                .max(1);
            self.carry.extend_from_slice(&rest[..added]);
            let window = std::mem::take(&mut self.carry);
            let consumed = self.window(&window, sink)?;

            if consumed == 0 {
                // The header is still incomplete.
                self.carry = window;
                position += added;
            } else if consumed >= carried {
                // The carry is used up, and the scan goes on in this chunk.
                position += consumed - carried;
            } else {
                // Only a part of the old carry was consumed; the rest stays for the next round.
                self.carry = window[consumed..].to_vec();
                position += added;
            }
        }
        Ok(())
    }

    /// Ends the scan and reports an incomplete frame as a hole.
    pub fn finish(&mut self, sink: &mut dyn FnMut(ScanEvent)) {
        match self.state {
            State::Payload { before, .. } => {
                let hole_start = *self.hole_start.get_or_insert(before);
                sink(ScanEvent::Hole(Hole {
                    before: hole_start,
                    to: self.fed(),
                    from: hole_start.end,
                    until: None,
                }));
            }
            State::Start | State::Frames => {
                let has_partial_header = self.carry.iter().any(|byte| *byte != 0);
                let hole_start = match self.hole_start {
                    None if has_partial_header => Some(self.edge),
                    hole_start => hole_start,
                };
                if let Some(before) = hole_start {
                    sink(ScanEvent::Hole(Hole {
                        before,
                        to: self.fed(),
                        from: before.end,
                        until: None,
                    }));
                }
            }
        }
    }

    fn consume(&mut self, bytes: &[u8]) {
        self.digest = crc::append(self.digest, bytes);
        self.pos += bytes.len() as u64;
    }

    /// Parses the bytes at `self.pos`. Returns the number consumed, or 0 if more are needed.
    fn window(
        &mut self,
        window: &[u8],
        sink: &mut dyn FnMut(ScanEvent),
    ) -> Result<usize, ScanError> {
        if let State::Start = self.state {
            return self.segment_header(window);
        }

        if window.len() < FRAME_ALIGN_BYTES {
            return Ok(0);
        }
        let blank_bytes = window
            .chunks_exact(FRAME_ALIGN_BYTES)
            .take_while(|word| u64_at(word, 0) == 0)
            .count()
            * FRAME_ALIGN_BYTES;
        if blank_bytes > 0 {
            self.consume(&window[..blank_bytes]);
            return Ok(blank_bytes);
        }

        if u32_at(window, 0) == FRAME_MAGIC {
            if window.len() < FRAME_HEADER_BYTES {
                return Ok(0);
            }
            if let Some(header) = FrameHeader::decode(window, self.seed) {
                self.begin_frame(header, &window[..FRAME_HEADER_BYTES], sink);
                return Ok(FRAME_HEADER_BYTES);
            }
            // As a hole it could be cut off with a torn tail.
            if FrameHeader::is_newer(window, self.seed) {
                return Err(ScanError::Newer(FORMAT_VERSION + 1));
            }
        }

        // Neither padding nor an intact header: a hole begins here, or goes on.
        self.hole_start.get_or_insert(self.edge);
        self.consume(&window[..FRAME_ALIGN_BYTES]);
        Ok(FRAME_ALIGN_BYTES)
    }

    fn segment_header(&mut self, window: &[u8]) -> Result<usize, ScanError> {
        if window.len() < SEGMENT_HEADER_BYTES {
            return Ok(0);
        }
        match SegmentHeader::decode(window) {
            Ok(header) if header.ident == self.ident => {}
            Ok(header) => return Err(ScanError::Foreign(header.ident)),
            Err(FormatError::Newer(version)) => return Err(ScanError::Newer(version)),
            Err(FormatError::Damaged(_)) => self.header_damaged = true,
        }
        self.state = State::Frames;
        self.consume(&window[..SEGMENT_HEADER_BYTES]);
        self.edge.len = self.pos;
        self.edge.digest = self.digest;
        Ok(SEGMENT_HEADER_BYTES)
    }

    /// Enters the payload of a frame whose header is intact, and reports a hole before it.
    fn begin_frame(&mut self, header: FrameHeader, bytes: &[u8], sink: &mut dyn FnMut(ScanEvent)) {
        let pos = self.pos;
        self.max_durable_end = self.max_durable_end.max(header.durable_end);
        let hole_start = self.hole_start.take();
        if header.base > self.edge.end || (hole_start.is_some() && header.base == self.edge.end) {
            // Bytes were lost, or whole frames are missing although the bytes between are blank.
            sink(ScanEvent::Hole(Hole {
                before: hole_start.unwrap_or(self.edge),
                to: pos,
                from: self.edge.end,
                until: Some(header.base),
            }));
            self.edge = Totals {
                len: pos,
                digest: self.digest,
                end: header.base,
                missing: self.edge.missing + (header.base.0 - self.edge.end.0),
                ..self.edge
            };
        }

        self.consume(bytes);
        let len = header.payload_len as usize;
        self.state = State::Payload {
            header,
            pos,
            left: len,
            pad: header.total_len() as usize - FRAME_HEADER_BYTES - len,
            crc: if is_derived(&header) {
                self.digest
            } else {
                self.seed
            },
            before: self.edge,
        };

        if len == 0 && self.pad_left() == 0 {
            self.end_frame(sink);
        }
    }

    const fn pad_left(&self) -> usize {
        match self.state {
            State::Payload { pad, .. } => pad,
            State::Start | State::Frames => 0,
        }
    }

    /// Consumes bytes of the current frame's payload and padding, and returns how many.
    fn payload(&mut self, data: &[u8], sink: &mut dyn FnMut(ScanEvent)) -> usize {
        let State::Payload {
            header,
            left,
            pad,
            crc,
            ..
        } = &mut self.state
        else {
            return 0;
        };

        let body_len = data.len().min(*left);
        if header.has_due_stamp {
            // The stamp ends the payload, so keep the last bytes seen.
            let stamp_len = body_len.min(STAMP_BYTES);
            self.stamp.rotate_left(stamp_len);
            self.stamp[STAMP_BYTES - stamp_len..]
                .copy_from_slice(&data[body_len - stamp_len..body_len]);
        }

        self.digest = crc::append(self.digest, &data[..body_len]);
        self.pos += body_len as u64;
        *left -= body_len;
        if !is_derived(header) {
            *crc = crc::append(*crc, &data[..body_len]);
        } else if body_len > 0 && *left == 0 {
            *crc = crc::reseed(self.digest, *crc, self.seed, header.payload_len as usize);
        }

        let padding_len = (data.len() - body_len).min(*pad);
        *pad -= padding_len;
        let is_complete = *left == 0 && *pad == 0;
        self.consume(&data[body_len..body_len + padding_len]);

        if is_complete {
            self.end_frame(sink);
        }
        body_len + padding_len
    }

    /// Adds the frame that has just ended to the totals, and reports it as intact, repeated or
    /// damaged.
    fn end_frame(&mut self, sink: &mut dyn FnMut(ScanEvent)) {
        let State::Payload {
            header,
            pos,
            crc,
            before,
            ..
        } = std::mem::replace(&mut self.state, State::Frames)
        else {
            return;
        };

        self.edge.len = self.pos;
        self.edge.digest = self.digest;
        if header.base < self.edge.end {
            sink(ScanEvent::Repeated { pos, header });
            return;
        }

        let count = u64::from(header.record_count);
        self.edge.end = header.end();
        self.edge.has_extras |= header.has_extras;
        self.edge.has_ids |= header.has_ids;
        if crc != header.payload_crc {
            self.edge.missing += count;
            sink(ScanEvent::Hole(Hole {
                before,
                to: self.pos,
                from: header.base,
                until: Some(header.end()),
            }));
            return;
        }

        self.edge.records += count;
        self.edge.first_time = self.edge.first_time.min(header.first_time);
        self.edge.last_time = self.edge.last_time.max(header.last_time);
        if header.has_due_stamp {
            self.edge.last_due = self.edge.last_due.max(WallMs(u64_at(&self.stamp, 0)));
        }
        sink(ScanEvent::Frame {
            pos,
            header,
            before,
        });
    }
}
