//! Timers that expire leases, announce due records and tokens, and dead-letter exhausted ones at
//! the owner, whether or not a consumer polls.
//!
//! Invariants: a partition has at most one entry, no later than its next deadline; partitions
//! without a lease or a waiting record cost nothing.

use crate::Shard;
use crate::partition::Partition;
use crate::partition::stall::ProcessStallDetector;
use futures::future::select;
use narad_base::clock::mono_ms;
use narad_core::ids::{MonoMs, PartitionKey};
use narad_wire::runtime::slices::give_way;
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::Notify;

/// The time of the next lease expiry, due record, token or dead letter for each partition of a
/// shard.
#[derive(Default)]
pub(crate) struct LeaseExpiryTimers {
    entries: RefCell<BTreeSet<(MonoMs, PartitionKey)>>,
    added: Notify,
    pub(crate) stalls: ProcessStallDetector,
}

/// One partition's entry in the [`LeaseExpiryTimers`].
pub(super) struct PartitionTimer {
    deadline: Cell<Option<MonoMs>>,
    /// When the latest process stall ended for which this partition's leases were extended.
    resumed_at: Cell<MonoMs>,
}

impl PartitionTimer {
    pub(super) fn new(now: MonoMs) -> Self {
        Self {
            deadline: Cell::default(),
            resumed_at: Cell::new(now),
        }
    }

    pub(super) fn is_due(&self, now: MonoMs) -> bool {
        self.deadline.get().is_some_and(|at| at <= now)
    }
}

impl Partition {
    /// Schedules the partition's next deadline, unless an earlier one is scheduled.
    pub(crate) fn arm_timer(&self, next_due: Option<MonoMs>) {
        let table = self.leases.borrow();
        let dead_letter_time = table
            .next_dead_letter_time()
            .filter(|_| !self.delivery.is_moving_dead_letters());
        let Some(deadline) = [dead_letter_time, table.next_expiry(), next_due]
            .into_iter()
            .flatten()
            .min()
        else {
            return;
        };

        if self
            .timer
            .deadline
            .get()
            .is_some_and(|scheduled| scheduled <= deadline)
        {
            return;
        }

        let deadlines = &self.signals.deadlines;
        let mut entries = deadlines.entries.borrow_mut();
        if let Some(scheduled) = self.timer.deadline.replace(Some(deadline)) {
            entries.remove(&(scheduled, self.key()));
        }
        entries.insert((deadline, self.key()));
        deadlines.added.notify_one();
    }

    /// Gives the leases a grace period after this shard has stalled, since their extensions and
    /// acks are still unread.
    pub(crate) fn extend_leases_after_stall(&self, now: MonoMs) {
        let stalls = &self.signals.deadlines.stalls;
        stalls.observe(now);
        let resumed_at = stalls.resumed_at.get();
        if self.timer.resumed_at.replace(resumed_at) < resumed_at {
            self.change_leases()
                .table()
                .extend_leases_by_grace(resumed_at);
        }
    }

    /// Ends the leases whose time is over.
    pub(crate) fn expire_leases(&self, now: MonoMs) {
        self.extend_leases_after_stall(now);
        let change = self.change_leases();
        let expiry = change.table().expire(now);
        if expiry.lease_count > 0 {
            self.ctx.metrics.expired_leases.inc_by(expiry.lease_count);
            self.count_failures(expiry.lease_count);
        }
        change.end(expiry.has_changed);
    }
}

/// Expires leases and starts dead-lettering as each partition's deadline arrives.
pub(crate) async fn run_lease_expiry_loop(shard: Rc<Shard>) {
    let deadlines = &shard.deliver.deadlines;
    loop {
        let earliest = deadlines.entries.borrow().first().copied();
        let now = mono_ms();

        let Some((deadline, key)) = earliest else {
            deadlines.added.notified().await;
            continue;
        };
        if deadline > now {
            // An earlier deadline may be added during the sleep.
            let timeout = glommio::timer::sleep(Duration::from_millis(deadline.since(now)));
            select(pin!(deadlines.added.notified()), pin!(timeout)).await;
            continue;
        }

        deadlines.entries.borrow_mut().pop_first();
        let partition = shard
            .existing_partition_slot(key)
            .and_then(|slot| slot.partition_if_open());
        // The timer may be left from an earlier opening of the partition.
        if let Some(partition) =
            partition.filter(|partition| partition.timer.deadline.get() == Some(deadline))
        {
            partition.timer.deadline.set(None);
            if partition.may_consume() {
                partition.expire_leases(now);
                shard.start_dead_letter_task(&partition, now);
                partition.publish_readiness();
            }
        }

        give_way().await;
    }
}
