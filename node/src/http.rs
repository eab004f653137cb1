//! The HTTP server of a shard, on hyper. Routes only translate to [`crate::api`].

mod batches;
mod bodies;
mod call;
mod children;
mod cluster;
mod connection;
mod exposition;
mod go;
mod limits;
mod openapi;
mod page;
pub(crate) mod payload;
mod records;
mod reply;
mod routes;
mod topics;
mod users;

pub(crate) use connection::listen;
