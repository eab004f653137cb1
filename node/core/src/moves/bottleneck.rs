//! Names what holds a copy back, from where its time went.
//!
//! Invariants: this is for display; no decision of a move depends on it.

/// The time that a copy has spent on each of its parts, in microseconds. Time with nothing to copy is in none of them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct CopyTimes {
    /// Waits for the throttle of either node.
    pub throttle_us: u64,
    /// Waits for reads at the source.
    pub source_disk_us: u64,
    /// Waits for bytes and answers on their way.
    pub link_us: u64,
    /// Waits for writes and syncs at the target.
    pub target_disk_us: u64,
    /// Computing at either node, and waits for a core.
    pub processor_us: u64,
}
