//! Hands stored records out: to consumers, to the dead-letter topic and to child topics.
//!
//! `leasing` reads records and leases them, and `settling` applies acks. `deadlines` ends leases by
//! the owner's clock, and passes records that have used up their deliveries to `dead_letter`.
//! `scheduling` notes records' own due times, and `reading_ahead` learns keys and due times from the log.
//! `saving` writes lease tables, and `dirty_frontier` tracks changes that are not on the disk yet.
//! `read_failures` decides what consumers are told of unreadable records, and when those are given up. `stall` detects a pause of the
//! shard, after which a consume call may have lost its caller.
//!
//! `children` runs one `feeder` for each child of an open partition's topic. A feeder reads through
//! the same path as a consumer, but follows a cursor and takes no leases.

pub(super) mod children;
mod dead_letter;
pub(super) mod deadlines;
pub(super) mod dirty_frontier;
mod feeder;
pub(super) mod leasing;
pub(crate) mod read_failures;
mod reading_ahead;
pub(super) mod saving;
pub(super) mod scheduling;
mod settling;
pub(crate) mod stall;
