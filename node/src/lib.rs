//! The `narad` node: a thin I/O shell that feeds time, disk and network events to the pure logic in [`narad_core`],
//! and executes its decisions.
//!
//! Invariants: executors share nothing but the values in [`NodeContext`] and communicate over bounded channels; a
//! decision that a guarantee depends on is made in the core crate.
//!
//! [`NodeContext`]: context::NodeContext

#[cfg(test)]
narad_wire::runtime_hooks!();

mod accept;
mod api;
pub mod barrier;
mod boards;
mod caller;
pub mod cli;
pub mod clock;
pub mod config;
mod consumers;
pub mod context;
pub mod control;
pub mod data_dir;
mod delays;
mod failpoint;
mod fair_scheduling;
mod faults;
mod http;
pub mod limits;
mod lookup;
mod memory;
pub mod messages;
mod methods;
pub mod metrics;
pub mod mover;
mod names;
pub mod pace;
pub mod process;
mod ready;
mod rpc;
pub mod salvage;
pub mod security;
pub mod serve;
pub mod shard;
mod sqs;
mod task;

// These modules keep the paths under which earlier releases exported them.
pub use narad_text::{time_parsing, units, user_input};
