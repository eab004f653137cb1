//! Hands stored records out: to consumers, to the dead-letter topic and to child topics.
//!
//! `leasing` reads records and leases them, and `settling` applies acks. `dead_letter` takes records that have used up
//! their deliveries, `reading_ahead` learns keys and due times from the log, and `saving` writes lease tables. `stall`
//! detects a pause of the shard, after which a consume call may have lost its caller.
//!
//! `children` runs one `feeder` for each child of an open partition's topic. A feeder reads through
//! the same path as a consumer, but follows a cursor and takes no leases.

pub(super) mod children;
mod dead_letter;
mod feeder;
pub(super) mod leasing;
mod reading_ahead;
pub(super) mod saving;
mod settling;
pub(crate) mod stall;
