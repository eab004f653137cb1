//! `segments.list` and segment footers.
//!
//! The list describes every sealed segment, the active one up to a checkpoint, and the dispatch
//! marks up to that point. The footer of a sealed segment holds its sparse index.
//!
//! Invariants: the list is replaced atomically, and trusted entirely or not at all. A scan of the
//! segments can rebuild it.

use super::segment::Owner;
use super::{FormatError, put, u32_at, u64_at};
use crate::format::crc;
use crate::limits::{
    COMPACTED_VERSION, COMPACTED_WAL_VERSION, FORMAT_VERSION, MAX_FRAME_RECORDS, MAX_LIST_BYTES,
    MAX_MARKS, MAX_OFFSET, MAX_SEGMENT_SUM, MAX_SEGMENTS, PLAIN_VERSION,
};
use narad_core::ids::{Epoch, Offset, WalId, WalSeq, WallMs};
use narad_core::manifest::SegmentId;
use std::collections::BTreeMap;

const LIST_MAGIC: &[u8; 8] = b"NARADLST";
const FOOTER_MAGIC: &[u8; 8] = b"NARADFTR";
const HEAD: usize = 64;
pub(crate) const ENTRY: usize = 96;
const MARK: usize = 24;
const FOOTER_HEAD: usize = 64;
const POINT: usize = 24;
const FLAG_ACTIVE: u32 = 1;
const FLAG_EXTRAS: u32 = 2;
const FLAG_IDS: u32 = 4;

/// The totals of a segment up to some length.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Totals {
    /// Bytes from the start of the file.
    pub len: u64,
    /// CRC32C of those bytes.
    pub digest: u32,
    /// Offset after the last record in them.
    pub end: Offset,
    /// Readable records.
    pub records: u64,
    /// Offsets whose records are damaged or missing.
    pub missing: u64,
    /// Earliest time of a frame's first record; `u64::MAX` without records.
    pub first_time: WallMs,
    /// Latest time of any record.
    pub last_time: WallMs,
    /// A frame has extras, so the segment is of version 2.
    pub has_extras: bool,
    /// Latest due time of any record; 0 if none has one.
    pub last_due: WallMs,
    /// A record has a dedup id.
    pub has_ids: bool,
}

impl Totals {
    /// The totals of an empty segment that begins at `base`.
    pub const fn empty(base: Offset) -> Self {
        Self {
            len: 0,
            digest: 0,
            end: base,
            records: 0,
            missing: 0,
            first_time: WallMs(u64::MAX),
            last_time: WallMs(0),
            has_extras: false,
            last_due: WallMs(0),
            has_ids: false,
        }
    }

    /// The records of these totals that a later scan has not `found`. The scan alone counts every
    /// offset of a frame whose header is damaged, also those that a compaction had removed.
    pub fn lost_records(&self, found: &Self) -> u64 {
        let offsets = found.missing + self.end.0.saturating_sub(found.end.0);
        offsets.min((self.records + self.missing).saturating_sub(found.records))
    }

    /// Whether a segment that begins at `base` can have these totals.
    pub const fn possible(&self, base: Offset) -> bool {
        base.0 <= self.end.0
            && self.end.0 <= MAX_END
            && self.len <= MAX_SEGMENT_SUM
            && self.records <= MAX_SEGMENT_SUM
            && self.missing <= MAX_SEGMENT_SUM
    }
}

/// The highest end that a frame can have.
pub(crate) const MAX_END: u64 = MAX_OFFSET + MAX_FRAME_RECORDS as u64;

/// One segment in the list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ListEntry {
    /// The segment.
    pub id: SegmentId,
    /// The totals up to the durable length.
    pub totals: Totals,
    /// The segment takes appends, so its file may hold more than the totals cover.
    pub active: bool,
    /// An upper bound on the store time of the last record; 0 if an old release wrote the list.
    pub stored: WallMs,
}

