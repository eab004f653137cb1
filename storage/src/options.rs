//! The settings of a log.
//!
//! Invariants: every default suits a production node; tests choose smaller values.

use crate::limits;
use narad_core::defaults::{APPEND_MIN_FREE_DISK_BYTES, MOVE_MIN_FREE_DISK_BYTES};

/// Settings of a log, staging area or WAL.
#[derive(Clone, Debug)]
pub struct Options {
    /// A segment is sealed when it would grow beyond this.
    pub segment_bytes: u64,
    /// The largest extent reserved ahead of the appends. Extents start small and double up to this
    /// size.
    pub extent_bytes: u64,
    /// Recent frames kept in memory, at most, by one log.
    pub cache_bytes: usize,
    /// Largest request to the disk; a multiple of 4096.
    pub io_chunk_bytes: usize,
    /// Largest record, key and value together.
    pub max_record_bytes: usize,
    /// Bytes that may wait to be written.
    pub queue_bytes: usize,
    /// Appends are refused as full while the disk has less free space than this.
    pub reserve_bytes: u64,
    /// Copies are refused as full while the disk has less free space than this. It is well above
    /// the reserve of appends, so that inbound copies cannot stop the node's own partitions.
    pub staging_reserve_bytes: u64,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            segment_bytes: 256 << 20,
            extent_bytes: 64 << 20,
            cache_bytes: 4 << 20,
            io_chunk_bytes: limits::IO_CHUNK_BYTES,
            max_record_bytes: limits::MAX_RECORD_BYTES,
            queue_bytes: limits::QUEUE_BYTES,
            reserve_bytes: APPEND_MIN_FREE_DISK_BYTES,
            staging_reserve_bytes: MOVE_MIN_FREE_DISK_BYTES,
        }
    }
}

impl Options {
    /// The settings with every value clamped to its valid range.
    pub fn bounded(&self) -> Self {
        let page = limits::PAGE_BYTES;
        Self {
            segment_bytes: self.segment_bytes.max(2 * page),
            extent_bytes: self.extent_bytes.max(page).next_multiple_of(page),
            io_chunk_bytes: self
                .io_chunk_bytes
                .clamp(page as usize, limits::IO_CHUNK_BYTES)
                .next_multiple_of(page as usize),
            max_record_bytes: self
                .max_record_bytes
                .min(limits::MAX_FRAME_PAYLOAD_BYTES - 64),
            ..self.clone()
        }
    }
}
