//! The final phase of a move's target: freezes the source, copies the rest, and proposes the
//! ownership change.
//!
//! Invariants: an attempt that fails before writing its end state cancels its handoff and never
//! proposes the ownership change (R15); after the rename, only metadata confirmed by a Raft read
//! barrier decides the copy's fate.

use super::catchup::describe_source_refusal;
use super::verdict::{ConfirmedAssignment, OwnershipChangeOutcome, ownership_change_outcome};
use super::{
    CopyInstallStage, FAILED_HANDOFF_BACKOFF_MS, FREEZE_REQUEST_ATTEMPTS_MAX, FREEZE_RETRY_MS,
    InboundMoveEffect, InboundMoveInput, InboundMoveMachine, InboundMoveStep, MoveOutcome,
    OwnershipAttempt, ProposeOutcome, SourcePartitionReport, next_backoff_ms,
};
use crate::ids::{HandoffId, Offset};
use crate::manifest::{InstallMark, Manifest, SegmentState};
use crate::meta::{Command, MemberStatus};
use crate::moves::source::SourceRefusal;
use alloc::string::String;
use alloc::vec::Vec;

impl OwnershipAttempt {
    pub(super) fn for_handoff(handoff_id: HandoffId) -> Self {
        Self {
            handoff_id: Some(handoff_id),
            promote: None,
            capture: None,
            captured_end: Offset(0),
            hwm: Offset(0),
            freeze_asks: 0,
            stage: CopyInstallStage::Staged,
        }
    }
}

impl InboundMoveMachine {
    /// The id of the current handoff. Only steps that run during a handoff call this.
    pub(super) fn current_handoff_id(&self) -> HandoffId {
        self.attempt
            .as_ref()
            .and_then(|a| a.handoff_id)
            .expect("the step is entered with a recorded handoff")
    }

    pub(super) fn final_source_manifest(&self) -> Manifest {
        self.attempt
            .as_ref()
            .and_then(|a| a.capture.clone())
            .expect("the step is entered with a capture")
    }

    pub(super) fn build_install_mark(&self) -> InstallMark {
        InstallMark {
            move_id: self.move_id,
            handoff_id: self.attempt.as_ref().and_then(|a| a.handoff_id),
        }
    }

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

    pub(super) fn handle_handoff_result(
        &mut self,
        step: InboundMoveStep,
        input: InboundMoveInput,
        effects: &mut Vec<InboundMoveEffect>,
    ) {
        match (step, input) {
            (InboundMoveStep::Prepare, InboundMoveInput::InstallPrepared) => {
                self.local_failures = 0;
                if self.attempt_lost() {
                    self.abandon_attempt("the owner lives again".into(), effects);
                } else if self.attempt.is_some() {
                    // Only a forced promotion has an attempt this early, and it needs no handoff.
                    self.install(effects);
                } else {
                    self.begin_step(InboundMoveStep::Begin, effects);
                }
            }
            (InboundMoveStep::Prepare, InboundMoveInput::WaitedForPermit) => {
                self.permit_wait_ended(effects)
            }
            (InboundMoveStep::Begin, InboundMoveInput::Proposed(outcome)) => {
                self.begun(outcome, effects)
            }
            (InboundMoveStep::AskHandoff, InboundMoveInput::Barrier(confirmed)) => {
                self.handoff_asked(confirmed, effects);
            }
            (InboundMoveStep::Install, InboundMoveInput::Installed) => self.installed(effects),
            (InboundMoveStep::Freeze, InboundMoveInput::Frozen { capture }) => {
                self.frozen(capture, effects)
            }
            (
                InboundMoveStep::Freeze,
                InboundMoveInput::SourceRefused(SourceRefusal::NotYet { .. }),
            ) => {
                self.freeze_too_early(effects);
            }
            (InboundMoveStep::Freeze, InboundMoveInput::SourceRefused(refusal)) => {
                self.abandon_attempt(describe_source_refusal(&refusal), effects);
            }
            (InboundMoveStep::Freeze, InboundMoveInput::SourceUnreachable { why }) => {
                self.abandon_attempt(why, effects)
            }
            (InboundMoveStep::Drain, InboundMoveInput::Copied { staged, .. }) => {
                self.drained(staged, effects)
            }
            (
                InboundMoveStep::Drain,
                InboundMoveInput::CopyFailed { staged, why }
                | InboundMoveInput::NoRoom { staged, why },
            ) => {
                self.staged = staged;
                self.abandon_attempt(why, effects);
            }
            (InboundMoveStep::Freeze | InboundMoveStep::Drain, InboundMoveInput::Interrupted) => {
                self.abandon_attempt("the handoff was cancelled".into(), effects);
            }
            (InboundMoveStep::Finish, InboundMoveInput::Finished) => self.finished(effects),
            (InboundMoveStep::Finish, InboundMoveInput::Mismatch { why }) => {
                self.broken = true;
                self.report = None;
                self.abandon_attempt(why, effects);
            }
            (
                InboundMoveStep::Install | InboundMoveStep::Drain | InboundMoveStep::Finish,
                InboundMoveInput::Failed { why },
            ) => {
                self.abandon_attempt(why, effects);
            }
            (InboundMoveStep::Cancel, InboundMoveInput::Proposed(_)) => self.cancelled(effects),
            (InboundMoveStep::Prepare, InboundMoveInput::Failed { why }) => {
                self.attempt = None;
                self.ending = None;
                self.retry_local(InboundMoveStep::OpenStaging, why, effects);
            }
            (_, other) => self.unexpected(step, &other, effects),
        }
    }

