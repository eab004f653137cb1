//! The checker: load on a running cluster, with proof by content that nothing is lost. It is both
//! the program `narad-check` and the command `narad-bench check`.
//!
//! Invariants: it sees a cluster as any client does. The quickstart builds it after the node, so it
//! needs hardly any other crates, and turns on no further feature of the node's.

// As the build script asks the linker to.
#[cfg(test)]
narad_wire::runtime_hooks!();

pub mod check;
pub mod children;
pub mod error;
pub mod figures;
pub mod http;
pub mod job_control;
pub mod ledger;
pub mod limits;
pub mod lines;
pub mod load;
mod own_topic;
pub mod program;
pub mod replay;
pub mod servers;
pub mod stop;
