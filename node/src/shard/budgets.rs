//! Memory budgets for work that a shard has received and not finished: records that are not stored
//! yet, and calls that wait.
//!
//! Invariants: those bytes are bounded, however many connections there are; a call that exceeds its
//! budget is refused at once with `busy` and never waits in memory.

use crate::faults;
use crate::shard::limits::{CALLS_PENDING_BYTES, DISPATCHED_PENDING_BYTES, PRODUCE_PENDING_BYTES};
use narad_wire::error::WireFault;
use std::cell::Cell;
use std::rc::Rc;

/// The budgets of one shard. They are separate because acks free space for records and must not
/// wait behind them.
#[derive(Clone)]
pub(crate) struct Budgets {
    /// For produced records.
    pub(crate) produced: Budget,
    /// For records of other nodes' WALs.
    pub(crate) dispatched: Budget,
    /// For all other calls.
    pub(crate) calls: Budget,
}

impl Default for Budgets {
    fn default() -> Self {
        let budget = Budget::new;
        Self {
            produced: budget(
                PRODUCE_PENDING_BYTES,
                "the room for records that are not stored yet",
            ),
            dispatched: budget(
                DISPATCHED_PENDING_BYTES,
                "the room for other nodes' records",
            ),
            calls: budget(CALLS_PENDING_BYTES, "the room for calls that wait"),
        }
    }
}

/// A byte counter with a limit.
#[derive(Clone)]
pub(crate) struct Budget {
    used_bytes: Rc<Cell<usize>>,
    limit_bytes: usize,
    name: &'static str,
}

/// Bytes taken from a budget, returned on drop.
pub(crate) struct Reservation {
    used_bytes: Rc<Cell<usize>>,
    bytes: usize,
}

impl Budget {
    fn new(limit_bytes: usize, name: &'static str) -> Self {
        Self {
            used_bytes: Rc::default(),
            limit_bytes,
            name,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.used_bytes.get() == 0
    }

    /// Takes `bytes` from the budget.
    ///
    /// # Errors
    /// `busy` when they would exceed the limit.
    pub(crate) fn reserve(&self, bytes: usize) -> Result<Reservation, WireFault> {
        let used_bytes = self.used_bytes.get().saturating_add(bytes);
        if used_bytes > self.limit_bytes {
            return Err(faults::busy(self.name));
        }
        self.used_bytes.set(used_bytes);
        Ok(Reservation {
            used_bytes: self.used_bytes.clone(),
            bytes,
        })
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.used_bytes.set(self.used_bytes.get() - self.bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use narad_wire::error::ErrorCode;

    #[test]
    fn a_full_budget_answers_busy_until_a_reservation_is_dropped() {
        let budgets = Budgets::default();
        let half = PRODUCE_PENDING_BYTES / 2;
        let first = budgets.produced.reserve(half).expect("room");
        let _second = budgets.produced.reserve(half).expect("room");
        let refused = budgets.produced.reserve(1).err().expect("full");
        assert_eq!(refused.code, ErrorCode::Busy);
        assert!(refused.retry_after_ms > 0);
        // Acks have a budget of their own.
        assert!(budgets.calls.reserve(1).is_ok());
        drop(first);
        assert!(budgets.produced.reserve(half).is_ok());
    }
}
