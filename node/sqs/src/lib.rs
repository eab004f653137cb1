//! The protocol of Amazon SQS (2012-11-05): its two encodings, its signatures, and its queues and
//! messages in terms of topics and records.
//!
//! Invariants: nothing here does I/O or reads a clock; no bytes of a request panic, and [`fuzz`]
//! checks that.

pub mod answer;
pub mod attributes;
pub mod digests;
pub mod error;
pub mod fuzz;
pub mod handles;
pub mod limits;
pub mod message;
pub mod names;
pub mod params;
pub mod received;
pub mod request;
pub mod signature;
mod text;
mod tree;
