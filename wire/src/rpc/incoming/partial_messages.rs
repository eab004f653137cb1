//! Bounds the memory of a thread's partially received messages.
//!
//! Invariants: the total stays within [`PARTIAL_MESSAGES_MAX_BYTES`]; beyond that, the connection
//! that has stalled longest is closed.

use crate::limits::{PARTIAL_MESSAGES_MAX_BYTES, PARTIAL_MESSAGES_PREALLOCATION_BYTES};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::task::Waker;

#[derive(Default)]
struct All {
    by_age: BTreeMap<u64, (usize, Waker)>,
    bytes: usize,
    next: u64,
}

thread_local! {
    static ALL: RefCell<All> = RefCell::default();
}

/// Whether there is enough memory to allocate a message's announced length before its bytes arrive.
pub(super) fn may_preallocate() -> bool {
    ALL.with_borrow(|all| all.bytes < PARTIAL_MESSAGES_PREALLOCATION_BYTES)
}

/// Counts the buffer of a partially received message until dropped.
pub(super) struct PartialMessage(u64);

impl PartialMessage {
    /// Registers a partial message, evicting the oldest ones if memory is short. `waker` is woken
    /// if this one is evicted.
    pub(super) fn new(bytes: usize, waker: &Waker) -> Self {
        let mut evicted = Vec::new();
        let message = ALL.with_borrow_mut(|all| {
            all.bytes += bytes;
            while all.bytes > PARTIAL_MESSAGES_MAX_BYTES
                && let Some((_, (bytes, waker))) = all.by_age.pop_first()
            {
                all.bytes -= bytes;
                evicted.push(waker);
            }
            all.next += 1;
            all.by_age.insert(all.next, (bytes, waker.clone()));
            Self(all.next)
        });
        evicted.into_iter().for_each(Waker::wake);
        message
    }

    pub(super) fn is_evicted(&self) -> bool {
        ALL.with_borrow(|all| !all.by_age.contains_key(&self.0))
    }
}

impl Drop for PartialMessage {
    fn drop(&mut self) {
        let _ = ALL.try_with(|all| {
            let mut all = all.borrow_mut();
            all.by_age
                .remove(&self.0)
                .inspect(|(bytes, _)| all.bytes -= bytes)
        });
    }
}
