//! The job that a worker passes to its handler, and the state that they share.

use crate::client::model::Lease;
use crate::convert::FullRecord;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

/// The state of one job that the worker shares with the job's handler, which may run on another
/// thread.
#[derive(Debug)]
pub(super) struct SharedJobState {
    topic: Arc<str>,
    pub(super) is_lost: AtomicBool,
    pub(super) is_timed_out: AtomicBool,
    slot_guards: AtomicUsize,
}

impl SharedJobState {
    pub(super) fn new(topic: Arc<str>) -> Self {
        Self {
            topic,
            is_lost: false.into(),
            is_timed_out: false.into(),
            slot_guards: 0.into(),
        }
    }

    pub(super) fn holds_concurrency_slot(&self) -> bool {
        self.slot_guards.load(Ordering::Acquire) > 0
    }
}

/// The argument of a worker's handler: one record with its lease and delivery count.
#[derive(Clone, Debug)]
pub struct Task {
    /// The record that the handler is to process.
    pub record: FullRecord,
    /// The record's partition, offset and lease token. The worker extends and settles the lease.
    pub lease: Lease,
    /// Deliveries of the record, this one included.
    pub deliveries: u32,
    pub(super) state: Arc<SharedJobState>,
}

impl Task {
    /// The record's topic.
    pub fn topic(&self) -> &str {
        &self.state.topic
    }

    /// Whether the record has gone to another consumer, was cancelled, or has passed the time
    /// limit, or its topic is deleted. The handler's result is then ignored.
    pub fn lease_lost(&self) -> bool {
        self.state.is_lost.load(Ordering::Relaxed)
            || self.state.is_timed_out.load(Ordering::Relaxed)
    }

    /// A guard to move into a thread that the handler starts. The time limit cannot stop a thread,
    /// so the job then counts towards the concurrency until the guard is dropped.
    #[must_use]
    pub fn hold_slot(&self) -> SlotGuard {
        self.state.slot_guards.fetch_add(1, Ordering::Relaxed);
        SlotGuard(self.state.clone())
    }
}

/// Keeps a job's concurrency slot occupied until dropped; see [`Task::hold_slot`].
#[derive(Debug)]
pub struct SlotGuard(Arc<SharedJobState>);

impl Drop for SlotGuard {
    fn drop(&mut self) {
        self.0.slot_guards.fetch_sub(1, Ordering::Release);
    }
}
