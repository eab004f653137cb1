//! The HTTP server of a shard, on hyper. Routes only translate to [`crate::api`].

mod batches;
mod bodies;
mod call;
mod children;
mod cluster;
mod connection;
mod exposition;
pub(crate) mod extras;
pub(crate) mod fields;
mod go;
mod ignored;
pub(crate) mod input_error;
mod io;
mod leases;
mod limits;
pub(crate) mod line;
mod openapi;
mod options;
mod outcomes;
mod page;
pub(crate) mod payload;
mod query;
mod queues;
mod records;
mod redrive;
mod reply;
mod routes;
mod scalar;
mod server;
mod sqs;
mod text_repair;
mod topics;
mod users;

pub(crate) use routes::LINE_NAMES;
pub(crate) use server::accept_http_connections;
