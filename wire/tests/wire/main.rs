//! The tests of `narad-wire` over real sockets. They are one program, because linking takes longer
//! than running.

mod bulk;
mod bulk_affinity;
mod bulk_lending;
mod bulk_source;
mod bulk_streams;
mod bulk_tls;
mod client;
mod close;
mod common;
mod consumer;
mod convert;
mod failover;
mod other_executor;
mod overload;
mod protocol;
mod rpc;
mod too_old;

// As `build.rs` asks the linker to.
narad_wire::runtime_hooks!();
