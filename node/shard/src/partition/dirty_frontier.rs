//! Tracks whether a partition's frontier has moved without being flushed, and for how long.
//!
//! Invariants: the gauge `unwritten_frontiers` counts exactly those partitions, even if one is
//! closed before its flush.

use narad_base::context::NodeContext;
use std::cell::Cell;
use std::sync::Arc;
use std::time::Instant;

/// Tracks since when a partition's frontier, the offset below which all is acked, has had unsaved changes.
pub(crate) struct UnsavedAckFrontier {
    ctx: Arc<NodeContext>,
    since: Cell<Option<Instant>>,
}

impl UnsavedAckFrontier {
    pub(crate) fn new(ctx: Arc<NodeContext>) -> Self {
        let since = Cell::default();
        Self { ctx, since }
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
            frontier: self,
            since: self.since.take(),
        }
    }
}

impl Drop for UnsavedAckFrontier {
    fn drop(&mut self) {
        if self.is_dirty() {
            self.ctx.metrics.unwritten_frontiers.dec();
        }
    }
}

/// A flush in progress. Dropping it without [`FrontierFlushGuard::mark_durable`] marks the frontier dirty again.
pub(crate) struct FrontierFlushGuard<'a> {
    frontier: &'a UnsavedAckFrontier,
    since: Option<Instant>,
}

impl FrontierFlushGuard<'_> {
    /// Records that the flush has succeeded.
    pub(crate) fn mark_durable(mut self) {
        if let Some(since) = self.since.take() {
            let metrics = &self.frontier.ctx.metrics;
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
        if self.frontier.since.replace(Some(since)).is_some() {
            // The frontier moved again during the flush, so the gauge counts this partition twice.
            self.frontier.ctx.metrics.unwritten_frontiers.dec();
        }
    }
}
