//! Tracks whether a partition's lease table has changed without being saved, and for how long.
//!
//! Invariants: the gauge `unwritten_frontiers` counts exactly those partitions, even if one is
//! closed before its flush.

use narad_base::context::NodeContext;
use std::cell::Cell;
use std::sync::Arc;
use std::time::Instant;

/// How far a partition's lease table is on the disk.
pub(crate) struct TableSaving {
    ctx: Arc<NodeContext>,
    /// Since when the table has had unsaved changes.
    since: Cell<Option<Instant>>,
    has_failed: Cell<bool>,
    needs_source: Cell<bool>,
}

impl TableSaving {
    pub(super) fn new(ctx: Arc<NodeContext>, awaits_handover: bool) -> Self {
        Self {
            ctx,
            since: Cell::default(),
            has_failed: Cell::default(),
            needs_source: Cell::new(awaits_handover),
        }
    }

    /// After a move, the previous owner has to keep its lease table until the leases are fetched
    /// and saved here.
    pub(crate) fn needs_source(&self) -> bool {
        self.needs_source.get()
    }

    /// Takes over from the partition that this one replaces, which may not have saved its handover.
    pub(crate) fn inherit(&self, stopped: &Self) {
        self.needs_source.set(stopped.needs_source());
    }

    pub(crate) fn release_source(&self) {
        self.needs_source.set(false);
    }

    /// Records a failed save, and returns whether it is the first in a row.
    pub(crate) fn record_failure(&self) -> bool {
        !self.has_failed.replace(true)
    }

    pub(crate) fn clear_failure(&self) {
        self.has_failed.set(false);
    }

    /// Records that an ack has moved the frontier.
    pub(crate) fn mark_dirty(&self) {
        if self.since.get().is_none() {
            self.since.set(Some(Instant::now()));
            self.ctx.metrics.unwritten_frontiers.inc();
        }
    }

    pub(crate) fn is_dirty(&self) -> bool {
        self.since.get().is_some()
    }

    /// Starts a flush of the ack frontier that covers all its changes so far.
    pub(crate) fn begin_flush(&self) -> FrontierFlushGuard<'_> {
        FrontierFlushGuard {
            saving: self,
            since: self.since.take(),
        }
    }
}

impl Drop for TableSaving {
    fn drop(&mut self) {
        if self.is_dirty() {
            self.ctx.metrics.unwritten_frontiers.dec();
        }
    }
}

/// A flush in progress. Dropping it without [`FrontierFlushGuard::mark_durable`] marks the frontier
/// dirty again.
pub(crate) struct FrontierFlushGuard<'a> {
    saving: &'a TableSaving,
    since: Option<Instant>,
}

impl FrontierFlushGuard<'_> {
    /// Records that the flush has succeeded.
    pub(crate) fn mark_durable(mut self) {
        if let Some(since) = self.since.take() {
            let metrics = &self.saving.ctx.metrics;
            metrics
                .frontier_seconds
                .observe(since.elapsed().as_secs_f64());
            metrics.unwritten_frontiers.dec();
        }
    }
}

impl Drop for FrontierFlushGuard<'_> {
    fn drop(&mut self) {
        let Some(since) = self.since.take() else {
            return;
        };
        if self.saving.since.replace(Some(since)).is_some() {
            // The frontier moved again during the flush, so the gauge counts this partition twice.
            self.saving.ctx.metrics.unwritten_frontiers.dec();
        }
    }
}
