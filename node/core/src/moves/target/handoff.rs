//! The target's handoff, which freezes the source and completes the copy.
//!
//! The target may become the owner only with a durable copy of every record that the source has
//! confirmed. That requires a freeze of the source's appends, and the freeze should be short. The
//! order of the steps follows from these two needs:
//!
//! ```text
//!  step      source   the copy afterwards  purpose
//!  --------  -------  -------------------  -------------------------------------------------
//!  Prepare   appends  Staged               sync the bulk of the copy outside the freeze
//!  Begin     appends  Staged               record the handoff, which permits the freeze
//!  Install   appends  Installed            rename the copy into place outside the freeze
//!  Freeze    frozen   Installed            get the capture, the source's final manifest
//!  CopyTail  frozen   Installed            copy the remaining bytes, without the throttle
//!  Finish    frozen   Captured             compare the copy with the capture, and sync it
//! ```
//!
//! Only then does the worker propose the change of owner, which the module `flip` handles.
//!
//! Because the rename comes before the freeze, an incomplete copy lies in the final place for a
//! while. That copy is marked on disk as having no capture, and no flip is ever proposed for it.
//! Without the mark, a restarted target could take over from a source that was never frozen.
//!
//! If a step fails after `Begin`, the worker cancels the handoff, so that the source can append
//! again without waiting for its timeout. The copy is then rolled back into the staging directory,
//! and the catch-up resumes.

