//! The HTTP server of a shard, on hyper. Routes only translate to calls of `Api`.

mod batches;
mod bodies;
mod call;
mod children;
mod cluster;
mod connection;
mod exposition;
mod go;
mod go_batches;
mod go_leniency;
mod idempotency;
mod io;
mod jobs;
mod leases;
mod limits;
mod openapi;
mod outcomes;
mod page;
mod query;
mod queues;
mod records;
mod redrive;
mod replay;
mod reply;
mod routes;
mod schedules;
mod server;
mod sqs;
mod text_repair;
mod topics;
mod users;
mod viewer;

pub use routes::LINE_NAMES;
pub(crate) use server::accept_http_connections;
