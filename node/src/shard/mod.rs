//! The data plane of one shard executor: its partitions, its ingress WAL and dispatcher, and the
//! owner's side of copy sessions.
//!
//! What this module keeps true: a partition is touched by its shard only, so freeze, append and
//! capture exclude each other without locks; everything acknowledged is durable; what this node
//! does not own any more is saved before it goes.

mod backup;
mod children;
mod dead_letter;
mod depth;
pub(crate) mod describe;
pub(crate) mod direct;
mod dispatcher;
mod feeder;
mod health;
mod incoming;
mod ingress;
mod leasing;
pub(crate) mod lifecycle;
pub(crate) mod limits;
mod open;
pub(crate) mod partition;
pub(crate) mod peers;
pub(crate) mod produce;
mod rate;
mod reconcile;
mod requests;
mod retire;
mod session;
#[expect(
    clippy::module_inception,
    reason = "the module is the data plane, the file its state"
)]
pub(crate) mod shard;
pub(crate) mod standstill;
mod steering;
mod ticks;
mod times;
mod trim;
mod unread;
mod unwritten;
mod upkeep;
mod wal_send;
mod wals;
