//! Encoding and decoding of the on-disk structures. `FORMAT.md` has the tables.
//!
//! Invariants: integers are little-endian, every structure carries a CRC32C, and decoding never
//! panics.

pub mod acked;
pub mod batch;
pub mod crc;
pub mod frame;
pub mod journal;
pub mod list;
pub mod meta;
pub(crate) mod progress;
pub mod record;
pub mod segment;
pub mod slots;
pub mod sparse;
pub mod update;

use crate::limits::{COMPACTED_VERSION, EXTRAS_VERSION, FORMAT_VERSION, PLAIN_VERSION};
use narad_core::manifest::SegmentId;

pub(crate) fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(array(bytes, at))
}

pub(crate) fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(array(bytes, at))
}

fn array<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    let mut out = [0; N];
    out.copy_from_slice(&bytes[at..at + N]);
    out
}

pub(crate) fn put(bytes: &mut [u8], at: usize, value: &[u8]) {
    bytes[at..at + value.len()].copy_from_slice(value);
}

/// The version of a file that holds or lists these segments, each given with whether it has extras.
pub(crate) fn version(segments: impl IntoIterator<Item = (SegmentId, bool)>) -> u32 {
    let versions = segments
        .into_iter()
        .map(|(id, has_extras)| match has_extras {
            _ if id.is_compacted() => COMPACTED_VERSION,
            true => EXTRAS_VERSION,
            false => PLAIN_VERSION,
        });
    versions.fold(PLAIN_VERSION, u32::max)
}

/// The newest known version of a file that was refused as `found`. Only segments and lists have
/// more than one.
pub(crate) const fn known_below(found: u32) -> u32 {
    if found > FORMAT_VERSION {
        FORMAT_VERSION
    } else {
        PLAIN_VERSION
    }
}

/// Why a structure on the disk is not usable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FormatError {
    /// The bytes are not this structure, or fail its checks.
    Damaged(&'static str),
    /// Written by a newer version.
    Newer(u32),
}
