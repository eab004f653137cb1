//! The flip, which makes the target the owner, and the recovery when its outcome is unknown.
//!
//! A proposal can commit although its response is lost, and it can commit long after it timed out.
//! The worker must not guess. Serving the copy without a flip would create a second owner, and
//! rolling the copy back after a flip would leave the owner without its log.
//!
//! Unless the proposal reports success, the worker therefore keeps the copy installed and reads the
//! metadata behind a barrier, for as long as it takes. It serves the copy if the flip has been
//! applied, and proposes again if the flip is still possible. It rolls the copy back only when the
//! flip's precondition can never hold again, or when the copy has no capture, so that no flip can
//! have been proposed.

use super::verdict::{ConfirmedAssignment, OwnershipChangeOutcome, ownership_change_outcome};
use super::{
    CopyInstallStage, FAILED_HANDOFF_BACKOFF_MS, InboundMoveEffect, InboundMoveInput,
    InboundMoveMachine, InboundMoveStep, MoveOutcome, ProposeOutcome, next_backoff_ms,
};
use crate::manifest::InstallMark;
use crate::meta::{Command, MemberStatus};
use alloc::vec::Vec;

impl InboundMoveMachine {
    /// The command that makes this node the owner.
    ///
    /// The command names its handoff, or the owner's death count in a forced promotion. Raft thus
    /// refuses a delayed command if the source may have appended since, because the handoff was
    /// cancelled or the owner came back.
    pub(super) fn ownership_change_command(&self) -> Command {
        let attempt = self
            .attempt
            .as_ref()
            .expect("a flip is asked for within a try");

        match (attempt.handoff_id, attempt.promote) {
            (Some(handoff_id), _) => Command::CompleteMove {
                key: self.key,
                owner: self.from.clone(),
                target: self.me.clone(),
                move_id: self.move_id,
                handoff_id,
                captured_end: attempt.captured_end,
            },
            (None, deaths) => Command::ForcePromote {
                key: self.key,
                owner: self.from.clone(),
                epoch: self.epoch,
                target: self.me.clone(),
                move_id: self.move_id,
                deaths: deaths.expect("a promotion names a death"),
                staged_hwm: attempt.captured_end,
                told_hwm: attempt.hwm,
            },
        }
    }

    /// Handles the result of `Flip`, `AskFlip`, `RollBack`, `Serve` or `Close`.
    pub(super) fn handle_ownership_change_result(
        &mut self,
        step: InboundMoveStep,
        input: InboundMoveInput,
        effects: &mut Vec<InboundMoveEffect>,
    ) {
        match (step, input) {
            (InboundMoveStep::Flip, InboundMoveInput::Proposed(ProposeOutcome::Done { .. })) => {
                self.begin_step(InboundMoveStep::Serve, effects);
            }
            // Even a refusal does not allow a rollback. This proposal may be a repeat, which is
            // refused precisely because an earlier proposal has been applied.
            (
                InboundMoveStep::Flip,
                InboundMoveInput::Proposed(
                    ProposeOutcome::Refused(_)
                    | ProposeOutcome::Unknown
                    | ProposeOutcome::NotProposed,
                ),
            ) => self.begin_step(InboundMoveStep::AskFlip, effects),
            (InboundMoveStep::AskFlip, InboundMoveInput::Barrier(None)) => {
                self.note_error(
                    "no leader could be reached to learn about the flip".into(),
                    effects,
                );
                self.retry_leader(InboundMoveStep::AskFlip, effects);
            }
            (InboundMoveStep::AskFlip, InboundMoveInput::Barrier(Some(confirmed))) => {
                self.on_flip_barrier(&confirmed, effects);
            }
            (InboundMoveStep::RollBack, InboundMoveInput::RolledBack) => {
                self.on_rolled_back(effects)
            }
            (InboundMoveStep::Serve, InboundMoveInput::Serving) => {
                self.outcome = MoveOutcome::Flipped;
                self.begin_step(InboundMoveStep::Close, effects);
            }
            (InboundMoveStep::Close, _) => {
                let outcome = self.outcome;
                self.end(outcome, effects);
            }
            (InboundMoveStep::RollBack, InboundMoveInput::Failed { why }) => {
                // If an operator has *forgotten* the source (removed the dead node for good), this
                // node may have inherited the partition. The rollback may then never succeed, so
                // re-read the metadata instead of retrying forever.
                let step = if self.owns_next_epoch() {
                    InboundMoveStep::AskFlip
                } else {
                    step
                };
                self.retry_local(step, why, effects);
            }
            (InboundMoveStep::Serve, InboundMoveInput::Failed { why }) => {
                // The partition may have moved on meanwhile, so check with the Raft leader before
                // serving again.
                self.retry_local(InboundMoveStep::AskFlip, why, effects);
            }
            (_, other) => self.on_unexpected_input(step, &other, effects),
        }
    }

