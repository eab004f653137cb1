//! What a consumer asks of a lease table.

use crate::ids::{MonoMs, Offset};

/// What records are reserved for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// A consumer processes them.
    Consume,
    /// The same, but in an SQS FIFO queue it gets all it can of one key before the next.
    SameKeyBatches,
    /// The caller only moves them. The rate and the bounds on leases are meant for workers, so they
    /// do not hold. Nor does fairness: the records that a redrive puts back at the end would come
    /// before older ones.
    Redrive,
}

/// The arguments of a reservation.
#[derive(Clone, Copy, Debug)]
pub struct ReserveRequest {
    /// The time.
    pub now: MonoMs,
    /// Fresh records come from below this offset.
    pub hwm: Offset,
    /// The most records.
    pub max: usize,
    /// The consumer's response has no records yet, from any partition. A suspected poison message
    /// is reserved only then, and by itself.
    pub batch_is_empty: bool,
    /// In a fair topic, only keys with at most so many leases are served.
    pub turn_ceiling: Option<u32>,
    /// What the records are for.
    pub purpose: Purpose,
}

impl ReserveRequest {
    /// The request of a consumer that has nothing yet.
    pub const fn new(now: MonoMs, hwm: Offset, max: usize) -> Self {
        Self {
            now,
            hwm,
            max,
            batch_is_empty: true,
            turn_ceiling: None,
            purpose: Purpose::Consume,
        }
    }
}
