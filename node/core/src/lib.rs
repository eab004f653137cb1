//! The decision logic of a Narad node, as pure state machines without I/O.
//!
//! Invariants: this crate never accesses a clock, a socket or a file. Time and randomness are
//! passed in; each machine is stepped with a closed input enum and answers with a closed effect
//! enum, so that the node, the simulator and the model checks run the same code.
#![no_std]
#![forbid(unsafe_code)]

extern crate alloc;

pub mod access;
pub mod affinity;
pub mod backoff;
pub mod backup;
pub mod budget;
mod chunked_queue;
pub mod compaction;
pub mod consumers;
pub mod dedup;
pub mod defaults;
pub mod disk_hang;
pub mod dispatch;
pub mod fanout;
pub mod features;
pub mod founding;
mod hash;
pub mod health;
pub mod ids;
pub mod leases;
pub mod liveness;
pub mod load;
pub mod manifest;
pub mod meta;
pub mod moves;
pub mod overload;
pub mod peer_addresses;
pub mod planner;
pub mod plural;
pub mod poll_line;
pub mod quorum;
pub mod raft_senders;
pub mod reclaim;
pub mod record;
pub mod redrive;
pub mod release;
pub mod restore;
pub mod retention;
pub mod routing;
pub mod salvage;
pub mod scheduler;
pub mod search;
pub mod senders;
pub mod shard_table;
pub mod stopping;
pub mod suspicion;
pub mod throttle;
pub mod voters;
pub mod waiters;
pub mod wal_cap;
pub mod wal_compaction;
pub mod watch;

#[cfg(test)]
mod testing;

// The client crate's signatures name these types, so programs import them by this path.
#[doc(hidden)]
pub use manifest as copy;
