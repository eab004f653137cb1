//! Checksummed two-slot files: saves alternate between the slots, and the newest intact slot
//! counts.
//!
//! Invariants: consecutive generations go to different slots, so a torn write leaves the previous
//! one intact. A slot starts with its magic and version, and its CRC covers all its other bytes.

use super::{FormatError, put, u32_at, u64_at};
use crate::format::crc;

/// The layout of one kind of file. [`Self::new`] gives the standard layout; released formats
/// override parts of it.
#[derive(Clone, Copy, Debug)]
pub struct SlotFormat {
    /// The first bytes of every slot.
    pub magic: &'static [u8; 8],
    /// The version that is written, and the newest that is read.
    pub version: u32,
    /// A multiple of 4096, so that the slots share no block.
    pub slot_bytes: usize,
    /// The slot of even generations, 0 or 1. This slot also wins a tie.
    pub even_slot: u64,
    /// Position of the generation, a `u64`.
    pub generation_at: usize,
    /// Position of the number of items in the body, a `u32`.
    pub count_at: usize,
    /// Position of the body, and so the length of the header.
    pub body_at: usize,
    /// Length of one item of the body.
    pub item_bytes: usize,
    /// Position of a CRC over the whole slot. `None`: the CRC follows the body, and only the used
    /// bytes are written.
    pub crc_at: Option<usize>,
    /// The treatment of a slot with a newer version.
    pub newer: OnNewer,
    /// The messages for a wrong magic, a wrong CRC, and a body that exceeds the slot.
    pub messages: [&'static str; 3],
}

/// The effect of a slot that a newer release wrote.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnNewer {
    /// The file is refused if the slot's CRC matches.
    Refuse,
    /// The file is refused whatever the CRC is.
    RefuseUnchecked,
    /// The slot is skipped.
    Skip,
}

/// The generation, header and body of an intact slot.
pub type Slot<'a> = (u64, &'a [u8], &'a [u8]);

/// The content of a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Slots<T> {
    /// The value of the intact slot with the highest generation.
    pub newest: Option<T>,
    /// Number and message of each damaged slot. A slot of zeros is unused, not damaged.
    pub damaged: Vec<(usize, &'static str)>,
}

impl SlotFormat {
    /// Magic (8 bytes), version (4), length of the body (4), generation (8), body, CRC (4).
    pub const fn new(magic: &'static [u8; 8], version: u32, slot_bytes: usize) -> Self {
        Self {
            magic,
            version,
            slot_bytes,
            even_slot: 0,
            generation_at: 16,
            count_at: 12,
            body_at: 24,
            item_bytes: 1,
            crc_at: None,
            newer: OnNewer::Refuse,
            messages: ["no slot", "wrong checksum", "impossible length"],
        }
    }

    /// The position in the file at which an encoded slot belongs.
    pub fn position(&self, slot: &[u8]) -> u64 {
        ((u64_at(slot, self.generation_at) % 2) ^ self.even_slot) * self.slot_bytes as u64
    }

    /// Frames `body`. `header` has the format's own header fields in place, and is empty in the
    /// standard layout.
    ///
    /// # Panics
    /// When the body does not fit the slot.
    pub fn encode(&self, generation: u64, header: &[u8], body: &[u8]) -> Vec<u8> {
        let (crc_at, len) = self.crc_at_and_len(self.body_at + body.len());
        assert!(len <= self.slot_bytes, "the body exceeds its slot");
        let count = (body.len() / self.item_bytes) as u32;
        let mut slot = vec![0; len];
        put(&mut slot, 0, header);
        put(&mut slot, 0, self.magic);
        put(&mut slot, 8, &self.version.to_le_bytes());
        put(&mut slot, self.generation_at, &generation.to_le_bytes());
        put(&mut slot, self.count_at, &count.to_le_bytes());
        put(&mut slot, self.body_at, body);
        let crc = checksum(&slot, crc_at);
        put(&mut slot, crc_at, &crc.to_le_bytes());
        slot
    }

