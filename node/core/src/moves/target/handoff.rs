//! The final phase of a move's target: freezes the source, copies the rest, and proposes the ownership change.
//!
//! Invariants: an attempt that fails before writing its end state cancels its handoff and never proposes the ownership
//! change (R15); after the rename, only metadata confirmed by a Raft read barrier decides the copy's fate.

use super::catchup::refusal_text;
use super::verdict::{ConfirmedAssignment, FlipVerdict, flip_verdict};
use super::{
    Attempt, CopyStage, FREEZE_ASKS_MAX, FREEZE_RETRY_MS, HANDOFF_RETRY_MS, MoveOutcome,
    ProposeOutcome, SourceReport, Step, TargetEffect, TargetInput, TargetMove, backoff,
};
use crate::ids::{HandoffId, Offset};
use crate::manifest::{InstallMark, Manifest};
use crate::meta::{Command, MemberStatus};
use crate::moves::source::SourceRefusal;
use alloc::string::String;
use alloc::vec::Vec;

impl Attempt {
    pub(super) fn for_handoff(handoff_id: HandoffId) -> Self {
        Self {
            handoff_id: Some(handoff_id),
            promote: None,
            capture: None,
            captured_end: Offset(0),
            hwm: Offset(0),
            freeze_asks: 0,
            stage: CopyStage::Staged,
        }
    }
}

impl TargetMove {
    /// The id of the current handoff. Only steps that run during a handoff call this.
    pub(super) fn handoff(&self) -> HandoffId {
        self.attempt
            .as_ref()
            .and_then(|a| a.handoff_id)
            .expect("the step is entered with a recorded handoff")
    }

    pub(super) fn capture(&self) -> Manifest {
        self.attempt
            .as_ref()
            .and_then(|a| a.capture.clone())
            .expect("the step is entered with a capture")
    }

    pub(super) fn install_mark(&self) -> InstallMark {
        InstallMark {
            move_id: self.move_id,
            handoff_id: self.attempt.as_ref().and_then(|a| a.handoff_id),
        }
    }

