//! The files of a partition's journal: frames that each hold one update of its lease table.
//!
//! Invariants: a frame names its copy and starts on a block of its own. A frame that cannot be read
//! is passed over, which costs redeliveries at most.

use super::list::MAX_END;
use super::segment::Owner;
use super::update::decode_update;
use super::{put, u32_at, u64_at};
use crate::format::crc;
use narad_core::ids::{Epoch, Offset, WallMs};

/// The files of even and of odd generations.
pub const FILES: [&str; 2] = ["deliveries.0", "deliveries.1"];
const MAGIC: &[u8; 8] = b"NARADJOB";
const HEADER_BYTES: usize = 64;
/// Frames start at multiples of this, whatever the block size of the disk that wrote them.
const ALIGN_BYTES: usize = 512;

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

    /// Reads the frame at the start of `bytes`. Also returns whether its update is
    /// [whole](narad_core::leases::LeaseTableUpdate::whole).
    fn decode(bytes: &[u8]) -> Option<(Self, bool)> {
        let header = bytes.get(..HEADER_BYTES).filter(|h| h.starts_with(MAGIC))?;
        let bytes = bytes.get(..HEADER_BYTES + u32_at(header, 12) as usize)?;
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
}

impl Content {
    /// Reads a file of any length. A frame that is not `wanted` counts as damage.
    pub fn decode(file: &[u8], wanted: impl Fn(&Frame) -> bool) -> Self {
        let mut content = Self::default();
        let mut at = 0;
        while let Some(rest) = file.get(at..).filter(|rest| !rest.is_empty()) {
            let Some((frame, whole)) = Frame::decode(rest).filter(|(frame, _)| wanted(frame))
            else {
                let used = rest.iter().take(ALIGN_BYTES).any(|byte| *byte != 0);
                content.damage.extend(used.then_some(at as u64));
                at += ALIGN_BYTES;
                continue;
            };
            let len = (HEADER_BYTES + frame.update.len()).next_multiple_of(ALIGN_BYTES);
            content.frames.push((at as u64, frame));
            at += len;
            content.end = at as u64;
            content.whole_at = content.whole_at.or(whole.then_some(content.end));
        }
        content
    }
}
