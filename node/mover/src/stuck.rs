//! Shows a stuck move in the metrics, in its view and to the leader, who also learns of damage.
//!
//! Invariants: a move counts under one reason at most, and under none once its task has ended.

use crate::PartitionMover;
use crate::inbound::InboundMoves;
use crate::shell::InboundMoveDriver;
use narad_base::clock::mono_ms;
use narad_base::context::NodeContext;
use narad_base::stuck_moves::shorten_error;
use narad_core::ids::MoveId;
use narad_core::moves::target::{
    InboundMoveMachine, MoveProgress, StuckMoveReport, StuckReason, StuckTimer, throttled_pause_ms,
};
use narad_wire::view::MoveView;

pub(super) struct StuckWatch<'a> {
    ctx: &'a NodeContext,
    inbound: &'a InboundMoves,
    move_id: MoveId,
    timer: StuckTimer,
    shown: Option<StuckReason>,
}

impl<'a> StuckWatch<'a> {
    pub(super) fn new(mover: &'a PartitionMover, move_id: MoveId) -> Self {
        Self {
            ctx: &mover.ctx,
            inbound: &mover.inbound,
            move_id,
            timer: StuckTimer::new(mono_ms()),
            shown: None,
        }
    }

    pub(super) fn observe(
        &mut self,
        machine: &InboundMoveMachine,
        shell: &InboundMoveDriver,
        progress: &MoveProgress,
        view: &mut MoveView,
    ) {
        let has_met_damage = shell.has_met_damage();
        self.ctx
            .stuck_moves
            .set_damaged(self.move_id, has_met_damage);

        let state = self.ctx.applied_metadata();
        let source = machine.source_node();
        let awaited = machine.awaited(state.is_alive(source), self.ctx.disk_watch.is_hung());

        // A move may stand still for as long as a member may be silent, and wait its turn besides.
        let mut stuck_after_ms = self.ctx.config.timings.dead_after_ms;
        if awaited == StuckReason::Transfer {
            let limit_bytes_per_s = state.throttle_bytes_per_s.unwrap_or(u64::MAX);
            let outbound = state.partition_counts(source).outbound;
            let inbound = state.partition_counts(&self.ctx.id).inbound;
            stuck_after_ms += throttled_pause_ms(limit_bytes_per_s, outbound.max(inbound));
        }

        let timer = &mut self.timer;
        if machine.waits_for().is_some() {
            timer.note_waiting(mono_ms());
        }
        let reason = timer.observe(
            progress,
            view.bytes_done,
            shell.measurements().arriving_bytes.get() as u64,
            awaited,
            stuck_after_ms,
            mono_ms(),
        );
        let was_stuck = self.shown.is_some();
        self.show(reason.filter(|_| !machine.has_ended()));

        if let Some(reason) = self.shown {
            self.ctx.stuck_moves.insert(StuckMoveReport {
                move_id: self.move_id,
                reason,
                staged_bytes: view.bytes_done,
                error: shorten_error(&view.last_error),
            });
            if !was_stuck {
                self.inbound.slot_freed.notify_one();
            }

            // The figures of the past would promise an end, and name the wrong cause.
            view.bytes_per_s = 0;
            view.bottleneck = None;
            view.last_error = match view.last_error.as_str() {
                "" => format!("stuck: {}", reason.explain()),
                error => format!("{error} (stuck: {})", reason.explain()),
            };
        }
    }

    pub(super) const fn is_stuck(&self) -> bool {
        self.shown.is_some()
    }

    fn show(&mut self, reason: Option<StuckReason>) {
        let before = std::mem::replace(&mut self.shown, reason);
        if before == reason {
            return;
        }

        match reason {
            Some(reason) => _ = self.ctx.metrics.stuck_moves(reason).inc(),
            None => self.ctx.stuck_moves.remove(self.move_id),
        }
        if let Some(before) = before {
            self.ctx.metrics.stuck_moves(before).dec();
        }
    }
}

impl Drop for StuckWatch<'_> {
    fn drop(&mut self) {
        self.show(None);
        self.ctx.stuck_moves.set_damaged(self.move_id, false);
    }
}
