//! The files of a partition's journal: frames that each hold one update of its lease table.
//!
//! Invariants: a frame names its copy and starts on a block of its own. A frame that cannot be read
//! is passed over, which costs redeliveries at most.

use super::list::MAX_END;
use super::segment::Owner;
use super::update::decode_update;
use super::{put, u32_at, u64_at};
use crate::format::crc;
use crate::limits::JOURNAL_MAX_BYTES;
use narad_core::ids::{Epoch, Offset, WallMs};
use std::io::{self, BufReader, Read, Seek};

/// The files of even and of odd generations.
pub const FILES: [&str; 2] = ["deliveries.0", "deliveries.1"];
const MAGIC: &[u8; 8] = b"NARADJOB";
const HEADER_BYTES: usize = 64;
/// Frames start at multiples of this, whatever the block size of the disk that wrote them.
const ALIGN_BYTES: usize = 512;
/// A file is read in pieces of this size, so that most journals take one read.
const READ_BYTES: usize = 256 << 10;

/// One save of a lease table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame {
    /// The partition.
    pub owner: Owner,
    /// Epoch of the copy.
    pub epoch: Epoch,
    /// Counts the journal's files.
    pub generation: u64,
    /// The high-watermark at the time. The update is about records below it.
    pub hwm: Offset,
    /// The moment from which the update's times count.
    pub time: WallMs,
    /// The encoded [update](super::update).
    pub update: Vec<u8>,
}

impl Frame {
    /// The frame's bytes, without padding.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = vec![0; HEADER_BYTES];
        put(&mut bytes, 0, MAGIC);
        put(&mut bytes, 12, &(self.update.len() as u32).to_le_bytes());
        self.owner.encode(&mut bytes, 16);
        put(&mut bytes, 32, &self.epoch.0.to_le_bytes());
        put(&mut bytes, 40, &self.generation.to_le_bytes());
        put(&mut bytes, 48, &self.hwm.0.to_le_bytes());
        put(&mut bytes, 56, &self.time.0.to_le_bytes());
        bytes.extend(&self.update);
        let crc = crc::of(&bytes[12..]);
        put(&mut bytes, 8, &crc.to_le_bytes());
        bytes
    }

    /// The length of the frame, without padding, if `bytes` begin with a header.
    fn length_in_header(bytes: &[u8]) -> Option<usize> {
        let header = bytes.get(..HEADER_BYTES).filter(|h| h.starts_with(MAGIC))?;
        Some(HEADER_BYTES + u32_at(header, 12) as usize)
    }

    /// Reads the frame at the start of `bytes`. Also returns whether its update is
    /// [whole](narad_core::leases::LeaseTableUpdate::whole).
    fn decode(bytes: &[u8]) -> Option<(Self, bool)> {
        let bytes = bytes.get(..Self::length_in_header(bytes)?)?;
        let header = &bytes[..HEADER_BYTES];
        if crc::of(&bytes[12..]) != u32_at(header, 8) {
            return None;
        }
        let frame = Self {
            owner: Owner::decode(header, 16)?,
            epoch: Epoch(u64_at(header, 32)),
            generation: Some(u64_at(header, 40)).filter(|count| *count <= MAX_END)?,
            hwm: Offset(u64_at(header, 48)),
            time: WallMs(u64_at(header, 56)),
            update: bytes[HEADER_BYTES..].to_vec(),
        };
        let whole = decode_update(&frame.update).ok()?.whole;
        Some((frame, whole))
    }
}

/// The content of one file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Content {
    /// The intact frames, each with its position.
    pub frames: Vec<(u64, Frame)>,
    /// The position after the last intact frame.
    pub end: u64,
    /// The position after the first frame with which the file describes the whole table.
    pub whole_at: Option<u64>,
    /// Positions of blocks that are neither zeros nor part of an intact frame. Those from `end` on
    /// may be a torn write.
    pub damage: Vec<u64>,
    /// The file's length.
    pub file_bytes: u64,
}

impl Content {
    /// Reads a file of any length, frame by frame, so that only intact frames stay in memory. A
    /// frame that is not `wanted` counts as damage.
    ///
    /// # Errors
    /// If the file cannot be read.
    pub fn read(file: impl Read + Seek, wanted: impl Fn(&Frame) -> bool) -> io::Result<Self> {
        let mut file = BufReader::with_capacity(READ_BYTES, file);
        let mut content = Self::default();
        let mut bytes = Vec::new();

        loop {
            let position = content.file_bytes;
            read_frame_bytes(&mut file, &mut bytes)?;
            if bytes.is_empty() {
                return Ok(content);
            }

            if let Some((frame, whole)) = Frame::decode(&bytes).filter(|(frame, _)| wanted(frame)) {
                content.frames.push((position, frame));
                content.end = position + bytes.len().next_multiple_of(ALIGN_BYTES) as u64;
                content.whole_at = content.whole_at.or(whole.then_some(content.end));
                content.file_bytes += bytes.len() as u64;
                continue;
            }

            // The header's length cannot be trusted, so the next frame may begin at the next block.
            let block = &bytes[..bytes.len().min(ALIGN_BYTES)];
            let is_used = block.iter().any(|byte| *byte != 0);
            content.damage.extend(is_used.then_some(position));
            content.file_bytes += block.len() as u64;
            file.seek_relative(block.len() as i64 - bytes.len() as i64)?;
        }
    }
}

/// Replaces `bytes` with the next block, and with the further blocks of a frame that begins there.
fn read_frame_bytes(file: &mut impl Read, bytes: &mut Vec<u8>) -> io::Result<()> {
    bytes.clear();
    file.take(ALIGN_BYTES as u64).read_to_end(bytes)?;

    let frame_bytes = Frame::length_in_header(bytes).filter(|len| *len <= JOURNAL_MAX_BYTES);
    if let Some(frame_bytes) = frame_bytes {
        let missing_bytes = frame_bytes.next_multiple_of(ALIGN_BYTES) - bytes.len();
        file.take(missing_bytes as u64).read_to_end(bytes)?;
    }
    Ok(())
}
