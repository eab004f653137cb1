//! The bounds of the benchmarks, with their reasons. Those of a checked load are the checker's.

pub use narad_check::limits::*;

/// Pairs of measurements that a bar needs at least: with nine, one disturbed pair in four does not
/// move the median.
pub const PAIRS_MIN: usize = 9;
/// Bytes of a small record.
pub const RECORD_BYTES: usize = 1 << 10;

/// The topic of the runs that produce.
pub const TOPIC: &str = "narad-bench-produce";
/// Its partitions, for each node.
pub const PARTITIONS: u32 = 4;
