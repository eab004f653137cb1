//! The worker's side of [precedence](crate::moves::precedence).
//!
//! A move gives way by the path of a failed pass, but without an error: it stops the pass, pauses,
//! and opens the source again. So it holds no stream that could time out, and still notices a
//! source that has died. Its trend begins anew each time, so the wait is not taken for a stall.
//!
//! Invariants: a move asks at most once between two failures, and each failure ends its precedence.
//! A move that steers, hands over or is promoted never waits.

use super::{
    InboundMoveEffect, InboundMoveMachine, InboundMoveStep, MoveLoggingEvent, MoveWorkerState,
    staged,
};
use crate::ids::MoveId;
use crate::moves::convergence::CatchUpDecision;
use crate::moves::precedence::Standing;
use alloc::vec::Vec;

/// How often a waiting move asks its source for a report. Its turn ends the pause at once.
const GIVE_WAY_PAUSE_MS: u64 = 5_000;

/// Where a move stands in its target's queue.
#[derive(Clone, Copy, Debug, Default, Hash)]
pub(super) struct PrecedenceState {
    standing: Standing,
    asks: bool,
    is_giving_way: bool,
}

impl PrecedenceState {
    pub(super) const fn note_failure(&mut self) {
        self.asks = false;
        self.is_giving_way = false;
    }

    pub(super) const fn is_giving_way(self) -> bool {
        self.is_giving_way
    }
}

impl InboundMoveMachine {
    /// Whether this move wants the precedence, or wants to keep it.
    pub fn asks_for_precedence(&self) -> bool {
        let is_over = matches!(
            self.state,
            MoveWorkerState::Ended | MoveWorkerState::Busy(InboundMoveStep::Close)
        );
        self.precedence.asks && !is_over
    }

    /// The move for which this one has stopped copying.
    pub fn waits_for(&self) -> Option<MoveId> {
        match self.precedence.standing {
            Standing::Behind(holder) if self.precedence.is_giving_way => Some(holder),
            _ => None,
        }
    }

    /// Stops a pass that has to give way, or a wait that is over.
    pub(super) fn on_standing(&mut self, standing: Standing, effects: &mut Vec<InboundMoveEffect>) {
        self.precedence.standing = standing;

        let should_interrupt = match self.state {
            _ if self.is_interrupting => false,
            MoveWorkerState::Busy(InboundMoveStep::Pass) => {
                let tail = staged::bytes_left_to_copy(&self.manifest, &self.staged);
                self.decide_to_give_way(tail, true)
            }
            MoveWorkerState::Pausing(_) => {
                self.precedence.is_giving_way && !matches!(standing, Standing::Behind(_))
            }
            MoveWorkerState::Busy(_) | MoveWorkerState::New | MoveWorkerState::Ended => false,
        };

        if should_interrupt {
            self.is_interrupting = true;
            effects.push(InboundMoveEffect::Interrupt);
        }
    }

    /// Decides whether the copy of `tail` waits for another move. A short tail hardly delays that
    /// one, so small partitions and moves that are about to end go on.
    pub(super) fn decide_to_give_way(&mut self, tail: u64, has_begun: bool) -> bool {
        let gives_way = matches!(self.precedence.standing, Standing::Behind(_))
            && self.convergence.exceeds_lag_bound_max(tail)
            && !self.convergence.has_stalled();

        // A move that was copying beside the holder has probably fallen behind like it, and takes
        // its turn without stalling first. A later one does not, or the turns would never end.
        let is_written = self.progress.write_bytes_per_s > 0;
        self.precedence.asks |= gives_way && has_begun && is_written;
        self.precedence.is_giving_way = gives_way;
        gives_way
    }

    pub(super) fn give_way(&mut self, effects: &mut Vec<InboundMoveEffect>) {
        self.progress.last_error = None;

        // The holder may have ended while the pass was being stopped.
        match self.waits_for() {
            Some(_) => self.pause(InboundMoveStep::OpenSource, GIVE_WAY_PAUSE_MS, effects),
            None => self.begin_step(InboundMoveStep::OpenSource, effects),
        }
    }

    /// Whether the move tries precedence instead of carrying out `decision`. A short tail is held
    /// up by round trips and not by the disk, so it is not worth the others' wait.
    pub(super) fn should_ask_for_precedence(&self, decision: CatchUpDecision, tail: u64) -> bool {
        let is_behind = match (decision, self.precedence.standing) {
            (_, Standing::Alone) => false,
            (CatchUpDecision::Steer { .. }, _) => true,
            // A copy that barely keeps up takes many long passes to stall, or to converge. All that
            // while it would hold half of a disk that has nothing to spare.
            (CatchUpDecision::Continue, Standing::SharingSaturatedDisk) => {
                self.convergence.is_slow_to_converge() && !self.convergence.has_stalled()
            }
            _ => false,
        };
        is_behind && !self.precedence.asks && self.convergence.exceeds_lag_bound_max(tail)
    }

    pub(super) fn ask_for_precedence(&mut self, tail: u64, effects: &mut Vec<InboundMoveEffect>) {
        self.precedence.asks = true;
        self.convergence.restart_trend(tail);

        let event = MoveLoggingEvent::AskedForPrecedence { tail };
        effects.push(InboundMoveEffect::Log(event));
        self.begin_step(InboundMoveStep::Pass, effects);
    }
}
