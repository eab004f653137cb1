//! Encoding and decoding of the on-disk structures. `FORMAT.md` has the tables.
//!
//! Invariants: integers are little-endian, every structure carries a CRC32C, and decoding never panics.

pub mod acked;
pub mod batch;
pub(crate) mod crc;
pub mod frame;
pub mod journal;
pub mod list;
pub mod meta;
pub(crate) mod progress;
pub mod record;
pub mod segment;
pub mod slots;
pub mod update;

pub(crate) fn u16_at(bytes: &[u8], at: usize) -> u16 {
    u16::from_le_bytes(array(bytes, at))
}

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

/// The version of a segment or a list.
pub(crate) const fn version(has_extras: bool) -> u32 {
    if has_extras {
        crate::limits::FORMAT_VERSION
    } else {
        crate::limits::PLAIN_VERSION
    }
}

/// The newest known version of a file that was refused as `found`. Only segments and lists have a version 2.
pub(crate) const fn known_below(found: u32) -> u32 {
    version(found > crate::limits::FORMAT_VERSION)
}

/// Why a structure on the disk is not usable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FormatError {
    /// The bytes are not this structure, or fail its checks.
    Damaged(&'static str),
    /// Written by a newer version.
    Newer(u32),
}
