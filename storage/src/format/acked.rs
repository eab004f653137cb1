//! The `acked` file: the ranges acked above the frontier, in two slots.
//!
//! Invariants: a slot is bound to its copy. An unreadable slot is ignored, so its records are
//! delivered again.

use super::list::MAX_END;
use super::segment::Owner;
use super::slots::{OnNewer, SlotFormat};
use super::{FormatError, put, u64_at};
use crate::limits::{ACKED_SLOT_BYTES, PLAIN_VERSION};
use narad_core::defaults::ACKED_AHEAD_MAX;
use narad_core::ids::{Epoch, Offset};
use narad_core::leases::{OffsetRange, are_valid_acked_ranges};

pub(crate) const FORMAT: SlotFormat = SlotFormat {
    even_slot: 1,
    generation_at: 40,
    body_at: HEADER_BYTES,
    item_bytes: RANGE_BYTES,
    newer: OnNewer::Skip,
    ..SlotFormat::new(b"NARADACK", PLAIN_VERSION, ACKED_SLOT_BYTES)
};
const HEADER_BYTES: usize = 48;
const RANGE_BYTES: usize = 16;

const _: () = assert!(HEADER_BYTES + ACKED_AHEAD_MAX * RANGE_BYTES + 4 <= ACKED_SLOT_BYTES);

/// The content of one slot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Acked {
    /// Counts the saves, from 1.
    pub generation: u64,
    /// Disjoint and non-adjacent, in offset order.
    pub ranges: Vec<OffsetRange>,
}

impl Acked {
    /// Encodes the used part of the slot.
    pub fn encode(&self, owner: Owner, epoch: Epoch) -> Vec<u8> {
        assert!(
            self.ranges.len() <= ACKED_AHEAD_MAX,
            "more ranges than a slot holds"
        );
        let mut header = [0; HEADER_BYTES];
        owner.encode(&mut header, 16);
        put(&mut header, 32, &epoch.0.to_le_bytes());
        let offsets = self.ranges.iter().flat_map(|run| [run.from.0, run.to.0]);
        let body: Vec<u8> = offsets.flat_map(u64::to_le_bytes).collect();
        FORMAT.encode(self.generation, &header, &body)
    }

    /// The newest intact slot of this copy in a file of any length; an empty one if there is none.
    pub fn decode_file(bytes: &[u8], owner: Owner, epoch: Epoch) -> Self {
        let run = |at: &[u8]| OffsetRange {
            from: Offset(u64_at(at, 0)),
            to: Offset(u64_at(at, 8)),
        };
        let slots = FORMAT.decode_file(bytes, |(generation, header, body)| {
            let ranges: Vec<OffsetRange> = body.chunks(RANGE_BYTES).map(run).collect();
            let ours = Owner::decode(header, 16) == Some(owner) && u64_at(header, 32) == epoch.0;
            let usable =
                ours && generation <= MAX_END && are_valid_acked_ranges(&ranges, Offset(MAX_END));
            let slot = usable.then_some(Self { generation, ranges });
            slot.ok_or(FormatError::Damaged("no acked ranges of this copy"))
        });
        slots.ok().and_then(|s| s.newest).unwrap_or_default()
    }
}
