//! Measures and checks a running cluster from outside, as any client sees it.
//!
//! Invariants: it imports nothing of the server; figures come from histograms of every
//! sample; a run that loses a record fails.

pub mod backlog;
pub mod cluster;
pub mod copy;
pub mod costs;
pub mod cpu;
pub mod drain;
pub mod flow;
pub mod freeze;
pub mod limits;
pub mod link;
pub mod neighbours;
pub mod node;
pub mod once;
pub mod outage;
pub mod peers;
pub mod plot;
pub mod produce;
pub mod report;
pub mod rig;
mod sqs;
pub mod storage;
pub mod throttle;
pub mod units;

pub use narad_check::{
    check, children, error, http, job_control, ledger, lines, load, replay, servers, stop,
};
