//! The `narad` node: a thin I/O shell that feeds time, disk and network events to the pure logic in
//! `narad-core`, and executes its decisions.
//!
//! Invariants: executors share nothing but the values in [`NodeContext`] and communicate over
//! bounded channels; a decision that a guarantee depends on is made in the core crate.
//!
//! [`NodeContext`]: context::NodeContext

#[cfg(test)]
narad_wire::runtime_hooks!();

// These modules keep the paths under which earlier releases exported them.
pub use narad_base::{
    barrier, clock, config, context, data_dir, limits, messages, metrics, pace, process, security,
};
pub use narad_control as control;
pub use narad_mover as mover;
pub use narad_program::{cli, salvage, serve};
pub use narad_shard as shard;
pub use narad_text::{time_parsing, units, user_input};
