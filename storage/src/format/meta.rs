//! The `meta` file of a partition or WAL, in two slots.
//!
//! Invariants: a torn write of one slot leaves the other intact. A slot names its owner, so a
//! misplaced file is not trusted.

use super::list::MAX_END;
use super::segment::Owner;
use super::slots::{Slot, SlotFormat, Slots};
use super::{FormatError, put, u32_at, u64_at};
use crate::limits::{META_SLOT_BYTES, PLAIN_VERSION};
use narad_core::fanout::{CHILD_TOPICS_MAX, Cursor};
use narad_core::ids::{AttachEpoch, Epoch, HandoffId, MoveId, Offset, StreamId, TopicId};
use narad_core::manifest::InstallMark;

pub(crate) const FORMAT: SlotFormat = SlotFormat {
    generation_at: 40,
    count_at: 112,
    body_at: CURSORS_AT,
    item_bytes: CURSOR_BYTES,
    crc_at: Some(CRC_AT),
    messages: ["no meta slot", "meta slot has a wrong checksum", IMPOSSIBLE],
    ..SlotFormat::new(b"NARADMET", PLAIN_VERSION, META_SLOT_BYTES)
};
const IMPOSSIBLE: &str = "meta slot has impossible numbers";
const CRC_AT: usize = META_SLOT_BYTES - 4;
const FLAG_FENCE: u32 = 1;
const FLAG_INSTALLED: u32 = 2;
const FLAG_HANDOFF: u32 = 4;
const FLAG_JOURNAL: u32 = 8;
const CURSORS_AT: usize = 116;
const CURSOR_BYTES: usize = 36;
const _: () = assert!(CURSORS_AT + CHILD_TOPICS_MAX * CURSOR_BYTES <= CRC_AT);

/// The state of a partition or WAL besides its records.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Meta {
    /// The partition or WAL.
    pub owner: Owner,
    /// Epoch of the copy.
    pub epoch: Epoch,
    /// Counts the saves; the slot with the higher generation is newer.
    pub generation: u64,
    /// Retention's lower bound.
    pub start: Offset,
    /// High-watermark at the time of writing.
    pub hwm: Offset,
    /// Offset after the last record known durable at the time of writing.
    pub durable_end: Offset,
    /// The consumers' committed offset (for a WAL: everything below is delivered).
    pub frontier: Offset,
    /// Records from `.0` up to `.1` are hidden until an append passes `.1`.
    pub fence: Option<(Offset, Offset)>,
    /// How the copy was installed, until its flip is known.
    pub install: Option<InstallMark>,
    /// How far each child has received the partition.
    pub cursors: Vec<Cursor>,
    /// The files of the journal count.
    pub has_journal: bool,
}

impl Meta {
    /// The slot's bytes.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = [0; CURSORS_AT];
        let mut flags = if self.has_journal { FLAG_JOURNAL } else { 0 };
        self.owner.encode(&mut bytes, 16);
        put(&mut bytes, 32, &self.epoch.0.to_le_bytes());
        put(&mut bytes, 48, &self.start.0.to_le_bytes());
        put(&mut bytes, 56, &self.hwm.0.to_le_bytes());
        put(&mut bytes, 64, &self.durable_end.0.to_le_bytes());
        put(&mut bytes, 72, &self.frontier.0.to_le_bytes());

        if let Some((from, to)) = self.fence {
            flags |= FLAG_FENCE;
            put(&mut bytes, 80, &from.0.to_le_bytes());
            put(&mut bytes, 88, &to.0.to_le_bytes());
        }
        if let Some(mark) = self.install {
            flags |= FLAG_INSTALLED;
            put(&mut bytes, 96, &mark.move_id.0.to_le_bytes());
            if let Some(handoff) = mark.handoff_id {
                flags |= FLAG_HANDOFF;
                put(&mut bytes, 104, &handoff.0.to_le_bytes());
            }
        }
        put(&mut bytes, 12, &flags.to_le_bytes());

