//! Process-level setup: signals, panics, and executors on CPUs.
//!
//! Invariants: the process never runs partly failed. A panic anywhere ends it, an executor that
//! returns before it was asked to ends it, and a stop that takes too long ends it.

pub mod cpus;
pub mod executors;
pub mod files;
mod journal;
pub mod log;
mod log_topics;
pub mod memlock;
pub mod memory;
pub mod notify;
pub mod panics;
pub(crate) mod ports;
pub mod signals;
