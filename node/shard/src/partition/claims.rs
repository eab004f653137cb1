//! The dead letters that an operator is sending back one by one.
//!
//! A lease cannot stand for a claim, because a record behind its key gets none. Claims are neither
//! saved nor moved, so a restart or a move in the middle of a redrive can store its record twice.
//!
//! Invariants: a claimed record gets no lease and no second claim.

use crate::limits::REDRIVE_CLAIM_MS;
use narad_core::ids::{MonoMs, Offset};
use std::cell::RefCell;
use std::collections::BTreeMap;

/// When each claim ends. There is one for each running call, and for each that was lost within
/// [`REDRIVE_CLAIM_MS`].
#[derive(Default)]
pub(crate) struct RedriveClaims(RefCell<BTreeMap<Offset, MonoMs>>);

impl RedriveClaims {
    pub(crate) fn contains(&self, offset: Offset, now: MonoMs) -> bool {
        self.0.borrow().get(&offset).is_some_and(|end| now < *end)
    }

    /// Returns false if the record is claimed already.
    pub(crate) fn add(&self, offset: Offset, now: MonoMs) -> bool {
        let mut claims = self.0.borrow_mut();
        claims.retain(|_, end| now < *end);
        let is_new = !claims.contains_key(&offset);
        claims
            .entry(offset)
            .or_insert(now.plus_ms(REDRIVE_CLAIM_MS));
        is_new
    }

    /// Takes over the claims of the partition that this one replaces.
    pub(crate) fn inherit(&self, stopped: &Self) {
        self.0.swap(&stopped.0);
    }

    pub(crate) fn remove(&self, offset: Offset) {
        self.0.borrow_mut().remove(&offset);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_claim_whose_caller_is_gone_ends_although_others_keep_asking() {
        let claims = RedriveClaims::default();
        let record = Offset(7);
        let last = MonoMs(REDRIVE_CLAIM_MS - 1);
        let end = MonoMs(REDRIVE_CLAIM_MS);
        assert!(claims.add(record, MonoMs(0)) && !claims.add(record, last));
        assert!(claims.contains(record, last) && !claims.contains(record, end));
        assert!(claims.add(record, end));
    }
}
