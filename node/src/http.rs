//! The HTTP server of a shard, on hyper. Routes only translate to [`crate::api`].

mod call;
mod cluster;
mod connection;
mod exposition;
mod limits;
mod reply;
mod routes;
mod topics;

pub(crate) use connection::listen;
