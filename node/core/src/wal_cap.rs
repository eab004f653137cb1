//! The most bytes that a WAL may hold.
//!
//! A WAL can be full from the start: its cap was lowered, its node has more shards than before, or
//! an older release has filled it. Its backlog would then shut out the records of healthy owners.
//! So such a WAL gets some room above its backlog, and its cap sinks back as that drains.

use core::cell::Cell;

/// A WAL counts as full if less than one part in so many of its cap is free.
const FULL_SHARE: u64 = 16;
/// Its room is then one part in so many, which is what one absent owner leaves free.
const ROOM_SHARE: u64 = 4;

/// The cap that is in force.
#[derive(Debug)]
pub struct Cap {
    configured_bytes: u64,
    current_bytes: Cell<u64>,
}

impl Cap {
    /// The cap of a WAL that is opened with `used_bytes`.
    pub const fn new(configured_bytes: u64, used_bytes: u64) -> Self {
        let is_full = configured_bytes.saturating_sub(used_bytes) < configured_bytes / FULL_SHARE;
        let current_bytes = match is_full {
            true => used_bytes.saturating_add(configured_bytes / ROOM_SHARE),
            false => configured_bytes,
        };

        Self {
            configured_bytes,
            current_bytes: Cell::new(current_bytes),
        }
    }

    /// Its present size.
    pub const fn bytes(&self) -> u64 {
        self.current_bytes.get()
    }

    /// Lowers a raised cap after the WAL has shrunk.
    pub fn follow(&self, used_bytes: u64) {
        let needed_bytes = used_bytes.saturating_add(self.configured_bytes / ROOM_SHARE);
        self.current_bytes
            .update(|current_bytes| needed_bytes.clamp(self.configured_bytes, current_bytes));
    }
}