        let mut body = Vec::with_capacity(self.cursors.len() * CURSOR_BYTES);
        for cursor in &self.cursors {
            body.extend(cursor.child.0.to_le_bytes());
            body.extend(cursor.epoch.0.to_le_bytes());
            body.extend(cursor.next.0.to_le_bytes());
            body.extend(cursor.stream_end.0.to_le_bytes());
            body.extend(cursor.stream.0.to_le_bytes());
        }
        FORMAT.encode(self.generation, &bytes, &body)
    }

    /// A whole file with only this slot in use.
    pub(crate) fn encode_file(&self) -> Vec<u8> {
        let mut file = vec![0; 2 * META_SLOT_BYTES];
        let slot = self.encode();
        put(&mut file, FORMAT.position(&slot) as usize, &slot);
        file
    }

    /// Reads one slot.
    ///
    /// # Errors
    /// [`FormatError`] when the bytes are not a slot that this version knows.
    pub fn decode(bytes: &[u8]) -> Result<Self, FormatError> {
        FORMAT.decode(bytes).and_then(Self::parse)
    }

    fn parse((generation, bytes, body): Slot<'_>) -> Result<Self, FormatError> {
        let flags = u32_at(bytes, 12);
        let offset = |position| Offset(u64_at(bytes, position));
        let offsets = [48, 56, 64, 72, 80, 88].map(|position| u64_at(bytes, position));
        let cursor = |entry: &[u8]| Cursor {
            child: TopicId(u64_at(entry, 0)),
            epoch: AttachEpoch(u64_at(entry, 8)),
            next: Offset(u64_at(entry, 16)),
            stream_end: Offset(u64_at(entry, 24)),
            stream: StreamId(u32_at(entry, 32)),
        };

        if offsets.iter().any(|position| *position > MAX_END)
            || body.len() > CHILD_TOPICS_MAX * CURSOR_BYTES
            || generation == u64::MAX
        {
            return Err(FormatError::Damaged(IMPOSSIBLE));
        }

        Ok(Self {
            owner: Owner::decode(bytes, 16).ok_or(FormatError::Damaged("unknown kind of meta"))?,
            epoch: Epoch(u64_at(bytes, 32)),
            generation,
            start: offset(48),
            hwm: offset(56),
            durable_end: offset(64),
            frontier: offset(72),
            cursors: body.chunks_exact(CURSOR_BYTES).map(cursor).collect(),
            has_journal: flags & FLAG_JOURNAL != 0,
            fence: (flags & FLAG_FENCE != 0).then(|| (offset(80), offset(88))),
            install: (flags & FLAG_INSTALLED != 0).then(|| InstallMark {
                move_id: MoveId(u64_at(bytes, 96)),
                handoff_id: (flags & FLAG_HANDOFF != 0).then(|| HandoffId(u64_at(bytes, 104))),
            }),
        })
    }
}

/// Reads a meta file of any length.
///
/// # Errors
/// The version of a slot that a newer release wrote; the other slot is not trusted then.
pub fn decode_file(bytes: &[u8]) -> Result<Slots<Meta>, u32> {
    FORMAT.decode_file(bytes, Meta::parse)
}

#[cfg(test)]
mod tests {
    use super::*;
    use narad_core::ids::{PartitionIndex, PartitionKey, TopicId};

    fn meta(generation: u64) -> Meta {
        Meta {
            owner: Owner::Partition(PartitionKey {
                topic: TopicId(1),
                partition: PartitionIndex(2),
            }),
            epoch: Epoch(3),
            generation,
            start: Offset(4),
            hwm: Offset(9),
            durable_end: Offset(12),
            frontier: Offset(5),
            cursors: vec![Cursor::new(TopicId(8), AttachEpoch(9), Offset(7)); CHILD_TOPICS_MAX],
            has_journal: true,
            fence: Some((Offset(9), Offset(12))),
            install: Some(InstallMark {
                move_id: MoveId(6),
                handoff_id: Some(HandoffId(7)),
            }),
        }
    }

    #[test]
    fn the_newest_intact_slot_counts_whichever_is_torn() {
        let old = meta(8);
        let new = meta(9);
        let mut file = old.encode();
        file.extend(new.encode());
        assert_eq!(decode_file(&file).unwrap().newest, Some(new.clone()));
        for torn in (META_SLOT_BYTES..2 * META_SLOT_BYTES).step_by(512) {
            let mut bad = file.clone();
            bad[torn..].fill(0xa5);
            let got = decode_file(&bad).unwrap();
            assert_eq!(
                (got.newest, got.damaged.len()),
                (Some(old.clone()), 1),
                "{torn}"
            );
        }
        let empty = decode_file(&[]).unwrap();
        assert_eq!((empty.newest, empty.damaged), (None, vec![]));
        assert_eq!(decode_file(&file[..5000]).unwrap().newest, Some(old));
    }

    #[test]
    fn a_newer_version_is_told_apart_from_damage() {
        let mut bytes = meta(1).encode();
        bytes[8] = 2;
        assert_eq!(decode_file(&bytes).unwrap().damaged.len(), 1);
        let crc = crc32c::crc32c(&bytes[..CRC_AT]);
        put(&mut bytes, CRC_AT, &crc.to_le_bytes());
        assert_eq!(decode_file(&bytes), Err(2));
    }
}
