//! Every call that a client can make, and the RPC, HTTP and SQS servers in front of the calls.
//!
//! This crate may touch client connections, and runs on a shard's executor. The rules of a call
//! stand once, in `api`; the servers only translate.

#[cfg(test)]
narad_wire::runtime_hooks!();

mod api;
pub mod executor;
pub mod http;
mod limits;
pub mod ready;
mod rpc;
mod sqs;