use super::catchup::describe_source_refusal;
use super::verdict::ConfirmedAssignment;
use super::{
    CopyInstallStage, FAILED_HANDOFF_BACKOFF_MS, FREEZE_REQUEST_ATTEMPTS_MAX, FREEZE_RETRY_MS,
    InboundMoveEffect, InboundMoveInput, InboundMoveMachine, InboundMoveStep, OwnershipAttempt,
    ProposeOutcome, SourcePartitionReport, next_backoff_ms, staged,
};
use crate::ids::{HandoffId, Offset};
use crate::manifest::{InstallMark, Manifest, SegmentState};
use crate::moves::convergence::CatchUpStallReason;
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
            .and_then(|attempt| attempt.handoff_id)
            .expect("the step is entered with a recorded handoff")
    }

    /// The capture that the `Finish` step compares the copy with.
    pub(super) fn final_source_manifest(&self) -> Manifest {
        self.attempt
            .as_ref()
            .and_then(|attempt| attempt.capture.clone())
            .expect("the step is entered with a capture")
    }

    /// The mark that is stored with a finished copy. After a restart, the mark tells this node
    /// which move and handoff to ask the metadata about.
    pub(super) fn build_install_mark(&self) -> InstallMark {
        InstallMark {
            move_id: self.move_id,
            handoff_id: self.attempt.as_ref().and_then(|attempt| attempt.handoff_id),
        }
    }

    /// Handles the result of a step from `Prepare` to `Finish`, or of `Cancel`.
    pub(super) fn handle_handoff_result(
        &mut self,
        step: InboundMoveStep,
        input: InboundMoveInput,
        effects: &mut Vec<InboundMoveEffect>,
    ) {
        match (step, input) {
            (InboundMoveStep::Prepare, InboundMoveInput::InstallPrepared { us }) => {
                self.on_prepared(us, effects)
            }
            (InboundMoveStep::Prepare, InboundMoveInput::WaitedForPermit) => {
                self.on_permit_wait_ended(effects)
            }
            (InboundMoveStep::Begin, InboundMoveInput::Proposed(outcome)) => {
                self.on_handoff_proposed(outcome, effects)
            }
            (InboundMoveStep::AskHandoff, InboundMoveInput::Barrier(confirmed)) => {
                self.on_handoff_barrier(confirmed, effects);
            }
            (InboundMoveStep::Install, InboundMoveInput::Installed) => self.on_installed(effects),
            (InboundMoveStep::Freeze, InboundMoveInput::Frozen { capture }) => {
                self.on_frozen(capture, effects)
            }
            (
                InboundMoveStep::Freeze,
                InboundMoveInput::SourceRefused(SourceRefusal::NotYet { .. }),
            ) => {
                self.on_freeze_too_early(effects);
            }
            (InboundMoveStep::Freeze, InboundMoveInput::SourceRefused(refusal)) => {
                self.abandon_attempt(describe_source_refusal(&refusal), effects);
            }
            (InboundMoveStep::Freeze, InboundMoveInput::SourceUnreachable { why }) => {
                self.abandon_attempt(why, effects)
            }
            (InboundMoveStep::CopyTail, InboundMoveInput::Copied { staged, .. }) => {
                self.on_tail_copied(staged, effects)
            }
            (
                InboundMoveStep::CopyTail,
                InboundMoveInput::CopyFailed { staged, why }
                | InboundMoveInput::NoRoom { staged, why },
            ) => {
                self.staged = staged;
                self.abandon_attempt(why, effects);
            }
            (
                InboundMoveStep::Freeze | InboundMoveStep::CopyTail,
                InboundMoveInput::Interrupted,
            ) => {
                self.abandon_attempt("the handoff was cancelled".into(), effects);
            }
            (InboundMoveStep::Finish, InboundMoveInput::Finished) => self.on_copy_finished(effects),
            (InboundMoveStep::Finish, InboundMoveInput::Mismatch { why }) => {
                // The copy must not be promoted if the source dies now. The bytes stay until the
                // source responds again, because they may be the last copy.
                self.has_mismatch = true;
                self.report = None;
                self.abandon_attempt(why, effects);
            }
            (
                InboundMoveStep::Install | InboundMoveStep::CopyTail | InboundMoveStep::Finish,
                InboundMoveInput::Failed { why },
            ) => {
                self.abandon_attempt(why, effects);
            }
            // The outcome does not matter. If the proposal was lost, the source's timeout cancels
            // the handoff.
            (InboundMoveStep::Cancel, InboundMoveInput::Proposed(_)) => {
                self.on_attempt_cancelled(effects)
            }
            // There is no handoff to cancel yet. After a failed write, only reopening the staging
            // shows which bytes are durable.
            (InboundMoveStep::Prepare, InboundMoveInput::Failed { why }) => {
                self.attempt = None;
                self.catch_up_result = None;
                self.retry_local(InboundMoveStep::OpenStaging, why, effects);
            }
            (_, other) => self.on_unexpected_input(step, &other, effects),
        }
    }

    fn on_prepared(&mut self, elapsed_us: u64, effects: &mut Vec<InboundMoveEffect>) {
        self.local_failures = 0;
        let write_bytes_per_s = self.progress.write_bytes_per_s;

        if self.attempt_lost() {
            self.abandon_attempt("the owner lives again".into(), effects);
        } else if self.attempt.is_some() {
            // Only a forced promotion has an attempt this early, and it needs no handoff.
            self.install(effects);
        } else if self.catch_up_result == Some(Ok(()))
            && self
                .convergence
                .decide_to_look_again(elapsed_us, write_bytes_per_s)
        {
            self.begin_step(InboundMoveStep::Refresh, effects);
        } else {
            self.begin_step(InboundMoveStep::Begin, effects);
        }
    }

    /// Continues after the move has waited for other handoffs on this node.
    ///
    /// The tail has grown during the wait and would lengthen the freeze, so the worker measures it
    /// again. That is pointless in a forced promotion, and after a catch-up that did not converge.
    fn on_permit_wait_ended(&mut self, effects: &mut Vec<InboundMoveEffect>) {
        if self.attempt.is_some() || matches!(self.catch_up_result, Some(Err(_))) {
            self.begin_step(InboundMoveStep::Prepare, effects);
        } else {
            self.convergence.record_pause();
            self.begin_step(InboundMoveStep::Refresh, effects);
        }
    }

    fn on_handoff_proposed(
        &mut self,
        outcome: ProposeOutcome,
        effects: &mut Vec<InboundMoveEffect>,
    ) {
        match outcome {
            // The entry's Raft index is the handoff's id. No two attempts share an id, so a delayed
            // flip of an earlier attempt cannot commit with its outdated capture.
            ProposeOutcome::Done { index } => self.on_handoff_recorded(HandoffId(index.0), effects),
            // Even a refusal does not show that there is no handoff: an earlier proposal whose
            // response was lost may have recorded one. A barrier settles the question.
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

    /// Continues after a barrier has shown whether `Begin` recorded a handoff.
    fn on_handoff_barrier(
        &mut self,
        confirmed: Option<ConfirmedAssignment>,
        effects: &mut Vec<InboundMoveEffect>,
    ) {
        let Some(confirmed) = confirmed else {
            self.retry_leader(InboundMoveStep::AskHandoff, effects);
            return;
        };

        let handoff = if let Some(assignment) = &confirmed.assignment
            && assignment.epoch == self.epoch
            && let Some(target) = &assignment.target
            && target.node == self.me
            && target.move_id == self.move_id
        {
            target.handoff
        } else {
            // The move is over. The worker closes once the applied metadata shows that too.
            self.retry_leader(InboundMoveStep::AskHandoff, effects);
            return;
        };

        // Only this worker begins handoffs of this move, so a recorded handoff is its own.
        if let Some(handoff_id) = handoff {
            self.on_handoff_recorded(handoff_id, effects);
            return;
        }

        self.note_error("the handoff was not recorded".into(), effects);

        // An owner that is marked dead gets no handoff, even if it still responds to this node. No
        // call to the source fails in that case, so the promotion has to be tried here.
        if !self.try_forced_promotion(effects) {
            // The tail has grown in the meantime, so catch up again. If the lost proposal still
            // commits, the next proposal is refused and the next barrier finds the handoff.
            self.retry_leader(InboundMoveStep::OpenSource, effects);
        }
    }

    fn on_handoff_recorded(&mut self, handoff_id: HandoffId, effects: &mut Vec<InboundMoveEffect>) {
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

    fn install(&mut self, effects: &mut Vec<InboundMoveEffect>) {
        // The stage changes first, because a rename that reports a failure may still have happened.
        // Rolling back a copy that was never renamed is harmless.
        self.set_stage(CopyInstallStage::Installed);
        self.begin_step(InboundMoveStep::Install, effects);
    }

    fn on_installed(&mut self, effects: &mut Vec<InboundMoveEffect>) {
        // The rename cannot be interrupted, so the attempt may have become obsolete meanwhile.
        if self.move_is_over() || self.attempt_lost() {
            self.abandon_attempt("the permission to flip is over".into(), effects);
        } else if self.build_install_mark().handoff_id.is_some() {
            self.begin_step(InboundMoveStep::Freeze, effects);
        } else {
            // A forced promotion has no source to freeze and no tail to copy.
            self.begin_step(InboundMoveStep::Finish, effects);
        }
    }

    /// Repeats the freeze request to a source that has not applied the handoff yet. The retries are
    /// limited, because the source keeps appending and the tail may grow all the while.
    fn on_freeze_too_early(&mut self, effects: &mut Vec<InboundMoveEffect>) {
        let mut may_retry = false;
        if let Some(attempt) = &mut self.attempt {
            attempt.freeze_asks += 1;
            may_retry = attempt.freeze_asks < FREEZE_REQUEST_ATTEMPTS_MAX;
        }

        if !may_retry || self.handoff_lost() {
            self.abandon_attempt("the source has not applied the handoff".into(), effects);
        } else {
            self.pause(InboundMoveStep::Freeze, FREEZE_RETRY_MS, effects);
        }
    }

    fn on_frozen(&mut self, capture: Manifest, effects: &mut Vec<InboundMoveEffect>) {
        // The capture also counts as a report. If the source dies before the tail has arrived, the
        // copy is known to lack confirmed records, and must not be promoted.
        self.manifest = capture.clone();
        self.on_source_hwm(capture.hwm);
        self.replace_report(SourcePartitionReport::new(self.move_id, &capture));

        if let Some(attempt) = &mut self.attempt {
            attempt.captured_end = capture.end();
            attempt.hwm = capture.hwm;
            attempt.capture = Some(capture);
        }

        self.note_late_tail(effects);
        self.begin_step(InboundMoveStep::CopyTail, effects);
    }

    /// Counts the move as not converged if its tail has outgrown the bound since the catch-up.
    fn note_late_tail(&mut self, effects: &mut Vec<InboundMoveEffect>) {
        let tail = staged::bytes_left_to_copy(&self.manifest, &self.staged);

        if self.catch_up_result == Some(Ok(())) && self.convergence.exceeds_lag_bound_max(tail) {
            self.progress.tails.push(tail);
            self.note_not_converged(tail, CatchUpStallReason::LateTail, effects);
        }
    }

    fn on_tail_copied(&mut self, staged: Vec<SegmentState>, effects: &mut Vec<InboundMoveEffect>) {
        self.staged = staged;

        // Followed bytes beyond the capture show that the handoff was cancelled and the source is
        // appending again. `Finish` would report a mismatch, and a sound copy would be discarded.
        if self.staged_within_manifest().len() < self.staged.len() {
            self.abandon_attempt("the handoff is over at the source".into(), effects);
        } else {
            self.begin_step(InboundMoveStep::Finish, effects);
        }
    }

    fn on_copy_finished(&mut self, effects: &mut Vec<InboundMoveEffect>) {
        self.set_stage(CopyInstallStage::Captured);

        if self.move_is_over() || self.attempt_lost() {
            // A flip would be refused, but the copy cannot simply be rolled back. If an operator
            // has removed the dead source for good, this node may have inherited the partition
            // without a flip.
            self.begin_step(InboundMoveStep::AskFlip, effects);
        } else {
            self.begin_step(InboundMoveStep::Flip, effects);
        }
    }

    /// Abandons this attempt: cancels its handoff, if any, and restarts the catch-up.
    fn abandon_attempt(&mut self, why: String, effects: &mut Vec<InboundMoveEffect>) {
        self.note_error(why, effects);

        if self
            .attempt
            .as_ref()
            .is_some_and(|attempt| attempt.handoff_id.is_some())
        {
            self.begin_step(InboundMoveStep::Cancel, effects);
        } else {
            self.on_attempt_cancelled(effects);
        }
    }

    /// Leads an abandoned attempt back to the catch-up.
    fn on_attempt_cancelled(&mut self, effects: &mut Vec<InboundMoveEffect>) {
        // An installed copy has to be rolled back first. Only a barrier can allow that, because
        // this node may have become the owner.
        if self.copy_install_stage() != CopyInstallStage::Staged {
            self.begin_step(InboundMoveStep::AskFlip, effects);
            return;
        }

        self.attempt = None;
        self.catch_up_result = None;

        // A worker that began by cancelling a handoff from before a restart has not yet checked for
        // an old copy of the partition.
        if !self.staging_open {
            self.begin_step(InboundMoveStep::CheckLocal, effects);
            return;
        }

        // Without the backoff, a persistent failure would freeze the partition again and again.
        let ms = next_backoff_ms(FAILED_HANDOFF_BACKOFF_MS, &mut self.handoff_failures);
        self.pause(InboundMoveStep::OpenSource, ms, effects);
    }
}
