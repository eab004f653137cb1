//! The time from a partition's opening until it is ready for every client.
//!
//! An open partition may still need its previous owner's leases, its dedup ids and its keys. Each
//! of these is a task of its own, which holds a [`TakeoverStep`] while it runs. The takeover ends
//! with the last of them.
//!
//! Invariants: a takeover ends once, and drops what a move had prepared for it.

use super::Partition;
use super::dedup::PreparedTable;
use super::leases::LeaseChange;
use super::prepared::Prepared;
use narad_base::messages::TakeoverCost;
use narad_core::ids::Offset;
use narad_storage::ReadBatch;
use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};
use std::time::Duration;
use tokio::sync::Notify;

/// The takeover of one open partition.
#[derive(Default)]
pub(crate) struct Takeover {
    /// Set if a move has brought the partition.
    prepared: RefCell<Option<Prepared>>,
    running_steps: Cell<u32>,
    first_new_offset: Cell<Offset>,
    reread_bytes: Cell<u64>,
    has_failed: Cell<bool>,
    ended_after: Cell<Option<Duration>>,
    ended: Notify,
}

/// Keeps a partition's takeover from ending.
pub(crate) struct TakeoverStep(Weak<Partition>);

impl Drop for TakeoverStep {
    fn drop(&mut self) {
        let Some(partition) = self.0.upgrade() else {
            return;
        };

        let takeover = &partition.takeover;
        takeover.running_steps.update(|count| count - 1);
        if takeover.running_steps.get() == 0 && takeover.is_running() {
            takeover
                .ended_after
                .set(Some(partition.opened_at.elapsed()));
            takeover.prepared.take();
            takeover.ended.notify_waiters();
        }
    }
}

impl Takeover {
    pub(super) fn is_running(&self) -> bool {
        self.ended_after.get().is_none()
    }

    /// Whether the takeover follows a move, and is still running.
    pub(crate) fn follows_move(&self) -> bool {
        self.prepared.borrow().is_some()
    }

    pub(super) fn take_prepared_ids(&self) -> Option<PreparedTable> {
        self.prepared.borrow_mut().as_mut().map(Prepared::take_ids)
    }

    /// Counts the records that were read for their ids or keys, apart from those appended here.
    pub(crate) fn count_read(&self, batch: &ReadBatch) {
        for (offset, record) in &batch.records {
            if self.is_running() && *offset < self.first_new_offset.get() {
                self.reread_bytes.update(|sum| sum + record.bytes() as u64);
            }
        }
    }

    /// Notes that a step ends without its result, so that no time is reported.
    pub(crate) fn note_failure(&self) {
        self.has_failed
            .set(self.has_failed.get() || self.is_running());
    }
}

impl Partition {
    /// Begins the takeover, with the tasks that read ids and keys. It lasts at least until the
    /// result is dropped.
    pub(crate) fn begin_takeover(self: &Rc<Self>, prepared: Option<Prepared>) -> TakeoverStep {
        self.takeover.prepared.replace(prepared);
        self.takeover.first_new_offset.set(self.log.end());
        let step = self.begin_takeover_step();

        self.on_lease_table_changed();
        self.preload_dedup_ids();
        self.start_lease_table_indexing();
        step
    }

    /// Has no effect once the takeover has ended.
    pub(crate) fn begin_takeover_step(self: &Rc<Self>) -> TakeoverStep {
        self.takeover.running_steps.update(|count| count + 1);
        TakeoverStep(Rc::downgrade(self))
    }

    /// Indexes some keys that the move has brought, and returns whether it did.
    pub(crate) fn index_prepared_keys(&self, change: &LeaseChange) -> bool {
        let mut prepared = self.takeover.prepared.borrow_mut();
        prepared.as_mut().is_some_and(|prepared| {
            let clock = self.ctx.clock.time_for_lease_table();
            prepared.index_keys(&mut change.table(), clock)
        })
    }

    /// Waits for the end of the takeover; `None` if the partition did not become ready.
    pub(crate) async fn takeover_cost(&self) -> Option<TakeoverCost> {
        let takeover = &self.takeover;
        if takeover.is_running() {
            takeover.ended.notified().await;
        }

        let is_ready = !takeover.has_failed.get() && !self.is_closed();
        Some(TakeoverCost {
            ready_after: takeover.ended_after.get().filter(|_| is_ready)?,
            reread_bytes: takeover.reread_bytes.get(),
        })
    }
}
