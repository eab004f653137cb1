//! The segmented log under partitions and WALs: state, group commit, recovery, reading.
//!
//! Invariants: a store runs on one executor, so state changes between two awaits are atomic. No borrow of the state is
//! held across an await. Visible records are durable.

pub(crate) mod acked;
pub(crate) mod age;
pub(crate) mod append;
pub(crate) mod bad_blocks;
pub(crate) mod cache;
mod chunks;
pub(crate) mod fill;
mod fill_trial;
pub(crate) mod group;
pub(crate) mod index;
pub(crate) mod journal;
pub(crate) mod maintenance;
pub(crate) mod meta;
pub(crate) mod opening;
pub(crate) mod read;
pub(crate) mod read_ahead;
pub(crate) mod recover;
pub(crate) mod repair;
pub(crate) mod scrub;
mod space;
pub(crate) mod state;
pub(crate) mod wait;

pub(crate) use state::Store;