/// Highest dispatched sequence by WAL, and the offset after the batch that set it (the age of a
/// mark).
pub type Marks = BTreeMap<WalId, (WalSeq, Offset)>;

/// The whole list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SegmentList {
    /// The partition or WAL.
    pub owner: Owner,
    /// Epoch of the copy.
    pub epoch: Epoch,
    /// The segments in order.
    pub entries: Vec<ListEntry>,
    /// Marks of all frames in the listed bytes.
    pub marks: Marks,
}

/// Evicts the least recently used marks beyond [`MAX_MARKS`].
pub fn bound_marks(marks: &mut Marks) {
    while marks.len() > MAX_MARKS {
        let Some(oldest) = marks.iter().min_by_key(|(_, m)| m.1).map(|(wal, _)| *wal) else {
            return;
        };
        marks.remove(&oldest);
    }
}

impl SegmentList {
    /// Where a WAL ended when this list was written, as far as its marks tell; 0 for a partition. A
    /// segment that begins below that and is not listed was being deleted, since the list is
    /// written before the file is removed.
    pub(crate) fn wal_end(&self) -> Offset {
        let ends = self.marks.values().map(|(_, end)| *end);
        match self.owner {
            Owner::Wal(_) => ends.max().unwrap_or(Offset(0)),
            Owner::Partition(_) => Offset(0),
        }
    }

    /// The file's bytes.
    pub fn encode(&self) -> Vec<u8> {
        let len = HEAD + self.entries.len() * ENTRY + self.marks.len() * MARK + 4;
        let mut bytes = vec![0; len];
        put(&mut bytes, 0, LIST_MAGIC);
        // Recovery trusts a list without opening its segments, so an older release has to stop
        // here.
        let segments = self
            .entries
            .iter()
            .map(|entry| (entry.id, entry.totals.has_extras));
        let version = match (self.owner, super::version(segments)) {
            (Owner::Wal(_), COMPACTED_VERSION) => COMPACTED_WAL_VERSION,
            (_, version) => version,
        };

        put(&mut bytes, 8, &version.to_le_bytes());
        put(&mut bytes, 12, &(self.entries.len() as u32).to_le_bytes());
        self.owner.encode(&mut bytes, 16);
        put(&mut bytes, 32, &self.epoch.0.to_le_bytes());
        put(&mut bytes, 40, &(self.marks.len() as u32).to_le_bytes());

        let mut position = HEAD;
        for entry in &self.entries {
            let totals = &entry.totals;
            let words = [
                entry.id.base.0,
                entry.id.epoch.0,
                totals.len,
                totals.end.0,
                totals.records,
                totals.missing,
                totals.first_time.0,
                totals.last_time.0,
            ];
            for (index, word) in words.iter().enumerate() {
                put(&mut bytes, position + 8 * index, &word.to_le_bytes());
            }
            put(&mut bytes, position + 64, &totals.digest.to_le_bytes());

            let flags = u32::from(entry.active) * FLAG_ACTIVE
                + u32::from(totals.has_extras) * FLAG_EXTRAS
                + u32::from(totals.has_ids) * FLAG_IDS;
            put(&mut bytes, position + 68, &flags.to_le_bytes());
            put(&mut bytes, position + 72, &entry.stored.0.to_le_bytes());
            put(&mut bytes, position + 80, &totals.last_due.0.to_le_bytes());
            position += ENTRY;
        }

        for (wal, (seq, end)) in &self.marks {
            put(&mut bytes, position, &wal.0.to_le_bytes());
            put(&mut bytes, position + 8, &seq.0.to_le_bytes());
            put(&mut bytes, position + 16, &end.0.to_le_bytes());
            position += MARK;
        }

        let crc = crc::of(&bytes[..position]);
        put(&mut bytes, position, &crc.to_le_bytes());
        bytes
    }