    /// Checks the slot at the start of `bytes`.
    pub(super) fn decode<'a>(&self, bytes: &'a [u8]) -> Result<Slot<'a>, FormatError> {
        let [wrong_magic, wrong_crc, too_long] = self.messages.map(FormatError::Damaged);
        if bytes.len() < self.crc_at_and_len(self.body_at).1 || !bytes.starts_with(self.magic) {
            return Err(wrong_magic);
        }
        let end = self.body_at + u32_at(bytes, self.count_at) as usize * self.item_bytes;
        let (crc_at, len) = self.crc_at_and_len(end);
        let intact = |slot: &&[u8]| checksum(slot, crc_at) == u32_at(slot, crc_at);
        let slot = bytes.get(..len).filter(intact);
        let version = u32_at(bytes, 8);
        if version > self.version && (slot.is_some() || self.newer == OnNewer::RefuseUnchecked) {
            return Err(FormatError::Newer(version));
        }
        let slot = slot.ok_or(wrong_crc)?;
        let header = &slot[..self.body_at];
        let body = slot.get(self.body_at..end);
        let generation = u64_at(header, self.generation_at);
        Ok((generation, header, body.ok_or(too_long)?))
    }

    /// Reads a file of any length. A slot that `parse` rejects counts as damaged.
    ///
    /// # Errors
    /// The version of a newer slot; see [`OnNewer`].
    pub fn decode_file<'a, T>(
        &self,
        file: &'a [u8],
        parse: impl Fn(Slot<'a>) -> Result<T, FormatError>,
    ) -> Result<Slots<T>, u32> {
        let mut newest = None;
        let mut highest = None;
        let mut damaged = Vec::new();
        for (number, bytes) in file.chunks(self.slot_bytes).take(2).enumerate() {
            let rank = |generation| Some((generation, number as u64 == self.even_slot));
            match self.decode(bytes).and_then(|s| Ok((rank(s.0), parse(s)?))) {
                Ok((rank, value)) if rank > highest => {
                    highest = rank;
                    newest = Some(value);
                }
                Err(FormatError::Newer(found)) if self.newer != OnNewer::Skip => return Err(found),
                Err(FormatError::Damaged(message)) if bytes.iter().any(|byte| *byte != 0) => {
                    damaged.push((number, message));
                }
                _ => {}
            }
        }
        Ok(Slots { newest, damaged })
    }

    fn crc_at_and_len(&self, body_end: usize) -> (usize, usize) {
        let trailing = (body_end, body_end + 4);
        self.crc_at.map_or(trailing, |at| (at, self.slot_bytes))
    }
}

fn checksum(slot: &[u8], crc_at: usize) -> u32 {
    crc::append(crc::of(&slot[..crc_at]), &slot[crc_at + 4..])
}

#[cfg(test)]
mod tests {
    use super::*;

    const FORMAT: SlotFormat = SlotFormat::new(b"NARADTST", 1, 4096);

    #[test]
    fn a_magic_and_a_body_make_a_file_that_survives_a_torn_save() {
        let read = |file: &[u8]| {
            let slots = FORMAT.decode_file(file, |(_, _, body)| Ok(body.to_vec()));
            slots.map(|slots| slots.newest)
        };
        let mut file = vec![0; 8192];
        let mut previous = None;
        for (generation, len) in [(1, 4068), (2, 0), (3, 7), (4, 900)] {
            let body = vec![generation as u8; len];
            let slot = FORMAT.encode(generation, &[], &body);
            let at = FORMAT.position(&slot) as usize;
            for written in 17..slot.len() {
                put(&mut file, at, &slot[..written]);
                assert_eq!(read(&file).unwrap(), previous, "torn at {written}");
            }
            put(&mut file, at, &slot);
            previous = Some(body);
            assert_eq!(read(&file).unwrap(), previous);
        }
        let newer = SlotFormat::new(FORMAT.magic, 2, 4096).encode(5, &[], b"");
        assert_eq!(read(&newer), Err(2));
    }
}
