//! The commands of the `narad` program: it starts a node, or works on a stopped node's disk.
//!
//! Invariants: no record that is produced or consumed passes this crate, so it is built for size.
//! The package `narad` is built for speed, since its level is that of the whole link.

#[cfg(test)]
narad_wire::runtime_hooks!();

pub mod cli;
pub mod salvage;
pub mod serve;