    pub(super) fn flip_command(&self) -> Command {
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

    pub(super) fn handoff_result(
        &mut self,
        step: Step,
        input: TargetInput,
        out: &mut Vec<TargetEffect>,
    ) {
        match (step, input) {
            (Step::Prepare, TargetInput::InstallPrepared) => {
                self.local_failures = 0;
                if self.attempt_lost() {
                    self.abandon_attempt("the owner lives again".into(), out);
                } else if self.attempt.is_some() {
                    self.install(out);
                } else {
                    self.enter(Step::Begin, out);
                }
            }
            (Step::Prepare, TargetInput::WaitedForPermit) => self.permit_wait_ended(out),
            (Step::Begin, TargetInput::Proposed(outcome)) => self.begun(outcome, out),
            (Step::AskHandoff, TargetInput::Barrier(confirmed)) => {
                self.handoff_asked(confirmed, out);
            }
            (Step::Install, TargetInput::Installed) => self.installed(out),
            (Step::Freeze, TargetInput::Frozen { capture }) => self.frozen(capture, out),
            (Step::Freeze, TargetInput::SourceRefused(SourceRefusal::NotYet { .. })) => {
                self.freeze_too_early(out);
            }
            (Step::Freeze, TargetInput::SourceRefused(refusal)) => {
                self.abandon_attempt(refusal_text(&refusal), out);
            }
            (Step::Freeze, TargetInput::SourceUnreachable { why }) => {
                self.abandon_attempt(why, out)
            }
            (Step::Drain, TargetInput::Copied { staged, .. }) => {
                self.staged = staged;
                self.enter(Step::Finish, out);
            }
            (
                Step::Drain,
                TargetInput::CopyFailed { staged, why } | TargetInput::NoRoom { staged, why },
            ) => {
                self.staged = staged;
                self.abandon_attempt(why, out);
            }
            (Step::Freeze | Step::Drain, TargetInput::Interrupted) => {
                self.abandon_attempt("the handoff was cancelled".into(), out);
            }
            (Step::Finish, TargetInput::Finished) => self.finished(out),
            (Step::Finish, TargetInput::Mismatch { why }) => {
                self.broken = true;
                self.abandon_attempt(why, out);
            }
            (Step::Install | Step::Drain | Step::Finish, TargetInput::Failed { why }) => {
                self.abandon_attempt(why, out);
            }
            (Step::Cancel, TargetInput::Proposed(_)) => self.cancelled(out),
            (Step::Prepare, TargetInput::Failed { why }) => {
                self.attempt = None;
                self.ending = None;
                self.retry_local(Step::OpenStaging, why, out);
            }
            (_, other) => self.unexpected(step, &other, out),
        }
    }

    /// Asks the source again how much is left to copy, since the log may have grown during the wait for a handoff
    /// permit. That is pointless if the source is dead or the catch-up did not converge.
    fn permit_wait_ended(&mut self, out: &mut Vec<TargetEffect>) {
        if self.attempt.is_some() || matches!(self.ending, Some(Err(_))) {
            self.enter(Step::Prepare, out);
        } else {
            self.convergence.record_pause();
            self.enter(Step::Refresh, out);
        }
    }

    fn begun(&mut self, outcome: ProposeOutcome, out: &mut Vec<TargetEffect>) {
        match outcome {
            ProposeOutcome::Done { index } => self.recorded(HandoffId(index.0), out),
            // The outcome is unknown, or an earlier proposal with a lost answer recorded the handoff, or the move is
            // over. A Raft read barrier shows which.
            ProposeOutcome::Refused(_) | ProposeOutcome::Unknown => {
                self.enter(Step::AskHandoff, out);
            }
            ProposeOutcome::NotProposed => {
                self.note_error(
                    "no leader could be reached to record the handoff".into(),
                    out,
                );
                self.retry_leader(Step::Begin, out);
            }
        }
    }

    fn recorded(&mut self, handoff_id: HandoffId, out: &mut Vec<TargetEffect>) {
        self.leader_failures = 0;
        self.progress.handoffs = self.progress.handoffs.saturating_add(1);
        self.attempt = Some(Attempt::for_handoff(handoff_id));
        self.install(out);
    }

    fn set_stage(&mut self, stage: CopyStage) {
        if let Some(attempt) = &mut self.attempt {
            attempt.stage = stage;
        }
    }

    /// Marks the copy as installed first, because a rename that reports failure may have happened.
    /// The rollback checks.
    fn install(&mut self, out: &mut Vec<TargetEffect>) {
        self.set_stage(CopyStage::Installed);
        self.enter(Step::Install, out);
    }

    fn installed(&mut self, out: &mut Vec<TargetEffect>) {
        if self.move_is_over() || self.attempt_lost() {
            self.abandon_attempt("the permission to flip is over".into(), out);
        } else if self.install_mark().handoff_id.is_some() {
            self.enter(Step::Freeze, out);
        } else {
            self.enter(Step::Finish, out);
        }
    }

    fn finished(&mut self, out: &mut Vec<TargetEffect>) {
        self.set_stage(CopyStage::Captured);
        // No ownership change was proposed, yet this node may own the copy: it may have inherited the partition from a
        // forgotten owner, which ends the epoch as an ownership change would.
        let lost = self.move_is_over() || self.attempt_lost();
        self.enter(if lost { Step::AskFlip } else { Step::Flip }, out);
    }

    fn handoff_asked(
        &mut self,
        confirmed: Option<ConfirmedAssignment>,
        out: &mut Vec<TargetEffect>,
    ) {
        let Some(confirmed) = confirmed else {
            self.retry_leader(Step::AskHandoff, out);
            return;
        };
        let target = confirmed
            .assignment
            .as_ref()
            .filter(|a| a.epoch == self.epoch)
            .and_then(|a| a.target.as_ref())
            .filter(|t| t.node == self.me && t.move_id == self.move_id);
        match target.map(|t| t.handoff) {
            // Only this worker begins handoffs of this move.
            Some(Some(handoff_id)) => self.recorded(handoff_id, out),
            // The handoff is not recorded yet, or was refused because a node is dead. Time has
            // passed, so the tail is copied again first. If the lost proposal still arrives, the
            // next one is refused and leads back here.
            Some(None) => {
                self.note_error("the handoff was not recorded".into(), out);
                // An owner that the leader considers dead never gets a handoff, even if it answers
                // this node.
                if !self.promote(out) {
                    self.retry_leader(Step::OpenSource, out);
                }
            }
            // The move is over; the applied metadata will show it here.
            None => self.retry_leader(Step::AskHandoff, out),
        }
    }

    fn freeze_too_early(&mut self, out: &mut Vec<TargetEffect>) {
        let asks = self.attempt.as_mut().map_or(u32::MAX, |attempt| {
            attempt.freeze_asks += 1;
            attempt.freeze_asks
        });
        if asks >= FREEZE_ASKS_MAX || self.handoff_lost() {
            self.abandon_attempt("the source has not applied the handoff".into(), out);
        } else {
            self.pause(Step::Freeze, FREEZE_RETRY_MS, out);
        }
    }

    fn frozen(&mut self, capture: Manifest, out: &mut Vec<TargetEffect>) {
        self.manifest = capture.clone();
        self.report = Some(SourceReport {
            move_id: self.move_id,
            manifest: Manifest {
                segments: Vec::new(),
                ..capture.clone()
            },
        });
        if let Some(attempt) = &mut self.attempt {
            attempt.captured_end = capture.end();
            attempt.hwm = capture.hwm;
            attempt.capture = Some(capture);
        }
        self.enter(Step::Drain, out);
    }

    /// Abandons this attempt: cancels its handoff, if any, and restarts the catch-up.
    fn abandon_attempt(&mut self, why: String, out: &mut Vec<TargetEffect>) {
        self.note_error(why, out);
        if self
            .attempt
            .as_ref()
            .is_some_and(|a| a.handoff_id.is_some())
        {
            self.enter(Step::Cancel, out);
        } else {
            self.cancelled(out);
        }
    }

    /// Continues after the cancel was proposed; if it was lost, the owner's timeout cancels the
    /// handoff. Backs off, so that repeated failures do not keep freezing the partition.
    fn cancelled(&mut self, out: &mut Vec<TargetEffect>) {
        if self.stage() != CopyStage::Staged {
            self.enter(Step::AskFlip, out);
            return;
        }
        self.attempt = None;
        self.ending = None;
        if !self.staging_open {
            self.enter(Step::CheckLocal, out);
            return;
        }
        let ms = backoff(HANDOFF_RETRY_MS, &mut self.handoff_failures);
        self.pause(Step::OpenSource, ms, out);
    }

    pub(super) fn flip_result(
        &mut self,
        step: Step,
        input: TargetInput,
        out: &mut Vec<TargetEffect>,
    ) {
        match (step, input) {
            (Step::Flip, TargetInput::Proposed(ProposeOutcome::Done { .. })) => {
                self.enter(Step::Serve, out);
            }
            (
                Step::Flip,
                TargetInput::Proposed(
                    ProposeOutcome::Refused(_)
                    | ProposeOutcome::Unknown
                    | ProposeOutcome::NotProposed,
                ),
            ) => self.enter(Step::AskFlip, out),
            (Step::AskFlip, TargetInput::Barrier(None)) => {
                self.note_error(
                    "no leader could be reached to learn about the flip".into(),
                    out,
                );
                self.retry_leader(Step::AskFlip, out);
            }
            (Step::AskFlip, TargetInput::Barrier(Some(confirmed))) => {
                self.flip_asked(&confirmed, out);
            }
            (Step::RollBack, TargetInput::RolledBack) => self.rolled_back(out),
            (Step::Serve, TargetInput::Serving) => {
                self.outcome = MoveOutcome::Flipped;
                self.enter(Step::Close, out);
            }
            (Step::Close, _) => {
                let outcome = self.outcome;
                self.end(outcome, out);
            }
            (Step::RollBack, TargetInput::Failed { why }) => {
                // A copy inherited from a forgotten node cannot be rolled back, so re-read the metadata instead of
                // retrying forever.
                let step = if self.owns_next() {
                    Step::AskFlip
                } else {
                    step
                };
                self.retry_local(step, why, out);
            }
            (Step::Serve, TargetInput::Failed { why }) => {
                // The partition may have moved on meanwhile, so check with the Raft leader before serving again.
                self.retry_local(Step::AskFlip, why, out);
            }
            (_, other) => self.unexpected(step, &other, out),
        }
    }

    fn flip_asked(&mut self, confirmed: &ConfirmedAssignment, out: &mut Vec<TargetEffect>) {
        let mark = match self.stage() {
            CopyStage::Captured => self.install_mark(),
            CopyStage::Staged | CopyStage::Installed => InstallMark::no_capture(self.move_id),
        };
        match flip_verdict(confirmed, &self.me, self.next_copy(), mark) {
            FlipVerdict::Flipped => self.enter(Step::Serve, out),
            FlipVerdict::FlippedAndEnded => {
                self.outcome = MoveOutcome::FlippedAndEnded;
                self.enter(Step::Close, out);
            }
            FlipVerdict::Refused | FlipVerdict::TopicGone => {
                self.view.clone_from(&confirmed.assignment);
                self.enter(Step::RollBack, out);
            }
            FlipVerdict::Open => self.flip_again(confirmed, out),
        }
    }

    /// Proposes the change of owner again while its outcome is undecided. Its preconditions let it apply only once.
    fn flip_again(&mut self, confirmed: &ConfirmedAssignment, out: &mut Vec<TargetEffect>) {
        if let Some(view) = &confirmed.assignment {
            self.from.clone_from(&view.owner);
        }
        let dead = confirmed
            .owner
            .filter(|liveness| liveness.status == MemberStatus::Dead)
            .map(|liveness| liveness.deaths);
        let waited_out = self.dead;
        let Some(attempt) = &mut self.attempt else {
            return;
        };
        if attempt.handoff_id.is_none() {
            // The copy was found installed, or the owner has died again. A forced promotion must carry the owner's
            // current death count, and wait the full delay first.
            if dead.is_none() || dead != waited_out {
                self.note_error(
                    "waiting until the owner has been dead for long enough".into(),
                    out,
                );
                self.retry_leader(Step::AskFlip, out);
                return;
            }
            attempt.promote = dead;
        }
        self.retry_leader(Step::Flip, out);
    }

    fn rolled_back(&mut self, out: &mut Vec<TargetEffect>) {
        self.local_failures = 0;
        self.attempt = None;
        self.ending = None;
        self.compared = false;
        self.staged.clear();
        if self.move_is_over() {
            self.close_move(out);
            return;
        }
        let ms = backoff(HANDOFF_RETRY_MS, &mut self.handoff_failures);
        self.pause(Step::OpenStaging, ms, out);
    }
}
