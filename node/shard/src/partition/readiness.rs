//! Tells a topic's consumers on all shards what each partition has for them.
//!
//! Whatever changes a lease table or a log's end publishes the partition's readiness, and the
//! partition's timer does so when a record becomes due. A sweep finds what has no such event.
//!
//! Invariants: new records are published before their produce is answered (J11).

use crate::Shard;
use crate::partition::Partition;
use narad_base::boards::TopicBoard;
use narad_base::clock::mono_ms;
use narad_core::ids::MonoMs;
use narad_core::leases::Readiness;
use std::sync::Arc;
use tokio::sync::Notify;

/// What one shard's partitions and consumers of a topic share.
pub(crate) struct TopicSignals {
    pub(crate) board: Arc<TopicBoard>,
    /// Notified when a partition opens or stops, its handover ends, or its dead letters have moved.
    pub(crate) changes: Notify,
    /// Notified when the topic's living owners may have changed.
    pub(crate) owners_changed: Notify,
}

impl Partition {
    /// What the partition has for consumers, and when a due time changes that.
    fn readiness(&self) -> (Readiness, Option<MonoMs>) {
        if self.source.is_stopped() {
            return (Readiness::Empty, None);
        }
        let (readiness, next_due) = self.leases.borrow().readiness(self.log.hwm(), mono_ms);
        let only_feeds = || {
            let state = self.signals.metadata.get();
            state
                .topics
                .get(&self.key().topic)
                .is_none_or(|topic| topic.settings.feed_only)
        };
        let is_blocked = match readiness {
            // Consumers must get the error, but are not woken for a read that would fail again.
            Readiness::Empty | Readiness::Unindexed if self.read_fault().is_some() => true,
            Readiness::Ready | Readiness::Unindexed => only_feeds(),
            Readiness::Empty | Readiness::Blocked => false,
        };
        match is_blocked {
            true => (Readiness::Blocked, next_due),
            false => (readiness, next_due),
        }
    }

    /// Publishes the partition's readiness, and sets its timer for the next change.
    pub(crate) fn publish_readiness(&self) {
        let (readiness, next_due) = self.readiness();
        self.arm_timer(next_due);
        self.publish_offer(readiness);
        self.mark.publish(readiness);
    }

    fn publish_offer(&self, readiness: Readiness) {
        let table = self.leases.borrow();
        if table.makes_offers() && readiness != Readiness::Empty {
            let offer = table.offer(readiness, mono_ms(), self.log.hwm());
            self.mark.list_offer(offer);
        } else {
            self.mark.withdraw_offer();
        }
    }

    /// Whether consumers were last told that the partition has records, if only blocked ones.
    pub(crate) fn has_published_records(&self) -> bool {
        self.mark.published() != Readiness::Empty
    }

    /// Lets a waiting consumer try a partition whose records are held back, since no event tells
    /// that memory is free or a disk reads again. Counts a partition that is ready without having
    /// said so.
    fn sweep(&self) {
        let is_behind = self.mark.is_behind(self.readiness().0);
        let is_changing = self.delivery.is_locked()
            || self.timer.is_due(mono_ms())
            || self.delivery.read_failures().has_consumer_error();
        self.mark.sweep();
        if is_behind && !is_changing {
            self.ctx.metrics.work.missed_wakeups.inc_by(1);
            tracing::warn!(
                copy = %self.copy,
                "failed to wake a consumer for ready records; waking it now; this is a bug"
            );
        }
        self.publish_readiness();
    }
}

impl Shard {
    /// Looks at the partitions for which consumers wait, and ends the waits for deleted topics.
    pub(crate) fn sweep_waiting_topics(&self) {
        let state = self.applied_metadata();
        for (topic, signals) in self.deliver.topics_with_waiters() {
            if !state.topics.contains_key(&topic) {
                signals.board.dismiss_waiters();
            }
            for partition in self.open_partitions_of_topic(topic) {
                partition.sweep();
            }
        }
    }

    /// Gives all lease tables the wall clock after it has changed, because that changes when
    /// delayed records are due.
    pub(crate) fn follow_wall_clock(&self) {
        let clock = self.ctx.clock.time_for_lease_table();
        let known = &self.deliver.clock;
        if known
            .get()
            .is_some_and(|known| !clock.has_changed_since(known))
        {
            return;
        }
        known.set(Some(clock));
        for partition in self.all_open_partitions() {
            partition.change_leases().table().set_clock(clock);
        }
    }
}
