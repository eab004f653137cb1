//! The command line and the Rust client, against running nodes.

pub(crate) mod command_notices;
mod everyday_commands;
mod stopping_node;
mod tokio_client;
mod tokio_producer;
mod tokio_queue;
mod tokio_worker;
mod watch_command;
