//! The Cap'n Proto servers on every shard's listener.
//!
//! Nothing is decided here. Handlers translate between messages and [`crate::api`], or a shard for
//! peer calls.

mod children;
mod cluster;
mod connection;
mod jobs;
mod node;
mod peer;
mod queues;
mod record_writer;
mod records;
mod schedules;
mod topics;
mod upkeep;
mod users;

pub(crate) use connection::accept_rpc_connections;
