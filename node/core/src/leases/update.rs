//! The one form in which delivery state is saved and moved. `storage/FORMAT.md` has its bytes.
//!
//! Invariants: only the frontier and [`Change::Done`] mean that a record is done. Everything else is
//! a hint, so an update that is lost or repeated costs at most a redelivery. Times are relative,
//! because no two tables share a monotonic clock.

use super::Run;
use crate::ids::{Nonce, Offset};
use alloc::vec::Vec;
use core::fmt;
use serde::{Deserialize, Serialize};

/// The first byte of an encoded update. A new field needs a new version.
const VERSION: u8 = 1;

/// What is known about a record that is not done.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Hint {
    /// The record.
    pub offset: Offset,
    /// How often it was delivered.
    pub deliveries: u32,
    /// Consecutive leases that ended without a word from their consumer.
    pub silences: u8,
    /// Time until its lease expires or its retry is due. Negative if that is over.
    pub due_in_ms: i64,
    /// The nonce that may still settle it.
    pub nonce: Option<Nonce>,
    /// How long it has been leased. `None`: it waits.
    pub held_ms: Option<u64>,
}

/// The state of some records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Change {
    /// These records are done.
    Done(Run),
    /// This record is leased or waits.
    Job(Hint),
}

/// A part of a lease table.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Update {
    /// Every record below this offset is done.
    pub frontier: Offset,
    /// With this update, the follower has been told about every record at least once.
    pub whole: bool,
    /// Further changes did not fit.
    pub more: bool,
    /// In the order in which they are applied.
    pub changes: Vec<Change>,
}

/// The bytes are damaged, or of a later version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BadUpdate;

impl fmt::Display for BadUpdate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("delivery state that this release cannot read")
    }
}

impl core::error::Error for BadUpdate {}

impl Update {
    /// The update's bytes.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        postcard::to_allocvec(&(VERSION, self)).expect("integers and lists can be encoded")
    }

    /// Reads an update.
    ///
    /// # Errors
    /// [`BadUpdate`].
    pub fn decode(bytes: &[u8]) -> Result<Self, BadUpdate> {
        match bytes.split_first() {
            Some((&VERSION, rest)) => postcard::from_bytes(rest).map_err(|_| BadUpdate),
            _ => Err(BadUpdate),
        }
    }
}