    /// Asks the source again how much is left to copy, since the log may have grown during the wait
    /// for a handoff permit. That is pointless if the source is dead or the catch-up did not
    /// converge.
    fn permit_wait_ended(&mut self, effects: &mut Vec<InboundMoveEffect>) {
        if self.attempt.is_some() || matches!(self.ending, Some(Err(_))) {
            self.begin_step(InboundMoveStep::Prepare, effects);
        } else {
            self.convergence.record_pause();
            self.begin_step(InboundMoveStep::Refresh, effects);
        }
    }

    fn begun(&mut self, outcome: ProposeOutcome, effects: &mut Vec<InboundMoveEffect>) {
        match outcome {
            ProposeOutcome::Done { index } => self.recorded(HandoffId(index.0), effects),
            // The outcome is unknown, or an earlier proposal with a lost answer recorded the
            // handoff, or the move is over. A Raft read barrier shows which.
            ProposeOutcome::Refused(_) | ProposeOutcome::Unknown => {
                self.begin_step(InboundMoveStep::AskHandoff, effects);
            }
            ProposeOutcome::NotProposed => {
                self.note_error(
                    "no leader could be reached to record the handoff".into(),
                    effects,
                );
                self.retry_leader(InboundMoveStep::Begin, effects);
            }
        }
    }

    fn recorded(&mut self, handoff_id: HandoffId, effects: &mut Vec<InboundMoveEffect>) {
        self.leader_failures = 0;
        self.progress.handoffs = self.progress.handoffs.saturating_add(1);
        self.attempt = Some(OwnershipAttempt::for_handoff(handoff_id));
        self.install(effects);
    }

    fn set_stage(&mut self, stage: CopyInstallStage) {
        if let Some(attempt) = &mut self.attempt {
            attempt.stage = stage;
        }
    }

    /// Marks the copy as installed first, because a rename that reports failure may have happened.
    /// The rollback checks.
    fn install(&mut self, effects: &mut Vec<InboundMoveEffect>) {
        self.set_stage(CopyInstallStage::Installed);
        self.begin_step(InboundMoveStep::Install, effects);
    }

    fn installed(&mut self, effects: &mut Vec<InboundMoveEffect>) {
        if self.move_is_over() || self.attempt_lost() {
            self.abandon_attempt("the permission to flip is over".into(), effects);
        } else if self.build_install_mark().handoff_id.is_some() {
            self.begin_step(InboundMoveStep::Freeze, effects);
        } else {
            self.begin_step(InboundMoveStep::Finish, effects);
        }
    }

    fn finished(&mut self, effects: &mut Vec<InboundMoveEffect>) {
        self.set_stage(CopyInstallStage::Captured);
        // No ownership change was proposed, yet this node may own the copy: it may have inherited
        // the partition from a forgotten owner, which ends the epoch as an ownership change would.
        let lost = self.move_is_over() || self.attempt_lost();
        self.begin_step(
            if lost {
                InboundMoveStep::AskFlip
            } else {
                InboundMoveStep::Flip
            },
            effects,
        );
    }

    fn handoff_asked(
        &mut self,
        confirmed: Option<ConfirmedAssignment>,
        effects: &mut Vec<InboundMoveEffect>,
    ) {
        let Some(confirmed) = confirmed else {
            self.retry_leader(InboundMoveStep::AskHandoff, effects);
            return;
        };

        let target = confirmed
            .assignment
            .as_ref()
            .filter(|assignment| assignment.epoch == self.epoch)
            .and_then(|assignment| assignment.target.as_ref())
            .filter(|running| running.node == self.me && running.move_id == self.move_id);
        match target.map(|running| running.handoff) {
            // Only this worker begins handoffs of this move.
            Some(Some(handoff_id)) => self.recorded(handoff_id, effects),
            // The handoff is not recorded yet, or was refused because a node is dead. Time has
            // passed, so the tail is copied again first. If the lost proposal still arrives, the
            // next one is refused and leads back here.
            Some(None) => {
                self.note_error("the handoff was not recorded".into(), effects);
                // An owner that the leader considers dead never gets a handoff, even if it answers
                // this node.
                if !self.try_forced_promotion(effects) {
                    self.retry_leader(InboundMoveStep::OpenSource, effects);
                }
            }
            // The move is over; the applied metadata will show it here.
            None => self.retry_leader(InboundMoveStep::AskHandoff, effects),
        }
    }

