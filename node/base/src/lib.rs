//! What a node's executors share: context, messages, configuration, metrics, faults and the process
//! itself.
//!
//! This crate may touch the process, its clocks, its listeners and the data directory as a whole.
//! It runs no executor's loop and holds no partition.
//!
//! Invariants: executors share nothing but the values in [`context::NodeContext`], and ask each
//! other with [`messages`] over bounded channels.

#![allow(missing_docs, reason = "only the crates of the program use this one")]

#[cfg(test)]
narad_wire::runtime_hooks!();

pub mod accept;
pub mod barrier;
pub mod boards;
pub mod caller;
pub mod clock;
pub mod config;
pub mod context;
pub mod data_dir;
pub mod delays;
pub mod disk_gate;
pub mod disk_watch;
pub mod failpoint;
pub mod fair_scheduling;
pub mod faults;
pub mod invariants;
pub mod limits;
pub mod lookup;
pub mod memory;
pub mod messages;
pub mod methods;
pub mod metrics;
pub mod names;
pub mod pace;
pub mod process;
pub mod rescues;
pub mod security;
pub mod stuck_moves;
pub mod summaries;
pub mod suspects;
pub mod task;
pub mod watches;
