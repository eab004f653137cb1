//! Shows a stuck move in the metrics and in its view.
//!
//! Invariants: a move counts under one reason at most, and under none once its task has ended.

use narad_base::clock::mono_ms;
use narad_base::context::NodeContext;
use narad_core::moves::target::{InboundMoveMachine, MoveProgress, StuckReason, StuckTimer};
use narad_wire::view::MoveView;

pub(super) struct StuckWatch<'a> {
    ctx: &'a NodeContext,
    timer: StuckTimer,
    shown: Option<StuckReason>,
}

impl<'a> StuckWatch<'a> {
    /// A move may stand still for as long as a member may be silent.
    pub(super) fn new(ctx: &'a NodeContext) -> Self {
        Self {
            ctx,
            timer: StuckTimer::new(ctx.config.timings.dead_after_ms, mono_ms()),
            shown: None,
        }
    }

    pub(super) fn observe(
        &mut self,
        machine: &InboundMoveMachine,
        progress: &MoveProgress,
        view: &mut MoveView,
    ) {
        let is_source_alive = self.ctx.applied_metadata().is_alive(machine.source_node());
        let awaited = machine.awaited(is_source_alive, self.ctx.disk_watch.is_hung());
        let reason = self
            .timer
            .observe(progress, view.bytes_done, awaited, mono_ms());
        self.show(reason.filter(|_| !machine.has_ended()));

        if let Some(reason) = self.shown {
            // The rate of the past would promise an end.
            view.bytes_per_s = 0;
            if view.last_error.is_empty() {
                view.last_error = format!("stuck: {}", reason.explain());
            }
        }
    }

    fn show(&mut self, reason: Option<StuckReason>) {
        let before = std::mem::replace(&mut self.shown, reason);
        if before == reason {
            return;
        }

        if let Some(reason) = reason {
            self.ctx.metrics.stuck_moves(reason).inc();
        }
        if let Some(before) = before {
            self.ctx.metrics.stuck_moves(before).dec();
        }
    }
}

impl Drop for StuckWatch<'_> {
    fn drop(&mut self) {
        self.show(None);
    }
}