    fn freeze_too_early(&mut self, effects: &mut Vec<InboundMoveEffect>) {
        let asks = self.attempt.as_mut().map_or(u32::MAX, |attempt| {
            attempt.freeze_asks += 1;
            attempt.freeze_asks
        });
        if asks >= FREEZE_REQUEST_ATTEMPTS_MAX || self.handoff_lost() {
            self.abandon_attempt("the source has not applied the handoff".into(), effects);
        } else {
            self.pause(InboundMoveStep::Freeze, FREEZE_RETRY_MS, effects);
        }
    }

    fn frozen(&mut self, capture: Manifest, effects: &mut Vec<InboundMoveEffect>) {
        self.manifest = capture.clone();
        self.hear(capture.hwm);
        self.replace_report(SourcePartitionReport::new(self.move_id, &capture));

        if let Some(attempt) = &mut self.attempt {
            attempt.captured_end = capture.end();
            attempt.hwm = capture.hwm;
            attempt.capture = Some(capture);
        }
        self.begin_step(InboundMoveStep::Drain, effects);
    }

    fn drained(&mut self, staged: Vec<SegmentState>, effects: &mut Vec<InboundMoveEffect>) {
        self.staged = staged;
        // Followed bytes beyond the capture show that the source appends again. The copy itself is
        // sound.
        if self.staged_within_manifest().len() < self.staged.len() {
            self.abandon_attempt("the handoff is over at the source".into(), effects);
        } else {
            self.begin_step(InboundMoveStep::Finish, effects);
        }
    }

    /// Abandons this attempt: cancels its handoff, if any, and restarts the catch-up.
    fn abandon_attempt(&mut self, why: String, effects: &mut Vec<InboundMoveEffect>) {
        self.note_error(why, effects);
        if self
            .attempt
            .as_ref()
            .is_some_and(|a| a.handoff_id.is_some())
        {
            self.begin_step(InboundMoveStep::Cancel, effects);
        } else {
            self.cancelled(effects);
        }
    }

    /// Continues after the cancel was proposed; if it was lost, the owner's timeout cancels the
    /// handoff. Backs off, so that repeated failures do not keep freezing the partition.
    fn cancelled(&mut self, effects: &mut Vec<InboundMoveEffect>) {
        if self.copy_install_stage() != CopyInstallStage::Staged {
            self.begin_step(InboundMoveStep::AskFlip, effects);
            return;
        }
        self.attempt = None;
        self.ending = None;
        if !self.staging_open {
            self.begin_step(InboundMoveStep::CheckLocal, effects);
            return;
        }
        let ms = next_backoff_ms(FAILED_HANDOFF_BACKOFF_MS, &mut self.handoff_failures);
        self.pause(InboundMoveStep::OpenSource, ms, effects);
    }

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
            // Only a read barrier shows for certain whether the flip, or an earlier one, has
            // applied.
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
                self.flip_asked(&confirmed, effects);
            }
            (InboundMoveStep::RollBack, InboundMoveInput::RolledBack) => self.rolled_back(effects),
            (InboundMoveStep::Serve, InboundMoveInput::Serving) => {
                self.outcome = MoveOutcome::Flipped;
                self.begin_step(InboundMoveStep::Close, effects);
            }
            (InboundMoveStep::Close, _) => {
                let outcome = self.outcome;
                self.end(outcome, effects);
            }
            (InboundMoveStep::RollBack, InboundMoveInput::Failed { why }) => {
                // A copy inherited from a forgotten node cannot be rolled back, so re-read the
                // metadata instead of retrying forever.
                let step = if self.owns_next() {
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
            (_, other) => self.unexpected(step, &other, effects),
        }
    }

    fn flip_asked(
        &mut self,
        confirmed: &ConfirmedAssignment,
        effects: &mut Vec<InboundMoveEffect>,
    ) {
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
        if let Some(assignment) = &confirmed.assignment {
            self.from.clone_from(&assignment.owner);
        }

        let current_death = confirmed
            .owner
            .filter(|liveness| liveness.status == MemberStatus::Dead)
            .map(|liveness| liveness.deaths);
        let waited_out_death = self.dead;
        let Some(attempt) = &mut self.attempt else {
            return;
        };

        if attempt.handoff_id.is_none() {
            // The copy was found installed, or the owner has died again. A forced promotion must
            // carry the owner's current death count, and wait the full delay first.
            if current_death.is_none() || current_death != waited_out_death {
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

    fn rolled_back(&mut self, effects: &mut Vec<InboundMoveEffect>) {
        self.local_failures = 0;
        self.attempt = None;
        self.ending = None;
        self.compared = false;
        self.staged.clear();
        if self.move_is_over() {
            self.close_move(effects);
            return;
        }
        let ms = next_backoff_ms(FAILED_HANDOFF_BACKOFF_MS, &mut self.handoff_failures);
        self.pause(InboundMoveStep::OpenStaging, ms, effects);
    }
}
