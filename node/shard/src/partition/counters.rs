//! What a partition reports about its records: offsets, sizes and the backlog.

use crate::partition::Partition;
use narad_base::clock::{mono_ms, wall_ms};
use narad_base::messages::PartitionCounters;
use narad_core::ids::{Offset, WallMs};
use narad_core::leases::{Backlog, OffsetRange};
use narad_core::retention::{
    Expiring, Retention, SizeLimit, deletable_end_offset, estimate_acked_bytes, expiry_cutoff_time,
};

impl Partition {
    /// The records below `end` that are unfinished, or that a child still lacks. A child holds its
    /// records back only until the disk is nearly full.
    fn needed_count_below(&self, end: Offset) -> u64 {
        let state = self.ctx.applied_metadata();
        let fed_end = state.topics.get(&self.key().topic).map_or(end, |topic| {
            deletable_end_offset(end, &self.log.cursors(), &topic.children)
        });

        let unfed_count = end.0 - fed_end.0;
        unfed_count.max(self.leases.borrow().unfinished_count_below(end))
    }

    /// What the next retention tick would delete under `retention`, whose limits of 0 are unset,
    /// and the jobs that exceed its size limit already.
    fn preview_retention(&self, retention: Retention) -> Expiring {
        // A retention tick would stamp the records first, and only stamped ones expire by age.
        self.ctx.clock.now().inspect(|now| self.log.stamp(*now));
        let next_tick = WallMs(wall_ms().0.saturating_add(crate::limits::RETENTION_TICK_MS));
        let policy = self.leases.borrow().policy();
        let stored_before =
            (retention.ms > 0).then(|| expiry_cutoff_time(&policy, next_tick, retention.ms));
        let max_bytes = (retention.bytes > 0).then_some(retention.bytes);
        let mut expiring = self.log.expiring(stored_before, max_bytes);

        // Jobs beyond a size limit stay only until their segment can go, or the disk is full.
        let start = self.log.start();
        let mut end = start.plus(expiring.records);
        if let Some(limit) = max_bytes.map(SizeLimit) {
            let log = OffsetRange {
                from: start,
                to: self.log.hwm(),
            };
            let excess_end = limit.excess_end(log, |from| self.log.bytes_from(from));
            if excess_end > end && self.needed_count_below(excess_end) > 0 {
                end = excess_end;
                let kept_bytes = self.log.bytes_from(end);
                let excess_bytes = self.log.bytes_from(start).saturating_sub(kept_bytes);
                expiring.bytes = expiring.bytes.max(excess_bytes);
            }
        }

        // Offsets whose records compaction has removed do not count.
        let removed = self.log.removed_within(OffsetRange {
            from: start,
            to: end,
        });
        expiring.records = (end.0 - start.0).saturating_sub(removed);
        expiring.unread = self.needed_count_below(end).min(expiring.records);

        // Retention by age deletes a delayed record only after its due time.
        let not_due_end = if retention.bytes > 0 { end } else { Offset(0) };
        expiring.not_due = self
            .leases
            .borrow()
            .not_due_count_below(not_due_end, mono_ms());
        expiring
    }

    /// The partition's counters, with a preview of what `retention` would delete.
    pub(crate) fn counters(&self, retention: Retention) -> PartitionCounters {
        self.leases.set_clock(self.ctx.clock.time_for_lease_table());
        let expiring =
            (retention != Retention::default()).then(|| self.preview_retention(retention));

        let now = mono_ms();
        self.expire_leases(now);
        self.trim_leases_to_log_start();
        self.update_memory_pressure();
        self.publish_readiness();

        let mut backlog = self.leases.borrow().backlog_breakdown(now, self.log.hwm());
        backlog.duplicates = self.dedup.dropped_count();
        backlog.oldest_ready_ms = backlog
            .oldest_ready_ms
            .max(self.oldest_undelivered_age_ms());

        let state = self.ctx.applied_metadata();
        let hwm = self.log.hwm();
        let mut frontier = self.log.frontier();
        match state.topics.get(&self.key().topic) {
            // A topic that only feeds child topics has no backlog: records not yet copied count as
            // the children's lag.
            Some(topic) if topic.only_feeds_children() => {
                frontier = hwm;
                backlog = Backlog {
                    duplicates: backlog.duplicates,
                    ..Backlog::default()
                };
            }
            // Acked records above the frontier still take space, until it passes or they are
            // compacted.
            Some(topic) if topic.settings.delete_acked => {
                let bytes = self.log.bytes_from(frontier);
                let records = hwm.0.saturating_sub(frontier.0);
                let removed = self.log.removed_within(OffsetRange {
                    from: frontier,
                    to: hwm,
                });
                let acked = backlog.acked_ahead.saturating_sub(removed);
                backlog.pinned_bytes =
                    estimate_acked_bytes(bytes, acked, records.saturating_sub(removed));
            }
            _ => {}
        }

        PartitionCounters {
            expiring,
            backlog,
            failures: self.delivery.failures(),
            start: self.log.start(),
            hwm,
            frontier,
            bytes: self.log.stats().bytes,
            segments: self.log.stats().segments as u64,
        }
    }
}