    /// Reads a list.
    ///
    /// # Errors
    /// [`FormatError`] when the bytes are not a whole list that this version knows.
    pub fn decode(bytes: &[u8]) -> Result<Self, FormatError> {
        if bytes.len() < HEAD + 4 || bytes.len() > MAX_LIST_BYTES || &bytes[..8] != LIST_MAGIC {
            return Err(FormatError::Damaged("no segment list"));
        }

        let entry_count = u32_at(bytes, 12) as usize;
        let marks = u32_at(bytes, 40) as usize;
        let are_counts_valid = entry_count <= MAX_SEGMENTS && marks <= MAX_MARKS;
        // A list that was written in whole blocks is followed by zeros.
        let crc_at = if are_counts_valid {
            HEAD + entry_count * ENTRY + marks * MARK
        } else {
            bytes.len() - 4
        };

        let rest = bytes.get(crc_at + 4..);
        if rest.is_none_or(|rest| rest.iter().any(|byte| *byte != 0)) {
            return Err(FormatError::Damaged("segment list has a wrong length"));
        }
        if crc::of(&bytes[..crc_at]) != u32_at(bytes, crc_at) {
            return Err(FormatError::Damaged("segment list has a wrong checksum"));
        }

        // A newer version may allow more entries, so the version is checked before the counts.
        let version = u32_at(bytes, 8);
        if version > FORMAT_VERSION {
            return Err(FormatError::Newer(version));
        }
        if !are_counts_valid {
            return Err(FormatError::Damaged("segment list has a wrong length"));
        }

        let entries: Vec<_> = (0..entry_count)
            .map(|index| decode_entry(&bytes[HEAD + index * ENTRY..]))
            .collect();
        if entries.iter().any(|e| !e.totals.possible(e.id.base)) {
            return Err(FormatError::Damaged("segment list has impossible numbers"));
        }

        let marks_at = HEAD + entry_count * ENTRY;
        let marks = (0..marks)
            .map(|index| {
                let position = marks_at + index * MARK;
                let mark = (
                    WalSeq(u64_at(bytes, position + 8)),
                    Offset(u64_at(bytes, position + 16)),
                );
                (WalId(u64_at(bytes, position)), mark)
            })
            .collect();

        Ok(Self {
            owner: Owner::decode(bytes, 16).ok_or(FormatError::Damaged("unknown kind of list"))?,
            epoch: Epoch(u64_at(bytes, 32)),
            entries,
            marks,
        })
    }
}

fn decode_entry(bytes: &[u8]) -> ListEntry {
    let word = |i: usize| u64_at(bytes, 8 * i);
    ListEntry {
        id: SegmentId {
            base: Offset(word(0)),
            epoch: Epoch(word(1)),
        },
        totals: Totals {
            len: word(2),
            digest: u32_at(bytes, 64),
            end: Offset(word(3)),
            records: word(4),
            missing: word(5),
            first_time: WallMs(word(6)),
            last_time: WallMs(word(7)),
            has_extras: u32_at(bytes, 68) & FLAG_EXTRAS != 0,
            last_due: WallMs(word(10)),
            has_ids: u32_at(bytes, 68) & FLAG_IDS != 0,
        },
        active: u32_at(bytes, 68) & FLAG_ACTIVE != 0,
        stored: WallMs(u64_at(bytes, 72)),
    }
}

/// One entry of a sparse index: a frame that begins at `pos`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IndexPoint {
    /// Offset of the frame's first record.
    pub base: Offset,
    /// Position of the frame in the file.
    pub pos: u64,
    /// Latest time of any record before this frame in the segment.
    pub time_before: WallMs,
}

