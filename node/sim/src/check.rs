//! The promises by name, and how a broken one is told.

mod ledger;

pub use ledger::{Lease, Ledger};

use std::fmt;

/// A promise.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Check {
    /// No acked record is lost.
    P1,
    /// One appender a partition and epoch.
    P2,
    /// The copy's HWM is the source's; a move exposes nothing hidden.
    P3,
    /// The frontier never passes an unacked record, and moves along.
    P4,
    /// Every move ends.
    P5,
    /// A plan never undoes or repeats a running one, and reaches a fixpoint.
    P6,
    /// A drained node leaves with nothing.
    P7,
    /// Produce always has a way.
    P8,
    /// Nothing is deleted while it is the only copy.
    P9,
    /// A child gets every record, none early.
    P10,
    /// Delivery state is exact as far as it was saved, and its loss leaves no gap.
    J1,
    /// Consumers do not notice a move whose handover is answered.
    J2,
    /// Records that wait hold no other record back.
    J3,
    /// No record comes before its own due time, and none by a clock that is doubted.
    J4,
    /// Within its window, a record with a dedup id is stored once, and never zero times.
    J5,
    /// A key's records come in order, each when the one before is done.
    J6,
    /// A postponed delivery is not counted, and a rejected record is never dropped.
    J9,
    /// An id counts exactly while its job is unfinished, and a cancelled job is not delivered.
    J10,
    /// A consume finds a record whose produce was answered before, whichever shard has it.
    J11,
    /// No record waits while a consumer that could take it idles.
    WakeUp,
    /// An unfinished record is deleted only for a cause that an operator chose, and sparing it
    /// stops no producer.
    J12,
    /// A topic starts no more deliveries than its rate and burst allow, and holds back no record
    /// that they allow.
    J13,
    /// Giving a node up discards no unfinished record that a move has copied from it.
    K2,
    /// A job that waits has the reason of its last failure, and of no earlier one.
    Reason,
    /// A purge that succeeds ends what was acknowledged before it, and none ends what is produced
    /// after its answer.
    Purge,
    /// Nothing is delivered once a pause is answered.
    Pause,
    /// Only records that are acked, and that every child has, are deleted, and only where the topic
    /// asks for it.
    Deletion,
    /// The metadata's own invariants.
    Metadata,
}

/// A broken promise.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// Which.
    pub check: Check,
    /// How.
    pub message: String,
}

pub(crate) fn broken(check: Check, message: String) -> Result<(), Violation> {
    Err(Violation { check, message })
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.check, self.message)
    }
}
