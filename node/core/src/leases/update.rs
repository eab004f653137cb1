//! The format in which delivery state is saved and moved. `storage/FORMAT.md` has its bytes, so a
//! new field needs a new version there, or a place behind the update, where older releases do not
//! look.
//!
//! Invariants: only the frontier and [`JobStateChange::Done`] mean that a record is done.
//! Everything else is a hint, so an update that is lost or repeated costs at most a redelivery.
//! Times are relative, because no two tables share a monotonic clock.

use super::OffsetRange;
use crate::ids::{Nonce, Offset};
use alloc::string::String;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

/// The saved delivery state of an unfinished record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct JobSnapshot {
    /// The record's offset.
    pub offset: Offset,
    /// How often the record was delivered.
    pub deliveries: u32,
    /// Consecutive leases that ended without an ack or a nack. 255 without a nonce: the record was
    /// rejected.
    pub silences: u8,
    /// Time until the record's lease expires or it is due. Negative if that is over.
    pub due_in_ms: i64,
    /// The nonce that may still settle the record.
    pub nonce: Option<Nonce>,
    /// How long the record has been leased. `None`: it waits.
    pub held_ms: Option<u64>,
    /// Why the last delivery failed, in [`LeaseTableUpdate::reasons`].
    #[serde(skip)]
    pub reason: ReasonRef,
}

/// One item of a lease table update: the new delivery state of a record or a range.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum JobStateChange {
    /// These records are done.
    Done(OffsetRange),
    /// This record is leased or waits.
    Job(JobSnapshot),
    /// Why the last delivery of this exhausted record failed. It follows the record's
    /// [`JobStateChange::Job`].
    Reason(Offset, String),
}

/// A batch of lease table changes, written to the journal or sent to a move's target.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct LeaseTableUpdate {
    /// Every record below this offset is done.
    pub frontier: Offset,
    /// With this update, the receiver has been sent the state of every record at least once.
    pub whole: bool,
    /// More lease changes are pending that did not fit in this update.
    pub more: bool,
    /// The update's changes, in the order in which they are applied.
    pub changes: Vec<JobStateChange>,
    /// The different reasons of the update's retries.
    #[serde(skip)]
    pub reasons: Vec<String>,
}

/// A job's reason, as a place in the texts of its table or its update.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct ReasonRef(u16);

impl ReasonRef {
    /// The consumer gave no reason.
    pub const NONE: Self = Self(0);
    /// The consumer gave a text, and there was no room for it.
    pub const NOT_KEPT: Self = Self(1);

    pub(super) const fn at(index: usize) -> Self {
        Self(index as u16 + 2)
    }

    /// The index of the text, if there is one.
    pub fn index(self) -> Option<usize> {
        usize::from(self.0).checked_sub(2)
    }
}
