//! Parses what people write: units, times, names, JSON records and certificates.
//!
//! The command line and the servers share these rules. This crate may read the wall clock and
//! certificate files. It opens no socket, and names neither glommio nor the storage.

#![allow(missing_docs, reason = "only the crates of the program use this one")]

pub mod bare_numbers;
pub mod certificates;
pub mod cron;
pub mod json;
pub mod names;
pub mod time_parsing;
pub mod units;
pub mod user_input;
pub mod wall_clock;
