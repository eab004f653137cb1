//! The target's steps on its own disk: opening or emptying the staging, and running out of space.
//!
//! The disk may hold remains of the partition. An old copy from a time when this node was the owner
//! can contain confirmed records that exist nowhere else, so the move waits until that copy has
//! been salvaged and deleted. Bytes that an earlier move has staged are reused, but only after they
//! have been compared with the source's log.

use super::{
    DISK_FULL_BACKOFF_MS, DISK_FULL_RETRIES_MAX, InboundMoveEffect, InboundMoveInput,
    InboundMoveMachine, InboundMoveStep, MoveOutcome, ProposeOutcome, next_backoff_ms,
};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

impl InboundMoveMachine {
    /// Handles the result of a step that touches only this node's disk.
    pub(super) fn handle_local_result(
        &mut self,
        step: InboundMoveStep,
        input: InboundMoveInput,
        effects: &mut Vec<InboundMoveEffect>,
    ) {
        match input {
            InboundMoveInput::LocalClear => {
                self.local_failures = 0;
                self.begin_step(InboundMoveStep::OpenStaging, effects);
            }
            InboundMoveInput::LocalOccupied { copy } => {
                let why = format!(
                    "this node still holds the copy of epoch {}; it is salvaged and reclaimed first",
                    copy.epoch
                );
                self.retry_local(InboundMoveStep::CheckLocal, why, effects);
            }
            InboundMoveInput::StagingReady { staged, report } => {
                self.local_failures = 0;
                self.staged = staged;
                self.staging_open = true;
                self.decayed.clear();

                if step == InboundMoveStep::OpenStaging {
                    self.is_verified = false;

                    // A report in memory is at least as new as the saved report. The report of
                    // another move must never allow a promotion: the source may not have applied
                    // this move, and would then be appending without a write lease.
                    if self.report.is_none()
                        && let Some(saved) = report
                        && saved.move_id == self.move_id
                    {
                        self.report = Some(saved);
                    }
                    self.begin_step(InboundMoveStep::OpenSource, effects);
                } else {
                    // Every step but `Trim` has emptied the staging, so nothing is left to verify.
                    if step != InboundMoveStep::Trim {
                        self.report = None;
                        self.has_mismatch = false;
                        self.is_verified = true;
                    }
                    self.compare_staged_with_source(effects);
                }
            }
            InboundMoveInput::Failed { why } => self.retry_local(step, why, effects),
            other => self.on_unexpected_input(step, &other, effects),
        }
    }

    /// Retries a few times on a full disk, then gives up the move so that the partition can go to a
    /// node with space.
    pub(super) fn on_disk_full(&mut self, why: String, effects: &mut Vec<InboundMoveEffect>) {
        self.note_error(why, effects);
        if self.room_failures < DISK_FULL_RETRIES_MAX {
            let ms = next_backoff_ms(DISK_FULL_BACKOFF_MS, &mut self.room_failures);
            self.pause(InboundMoveStep::OpenSource, ms, effects);
        } else {
            self.begin_step(InboundMoveStep::GiveUp, effects);
        }
    }

    /// Handles the outcome of the proposal to give up the move.
    ///
    /// The proposal is refused while the owner is dead, because this node may hold the only copy
    /// that can be promoted. The worker then goes back to copying.
    pub(super) fn handle_clear_target_result(
        &mut self,
        step: InboundMoveStep,
        input: InboundMoveInput,
        effects: &mut Vec<InboundMoveEffect>,
    ) {
        match input {
            InboundMoveInput::Proposed(ProposeOutcome::Done { .. }) => {
                self.outcome = MoveOutcome::NoRoom;
                self.attempt = None;
                self.begin_step(InboundMoveStep::Close, effects);
            }
            InboundMoveInput::Proposed(_) if self.move_is_over() => self.close_move(effects),
            InboundMoveInput::Proposed(_) => {
                self.room_failures = 0;
                self.retry_leader(InboundMoveStep::OpenSource, effects);
            }
            other => self.on_unexpected_input(step, &other, effects),
        }
    }
}
