//! The file of ranges acked above the frontier: two slots, of which the newest intact one counts.
//!
//! What this file keeps true: a slot is bound to its copy; one that cannot be read says nothing, so its records are
//! delivered again.

use super::list::MAX_END;
use super::segment::Owner;
use super::{put, u32_at, u64_at};
use crate::limits::{ACKED_SLOT_BYTES, FORMAT_VERSION};
use narad_core::defaults::ACKED_AHEAD_MAX;
use narad_core::ids::{Epoch, Offset};
use narad_core::leases::{Run, in_order};

const MAGIC: &[u8; 8] = b"NARADACK";
const HEADER_BYTES: usize = 48;
const RANGE_BYTES: usize = 16;

const _: () = assert!(HEADER_BYTES + ACKED_AHEAD_MAX * RANGE_BYTES + 4 <= ACKED_SLOT_BYTES);

/// One slot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Acked {
    /// Counts the writes from 1; the slot with the higher one is newer.
    pub generation: u64,
    /// In offset order, apart from each other.
    pub ranges: Vec<Run>,
}

impl Acked {
    /// Where in the file this generation belongs.
    #[must_use]
    pub const fn position(&self) -> u64 {
        (1 - self.generation % 2) * ACKED_SLOT_BYTES as u64
    }

    /// The bytes with which the slot begins.
    #[must_use]
    pub fn encode(&self, owner: Owner, epoch: Epoch) -> Vec<u8> {
        assert!(
            self.ranges.len() <= ACKED_AHEAD_MAX,
            "more ranges than a slot holds"
        );
        let mut bytes = vec![0; HEADER_BYTES];
        put(&mut bytes, 0, MAGIC);
        put(&mut bytes, 8, &FORMAT_VERSION.to_le_bytes());
        put(&mut bytes, 12, &(self.ranges.len() as u32).to_le_bytes());
        owner.encode(&mut bytes, 16);
        put(&mut bytes, 32, &epoch.0.to_le_bytes());
        put(&mut bytes, 40, &self.generation.to_le_bytes());
        for run in &self.ranges {
            bytes.extend(run.from.0.to_le_bytes());
            bytes.extend(run.to.0.to_le_bytes());
        }
        bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
        bytes
    }

    /// The newest intact slot of this copy in a file of any length; an empty one if there is none.
    #[must_use]
    pub fn decode_file(bytes: &[u8], owner: Owner, epoch: Epoch) -> Self {
        let slots = bytes
            .chunks(ACKED_SLOT_BYTES)
            .filter_map(|slot| Self::decode(slot, owner, epoch));
        slots.max_by_key(|slot| slot.generation).unwrap_or_default()
    }

    fn decode(bytes: &[u8], owner: Owner, epoch: Epoch) -> Option<Self> {
        let header = bytes.get(..HEADER_BYTES)?;
        let end = HEADER_BYTES + u32_at(header, 12) as usize * RANGE_BYTES;
        let intact = u32_at(bytes.get(end..end + 4)?, 0) == crc32c::crc32c(&bytes[..end]);
        let known = header.starts_with(MAGIC) && u32_at(header, 8) <= FORMAT_VERSION;
        let ours = Owner::decode(header, 16) == Some(owner) && u64_at(header, 32) == epoch.0;
        let run = |at: &[u8]| Run {
            from: Offset(u64_at(at, 0)),
            to: Offset(u64_at(at, 8)),
        };
        let slot = Self {
            generation: u64_at(header, 40),
            ranges: bytes[HEADER_BYTES..end]
                .chunks(RANGE_BYTES)
                .map(run)
                .collect(),
        };
        let possible = slot.generation <= MAX_END && in_order(&slot.ranges, Offset(MAX_END));
        (intact && known && ours && possible).then_some(slot)
    }
}
