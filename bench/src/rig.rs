//! What the benchmarks are made of: a cluster, ways to send calls and to move partitions, rounds,
//! and the two measures, the bare echo and the bare disk.
//!
//! Invariants: both sides of a comparison are driven by the same code, over as many
//! connections, with the same number of calls at a time.

pub mod bench_cluster;
pub mod callers;
pub(crate) mod checked_topic;
pub(crate) mod disk;
pub mod drive;
pub mod echo;
pub(crate) mod loan;
pub(crate) mod memory;
pub(crate) mod moves;
pub mod place;
pub(crate) mod ring;
pub(crate) mod rounds;
pub(crate) mod running;
pub(crate) mod stock;