    /// Serves, keeps or rolls back the installed copy, according to the metadata behind a barrier.
    fn on_flip_barrier(
        &mut self,
        confirmed: &ConfirmedAssignment,
        effects: &mut Vec<InboundMoveEffect>,
    ) {
        // The mark of an unfinished copy matches no handoff. The outcome is therefore never `Open`,
        // which would propose a flip for a copy that may lack its tail.
        let mark = match self.copy_install_stage() {
            CopyInstallStage::Captured => self.build_install_mark(),
            CopyInstallStage::Staged | CopyInstallStage::Installed => {
                InstallMark::no_capture(self.move_id)
            }
        };

        match ownership_change_outcome(confirmed, &self.me, self.next_epoch_copy_id(), mark) {
            OwnershipChangeOutcome::Flipped => self.begin_step(InboundMoveStep::Serve, effects),
            OwnershipChangeOutcome::FlippedAndEnded => {
                self.outcome = MoveOutcome::FlippedAndEnded;
                self.begin_step(InboundMoveStep::Close, effects);
            }
            OwnershipChangeOutcome::Refused | OwnershipChangeOutcome::TopicGone => {
                // After the rollback, this assignment decides whether the move goes on.
                self.view.clone_from(&confirmed.assignment);
                self.begin_step(InboundMoveStep::RollBack, effects);
            }
            OwnershipChangeOutcome::Open => self.flip_again(confirmed, effects),
        }
    }

    /// Proposes the change of owner again while its outcome is undecided. Its preconditions let it
    /// apply only once.
    fn flip_again(
        &mut self,
        confirmed: &ConfirmedAssignment,
        effects: &mut Vec<InboundMoveEffect>,
    ) {
        // The command names the source, which a restarted worker has so far taken only from local
        // metadata that may have been out of date.
        if let Some(assignment) = &confirmed.assignment {
            self.from.clone_from(&assignment.owner);
        }

        let current_death = match confirmed.owner {
            Some(owner) if owner.status == MemberStatus::Dead => Some(owner.deaths),
            _ => None,
        };
        let Some(attempt) = &mut self.attempt else {
            return;
        };

        if attempt.handoff_id.is_none() {
            // This node may have restarted, or the owner may have come back and died again. An
            // owner that came back may have renewed its write lease, so the wait for an earlier
            // death does not count.
            if current_death.is_none() || current_death != self.promotable_death {
                self.note_error(
                    "waiting until the owner has been dead for long enough".into(),
                    effects,
                );
                self.retry_leader(InboundMoveStep::AskFlip, effects);
                return;
            }
            attempt.promote = current_death;
        }

        self.retry_leader(InboundMoveStep::Flip, effects);
    }

    /// Resumes the move from the staging directory, whose contents are read and verified again.
    fn on_rolled_back(&mut self, effects: &mut Vec<InboundMoveEffect>) {
        self.local_failures = 0;
        self.attempt = None;
        self.catch_up_result = None;
        self.is_verified = false;
        self.staged.clear();

        if self.move_is_over() {
            self.close_move(effects);
            return;
        }

        // Without the backoff, a persistent failure would freeze the partition again and again.
        let ms = next_backoff_ms(FAILED_HANDOFF_BACKOFF_MS, &mut self.handoff_failures);
        self.pause(InboundMoveStep::OpenStaging, ms, effects);
    }
}
