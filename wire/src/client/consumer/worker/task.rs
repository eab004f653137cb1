//! The job that a worker passes to its handler, and the state that they share.

use super::Phase;
use crate::client::model::Lease;
use crate::convert::Record;
use narad_core::ids::{Nonce, Offset, PartitionIndex};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Instant;
use tokio::sync::{Notify, watch};

/// The state of one job that the worker shares with the job's handler, which may run on another
/// thread.
#[derive(Debug)]
pub(super) struct SharedJobState {
    topic: Arc<str>,
    pub(super) is_lost: AtomicBool,
    pub(super) is_timed_out: AtomicBool,
    /// Notified when the handler is to be dropped, because the owner has ended the lease.
    pub(super) interruption: Notify,
    /// When a handler began that was dropped for that.
    pub(super) interrupted_run_began: OnceLock<Instant>,
    slot_guards: AtomicUsize,
    phase: watch::Receiver<Phase>,
    /// Whether the handler is passed to another runtime, where it may have to wait for a thread.
    pub(super) is_spawned: AtomicBool,
    /// When such a handler began to run.
    pub(super) began: OnceLock<Instant>,
}

impl SharedJobState {
    pub(super) fn new(topic: Arc<str>, phase: watch::Receiver<Phase>) -> Self {
        Self {
            topic,
            is_lost: false.into(),
            is_timed_out: false.into(),
            interruption: Notify::new(),
            interrupted_run_began: OnceLock::new(),
            slot_guards: 0.into(),
            phase,
            is_spawned: false.into(),
            began: OnceLock::new(),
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
    pub record: Record,
    /// The record's partition, offset and lease token. The worker extends and settles the lease.
    pub lease: Lease,
    /// Deliveries of the record, this one included.
    pub deliveries: u32,
    pub(super) state: Arc<SharedJobState>,
}

impl Task {
    /// The first delivery of a record that no worker has leased, for a test of a handler.
    pub fn new(topic: &str, record: Record) -> Self {
        let (_, phase) = watch::channel(Phase::Working);
        let lease = Lease {
            partition: PartitionIndex(0),
            offset: Offset(0),
            nonce: Nonce(0),
        };

        Self {
            record,
            lease,
            deliveries: 1,
            state: Arc::new(SharedJobState::new(topic.into(), phase)),
        }
    }

    /// The same job in a worker that is shutting down, for a test of a handler.
    #[must_use]
    pub fn during_shutdown(self) -> Self {
        let (_, phase) = watch::channel(Phase::Stopping);
        let state = Arc::new(SharedJobState::new(self.state.topic.clone(), phase));
        Self { state, ..self }
    }

    /// Whether the worker is shutting down, so that the handler has only the grace period left.
    pub fn is_shutting_down(&self) -> bool {
        *self.state.phase.borrow() >= Phase::Stopping
    }

    /// Completes when the worker begins to shut down.
    pub async fn shutting_down(&self) {
        let mut phase = self.state.phase.clone();
        let has_begun = phase.wait_for(|now| *now >= Phase::Stopping).await.is_ok();
        if !has_begun {
            std::future::pending().await
        }
    }

    /// Keeps the time limit from running until [`Self::start_clock`].
    #[doc(hidden)]
    pub fn hold_clock(&self) {
        self.state.is_spawned.store(true, Ordering::Relaxed);
    }

    #[doc(hidden)]
    pub fn start_clock(&self) {
        self.state.began.get_or_init(Instant::now);
    }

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

    /// A guard to move into a thread that the handler starts. Neither the time limit nor a lost
    /// lease can stop a thread, so the job then counts towards the concurrency until the guard is
    /// dropped.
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