/// Encodes the sparse index of a sealed segment. The footer follows the durable length, is local to
/// this node and is never copied.
pub fn encode_footer(seed: u32, durable_len: u64, points: &[IndexPoint]) -> Vec<u8> {
    let mut bytes = vec![0; FOOTER_HEAD + points.len() * POINT + 4];
    put(&mut bytes, 0, FOOTER_MAGIC);
    put(&mut bytes, 8, &PLAIN_VERSION.to_le_bytes());
    put(&mut bytes, 12, &(points.len() as u32).to_le_bytes());
    put(&mut bytes, 16, &durable_len.to_le_bytes());
    let mut at = FOOTER_HEAD;
    for point in points {
        put(&mut bytes, at, &point.base.0.to_le_bytes());
        put(&mut bytes, at + 8, &point.pos.to_le_bytes());
        put(&mut bytes, at + 16, &point.time_before.0.to_le_bytes());
        at += POINT;
    }
    let crc = crc::append(seed, &bytes[..at]);
    put(&mut bytes, at, &crc.to_le_bytes());
    bytes
}

/// The length of the footer that starts with `head`; `None` if these bytes start no footer.
pub fn footer_len(head: &[u8]) -> Option<usize> {
    if head.len() < FOOTER_HEAD || &head[..8] != FOOTER_MAGIC {
        return None;
    }
    (u32_at(head, 12) as usize)
        .checked_mul(POINT)?
        .checked_add(FOOTER_HEAD + 4)
}

/// Reads a footer. `None` if it is missing, damaged, or of another segment or length; the index is
/// then rebuilt from the segment.
pub fn decode_footer(bytes: &[u8], seed: u32, durable_len: u64) -> Option<Vec<IndexPoint>> {
    if bytes.len() < FOOTER_HEAD + 4 || &bytes[..8] != FOOTER_MAGIC {
        return None;
    }

    let point_count = u32_at(bytes, 12) as usize;
    let crc_at = FOOTER_HEAD + point_count.checked_mul(POINT)?;
    if u32_at(bytes, 8) > PLAIN_VERSION
        || bytes.len() < crc_at.checked_add(4)?
        || u64_at(bytes, 16) != durable_len
        || crc::append(seed, &bytes[..crc_at]) != u32_at(bytes, crc_at)
    {
        return None;
    }

    Some(
        (0..point_count)
            .map(|index| {
                let position = FOOTER_HEAD + index * POINT;
                IndexPoint {
                    base: Offset(u64_at(bytes, position)),
                    pos: u64_at(bytes, position + 8),
                    time_before: WallMs(u64_at(bytes, position + 16)),
                }
            })
            .collect(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use narad_core::ids::{PartitionIndex, PartitionKey, TopicId};

    #[test]
    fn list_and_footer_round_trip_and_no_flipped_bit_passes() {
        let list = SegmentList {
            owner: Owner::Partition(PartitionKey {
                topic: TopicId(1),
                partition: PartitionIndex(2),
            }),
            epoch: Epoch(3),
            entries: vec![ListEntry {
                id: SegmentId {
                    base: Offset(4),
                    epoch: Epoch(3),
                },
                totals: Totals {
                    len: 4096,
                    digest: 5,
                    has_extras: true,
                    has_ids: true,
                    last_due: WallMs(12),
                    end: Offset(6),
                    ..Totals::empty(Offset(4))
                },
                active: true,
                stored: WallMs(11),
            }],
            marks: [(WalId(1), (WalSeq(2), Offset(3)))].into(),
        };

        let bytes = list.encode();
        assert_eq!(SegmentList::decode(&bytes), Ok(list));

        let points = [IndexPoint {
            base: Offset(1),
            pos: 512,
            time_before: WallMs(3),
        }];
        let footer = encode_footer(7, 4096, &points);
        assert_eq!(
            decode_footer(&footer, 7, 4096).as_deref(),
            Some(&points[..])
        );
        assert_eq!(decode_footer(&footer, 8, 4096), None);
        assert_eq!(decode_footer(&footer, 7, 8192), None);

        for bit in 0..bytes.len() * 8 {
            let mut bad = bytes.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(SegmentList::decode(&bad).is_err(), "bit {bit}");
        }
    }
}
