//! Measures and checks a running cluster from outside, as any client sees it.
//!
//! Invariants: it imports nothing of the node; figures come from histograms of every
//! sample; a run that loses a record fails.

pub mod check;
pub mod children;
pub mod copy;
pub mod costs;
pub mod cpu;
pub mod drain;
pub mod error;
pub mod extras;
pub mod flow;
pub mod freeze;
pub mod http;
pub mod job_control;
pub mod jobs;
pub mod ledger;
pub mod limits;
pub mod lines;
pub mod link;
pub mod load;
pub mod neighbours;
pub mod node;
pub mod once;
pub mod outage;
pub mod peers;
pub mod plot;
pub mod produce;
pub mod replay;
pub mod report;
pub mod rig;
pub mod servers;
mod sqs;
pub mod stop;
pub mod storage;
pub mod throttle;
pub mod units;
