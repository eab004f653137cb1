//! The decision logic of a Narad node, as pure state machines without I/O.
//!
//! Invariants: this crate never accesses a clock, a socket or a file. Time and randomness are
//! passed in; each machine is stepped with a closed input enum and answers with a closed effect
//! enum, so that the node, the simulator and the model checks run the same code.
#![no_std]
#![forbid(unsafe_code)]

extern crate alloc;

// Shared types, limits and utilities.
pub mod backoff;
mod chunked_queue;
pub mod defaults;
mod hash;
pub mod ids;
pub mod plural;
pub mod record;

// Producing: whether a record is admitted, and how it reaches its partition.
pub mod dedup;
pub mod dispatch;
pub mod fanout;
pub mod lateness;
pub mod overload;
pub mod routing;
pub mod scheduler;
pub mod senders;
pub mod suspicion;
pub mod wal_cap;
pub mod wal_compaction;

// Consuming: who gets a record, and how long the record is kept.
pub mod compaction;
pub mod consumers;
pub mod job_loss;
pub mod leases;
pub mod poll_line;
pub mod redrive;
pub mod retention;
pub mod search;
pub mod turns;
pub mod waiters;
pub mod watch;

// The cluster: its metadata, its members and its Raft group.
pub mod access;
pub mod features;
pub mod founding;
pub mod health;
pub mod liveness;
pub mod meta;
pub mod peer_addresses;
pub mod quorum;
pub mod raft_senders;
pub mod registration;
pub mod release;
pub mod stopping;
pub mod voters;

// Moving partitions, and recovering them from backups and old disks.
pub mod backup;
pub mod load;
pub mod manifest;
pub mod moves;
pub mod planner;
pub mod reclaim;
pub mod restore;
pub mod salvage;
pub mod throttle;

// One node's shards, memory and disk.
pub mod affinity;
pub mod budget;
pub mod disk_hang;
pub mod shard_table;

#[cfg(test)]
mod testing;

// The client crate's signatures name these types, so programs import them by this path.
#[doc(hidden)]
pub use manifest as copy;
