//! The data plane of one shard executor: its partitions, its ingress WAL and the source side of
//! moves.
//!
//! `produce` takes records in, `deliver` hands them to consumers and child topics, `moves` hands
//! partitions to other nodes, and `upkeep` runs the background work and reports on the partitions.
//!
//! The files at this level are shared by all four. `state` and `partition` define the two types
//! that the groups add methods to. `lifecycle` starts and stops the shard, `open` opens and closes
//! logs, `requests` serves the other executors, and `peers` calls other nodes. `limits` and
//! `budgets` hold the bounds.
//!
//! Invariants: only its own shard touches a partition, so freeze, append and capture exclude each
//! other without locks; every acknowledged record is durable; a copy that this node does not own
//! any more is salvaged before it is deleted.

pub(crate) mod deliver;
pub(crate) mod lifecycle;
pub(crate) mod limits;
mod moves;
mod open;
pub(crate) mod partition;
pub(crate) mod peers;
pub(crate) mod produce;
mod requests;
mod state;
pub(crate) mod upkeep;

pub(crate) use state::Shard;
