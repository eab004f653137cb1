//! Opens a partition for a call that needs it, and lets the call wait for a bounded time.
//!
//! Invariant: the calls that wait for one partition resume in the order in which they came.

use crate::partition::Partition;
use crate::{PartitionSlot, Shard, sleep_ms};
use futures::future::{Either, pending, select};
use narad_base::clock::mono_ms;
use narad_base::{faults, task};
use narad_core::ids::PartitionKey;
use narad_core::reclaim::partition_log_was_created;
use narad_wire::error::WireFault;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

impl Shard {
    /// Returns the partition for an append or a copy session, and creates its log if it never had
    /// one. The wait is bounded; the open continues in its own task after a timeout. A partition
    /// has at most one such task.
    pub(crate) async fn get_or_open_partition(
        self: &Rc<Self>,
        key: PartitionKey,
    ) -> Result<Rc<Partition>, WireFault> {
        if let Some(partition) = self
            .existing_partition_slot(key)
            .and_then(|slot| slot.partition_if_no_waiters())
        {
            return Ok(partition);
        }

        let state = self.ctx.applied_metadata();
        match state.assignment(key) {
            None => return Err(faults::partition_not_in_metadata(&state, key)),
            Some(assignment) if !self.node_owns_partition(assignment) => {
                return Err(faults::not_owner(&state, key));
            }
            Some(_) => {}
        }

        // The wait is registered before the task starts, so that its end cannot be missed.
        let slot = self.get_or_create_slot(key);
        let open_finished = slot.open_finished.notified();
        let must_wait = slot.partition_if_ready().is_none();

        if must_wait && slot.opening_since.get().is_none() {
            slot.opening_since.set(Some(mono_ms()));
            let shard = self.clone();
            let slot = slot.clone();
            task::spawn("opening a partition", async move {
                let attempt = OpenGuard(slot);
                let outcome = shard.open_usable(&attempt.0).await;
                attempt.0.open_error.replace(outcome.err());
            });
        }

        let patience = Duration::from_millis(self.ctx.lateness().opening_ms());
        let wait = glommio::timer::timeout(patience, async {
            // The lock makes the callers resume in the order in which they came.
            let _guard = slot.resume_order.lock().await;
            if must_wait {
                open_finished.await;
            }
            Ok::<_, glommio::GlommioError<()>>(())
        });
        let is_late = Box::pin(self.until_new_log_is_late(&slot));
        let is_in_time = matches!(select(pin!(wait), is_late).await, Either::Left((Ok(()), _)));

        if let Some(partition) = slot.partition_if_ready() {
            return Ok(partition);
        }
        let open_error = slot.open_error.borrow().clone().filter(|_| is_in_time);
        Err(open_error.unwrap_or_else(|| faults::log_still_opening(&self.ctx.label(key))))
    }

    /// A new log needs a leader. While there is none, each append would wait out its own timeout.
    /// So they all share the first one's, which is shorter if a peer is known to be in trouble.
    async fn until_new_log_is_late(&self, slot: &PartitionSlot) {
        let is_new = !self
            .applied_metadata()
            .assignment(slot.key)
            .is_some_and(partition_log_was_created);
        let Some(began) = slot.opening_since.get().filter(|_| is_new) else {
            return pending().await;
        };

        let until_age = |age_ms| sleep_ms(began.plus_ms(age_ms).since(mono_ms()));
        let in_trouble = async {
            until_age(self.ctx.config.timings.suspect_after_ms).await;
            self.pool
                .until_suspects(&|suspects| suspects.iter().next().is_some())
                .await;
        };
        let late = until_age(self.ctx.lateness().opening_ms());
        select(pin!(in_trouble), pin!(late)).await;
    }

    async fn open_usable(self: &Rc<Self>, slot: &Rc<PartitionSlot>) -> Result<(), WireFault> {
        let partition = self.open_partition_in_slot(slot).await?;
        if !partition.appends.is_marked_opened() {
            self.record_open_in_raft(slot, &partition).await?;
        }
        Ok(())
    }
}

/// A guard that marks an attempt to open a log as ended and wakes its waiters, also after a panic.
struct OpenGuard(Rc<PartitionSlot>);

impl Drop for OpenGuard {
    fn drop(&mut self) {
        self.0.opening_since.set(None);
        self.0.open_finished.notify_waiters();
    }
}
