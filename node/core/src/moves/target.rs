//! The target's worker for one move: a state machine that runs from the local check to the
//! ownership change, with at most one operation outstanding. Only the bytes of a followed log
//! arrive beside it.
//!
//! Invariants:
//! * all possible work is done before the freeze, which covers only the tail, its check and the
//!   ownership change;
//! * if the ownership change's answer is lost, the installed copy stays until a barrier shows the
//!   outcome, however long that takes; only a definite refusal rolls the copy back into staging;
//! * the worker cancels any handoff that it cannot finish, and does not rely on a timeout;
//! * the worker ends only when the metadata shows the end (ownership change, other move, no topic)
//!   or the node stops.

mod catchup;
mod handoff;
mod messages;
mod progress;
mod report;
mod staged;
mod steps;
mod stuck;
mod verdict;

pub use messages::{
    Divergence, InboundMoveEffect, InboundMoveInput, MoveLoggingEvent, MoveOutcome, ProposeOutcome,
    SegmentByteRange,
};
pub use progress::{MovePhase, MoveProgress};
pub use report::SourcePartitionReport;
pub use staged::AbandonedStaging;
use steps::{
    CopyInstallStage, DISK_FULL_BACKOFF_MS, DISK_FULL_RETRIES_MAX, FAILED_HANDOFF_BACKOFF_MS,
    FREEZE_REQUEST_ATTEMPTS_MAX, FREEZE_RETRY_MS, InboundMoveStep, LEADER_CALL_BACKOFF_MS,
    LOCAL_FAILURE_BACKOFF_MS, MOVE_SOURCE_BACKOFF_MS, MoveWorkerState, OwnershipAttempt,
    UNLOGGED_SOURCE_REFUSALS_MAX, next_backoff_ms,
};
pub use stuck::{StuckReason, StuckTimer, throttled_pause_ms};
pub use verdict::{
    ConfirmedAssignment, OwnerLiveness, OwnershipChangeOutcome, ownership_change_outcome,
};

use crate::ids::{CopyId, DeathGeneration, Epoch, MoveId, NodeId, Offset, PartitionKey, RaftIndex};
use crate::manifest::{InstallMark, Manifest, SegmentId, SegmentState};
use crate::meta::Assignment;
use crate::moves::convergence::{CatchUpLimits, CatchUpStallReason, CatchUpTracker};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

/// A moved partition copy found in place at startup, whose ownership change may or may not have
/// committed (rule R3).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InstalledCopyAtStartup {
    /// The partition copy that the move has installed on this node.
    pub copy: CopyId,
    /// The on-disk marker that says which move and handoff installed the copy.
    pub mark: InstallMark,
    /// The offset after the copy's last record.
    pub end: Offset,
    /// The copy's high-watermark.
    pub hwm: Offset,
}

/// The state machine that runs one partition move on the receiving node.
#[derive(Clone, Debug, Hash)]
pub struct InboundMoveMachine {
    me: NodeId,
    key: PartitionKey,
    move_id: MoveId,
    /// The owner that this move takes the partition from.
    from: NodeId,
    /// The source's ownership epoch.
    epoch: Epoch,
    view_index: RaftIndex,
    view: Option<Assignment>,
    state: MoveWorkerState,
    interrupting: bool,
    outcome: MoveOutcome,
    staged: Vec<SegmentState>,
    /// This session has compared the staged bytes with the source's.
    compared: bool,
    /// The source of this session may send bytes that no report covers yet.
    follows: bool,
    manifest: Manifest,
    /// The last answer that describes the staged bytes; `None` while none does.
    report: Option<SourcePartitionReport>,
    /// The high-watermark of the last answer of all. It outlives a report whose copy begins anew.
    heard_hwm: Offset,
    convergence: CatchUpTracker,
    ending: Option<Result<(), CatchUpStallReason>>,
    /// Bytes and duration of the last copy pass, kept until the bytes left to copy are known.
    last_pass: Option<(u64, u64)>,
    staging_open: bool,
    /// Staged segments that differ from the source's, although the source cannot have written to
    /// them since.
    decayed: Vec<SegmentId>,
    /// The staged copy did not match the source's final manifest. It is copied again once the
    /// source answers, never earlier, because it may be the last copy.
    broken: bool,
    attempt: Option<OwnershipAttempt>,
    dead: Option<DeathGeneration>,
    source_failures: u32,
    local_failures: u32,
    leader_failures: u32,
    handoff_failures: u32,
    /// Consecutive copies that failed for lack of disk space.
    room_failures: u32,
    progress: MoveProgress,
}

impl InboundMoveMachine {
    /// Creates the worker for a move that the applied metadata assigns to this node.
    pub fn new(
        me: NodeId,
        key: PartitionKey,
        move_id: MoveId,
        index: RaftIndex,
        assignment: &Assignment,
    ) -> Self {
        let progress = MoveProgress::new(key, move_id, assignment.owner.clone());
        Self {
            me,
            key,
            move_id,
            from: assignment.owner.clone(),
            epoch: assignment.epoch,
            view_index: index,
            view: Some(assignment.clone()),
            state: MoveWorkerState::New,
            interrupting: false,
            outcome: MoveOutcome::Superseded,
            staged: Vec::new(),
            compared: false,
            follows: false,
            manifest: Manifest::default(),
            report: None,
            heard_hwm: Offset(0),
            convergence: CatchUpTracker::default(),
            ending: None,
            last_pass: None,
            staging_open: false,
            decayed: Vec::new(),
            broken: false,
            attempt: None,
            dead: None,
            source_failures: 0,
            local_failures: 0,
            leader_failures: 0,
            handoff_failures: 0,
            room_failures: 0,
            progress,
        }
    }

    /// Creates the worker for a copy that was installed before a restart and whose ownership change
    /// is unknown (rule R3). `assignment` is the currently applied one.
    pub fn resume_from_installed_copy(
        me: NodeId,
        installed: InstalledCopyAtStartup,
        index: RaftIndex,
        assignment: Option<&Assignment>,
    ) -> Self {
        // The installed copy has the epoch after the source's.
        let epoch = Epoch(installed.copy.epoch.0.saturating_sub(1));
        let placeholder = Assignment {
            owner: assignment.map_or_else(|| me.clone(), |a| a.owner.clone()),
            epoch,
            target: None,
            opened: true,
            ended: Vec::new(),
            changed: index,
            born: Assignment::first_epoch(),
        };

        let mut worker = Self::new(
            me,
            installed.copy.key,
            installed.mark.move_id,
            index,
            &placeholder,
        );
        worker.view = assignment.cloned();
        worker.attempt = Some(OwnershipAttempt {
            handoff_id: installed.mark.handoff_id,
            promote: None,
            capture: None,
            captured_end: installed.end,
            hwm: installed.hwm,
            freeze_asks: 0,
            stage: if installed.mark.is_captured() {
                CopyInstallStage::Captured
            } else {
                CopyInstallStage::Installed
            },
        });
        worker
    }

    /// Sets the limits of the catch-up phase, which copies while the source still appends.
    #[must_use]
    pub fn with_catch_up_limits(mut self, limits: CatchUpLimits) -> Self {
        self.convergence = CatchUpTracker::new(limits);
        self
    }

    /// The moving partition.
    pub fn partition_key(&self) -> PartitionKey {
        self.key
    }

    /// The id of the move that this worker carries out.
    pub fn move_id(&self) -> MoveId {
        self.move_id
    }

    /// The owner that the partition is taken from.
    pub fn source_node(&self) -> &NodeId {
        &self.from
    }

    /// The epoch that the partition is taken from.
    pub fn source_epoch(&self) -> Epoch {
        self.epoch
    }

    /// Whether the worker has ended.
    pub fn has_ended(&self) -> bool {
        self.state == MoveWorkerState::Ended
    }

    /// Whether the source's new bytes may be staged beside the outstanding operation. That lasts
    /// from the check of the prefixes (R4) to the capture. A forced promotion ends it, because the
    /// staged bytes are its capture.
    pub fn is_following(&self) -> bool {
        let (MoveWorkerState::Busy(step) | MoveWorkerState::Pausing(step)) = self.state else {
            return false;
        };
        let is_promotion = self.attempt.as_ref().is_some_and(|a| a.promote.is_some());
        self.follows && step.allows_following() && !is_promotion
    }

    /// What the worker knows of its source. The caller saves it before it makes staged bytes
    /// durable, and before every pause.
    pub fn source_report(&self) -> Option<&SourcePartitionReport> {
        self.report.as_ref()
    }

    /// The progress shown to operators.
    pub fn progress(&self) -> MoveProgress {
        let mut progress = self.progress.clone();
        progress.phase = self.phase();
        progress.passes = self.convergence.copy_pass_count();
        let lens = self.staged.iter().map(|s| s.durable_len);
        progress.bytes_done = lens.fold(0, u64::saturating_add);
        progress.bytes_left = staged::bytes_left_to_copy(&self.manifest, &self.staged);
        progress.bytes_per_s = self.convergence.bytes_per_s();
        progress.converged = self.ending.map(|ending| ending.is_ok());
        progress
    }

    /// The same worker without backoff counters, pass measurements and progress. Model checks use
    /// this to merge states that differ only in those.
    pub fn without_timing_state(&self) -> Self {
        let progress = MoveProgress::new(self.key, self.move_id, self.from.clone());
        let mut attempt = self.attempt.clone();
        if let Some(attempt) = &mut attempt {
            attempt.freeze_asks = 0;
        }
        Self {
            attempt,
            convergence: self.convergence.without_timing_state(),
            last_pass: None,
            source_failures: 0,
            local_failures: 0,
            leader_failures: 0,
            handoff_failures: 0,
            room_failures: 0,
            progress,
            ..self.clone()
        }
    }

    /// Takes one input and returns the effects to perform.
    pub fn step(&mut self, input: InboundMoveInput) -> Vec<InboundMoveEffect> {
        let mut effects = Vec::new();
        if self.state == MoveWorkerState::Ended {
            return effects;
        }

        match input {
            InboundMoveInput::AssignmentApplied { index, assignment } => {
                self.assignment(index, assignment, &mut effects);
            }
            InboundMoveInput::OwnerDeadLongEnough { deaths } => self.dead = Some(deaths),
            InboundMoveInput::OwnerAlive => self.dead = None,
            InboundMoveInput::Followed { staged } => self.staged = staged,
            InboundMoveInput::HwmNamed { hwm } => {
                if let Some(report) = &mut self.report {
                    report.follow_to(hwm);
                }
            }
            InboundMoveInput::SessionChanged => self.compared = false,
            InboundMoveInput::HwmHeard { hwm } => self.hear(hwm),
            InboundMoveInput::Reported { manifest } => {
                self.hear(manifest.hwm);
                self.replace_report(SourcePartitionReport::new(self.move_id, &manifest));
            }
            InboundMoveInput::RoundTripMeasured { us } => self.convergence.record_round_trip(us),
            InboundMoveInput::Shutdown => self.end(MoveOutcome::Stopped, &mut effects),
            InboundMoveInput::Start => self.start(&mut effects),
            result => self.result(result, &mut effects),
        }
        effects
    }

    /// Lets the high-watermark of an answer count for the gate of a forced promotion at once.
    fn hear(&mut self, hwm: Offset) {
        self.heard_hwm = hwm;
        if let Some(report) = &mut self.report {
            report.hear(hwm);
        }
    }

    fn replace_report(&mut self, mut report: SourcePartitionReport) {
        report.hear(self.heard_hwm);

        // Only the streams of this session can be ahead of its answers.
        if let Some(earlier) = self.report.as_ref().filter(|_| self.follows) {
            report.keep_named_hwm(earlier);
        }
        self.report = Some(report);
    }

    fn start(&mut self, effects: &mut Vec<InboundMoveEffect>) {
        if self.state != MoveWorkerState::New {
            return;
        }
        let stage = self.copy_install_stage();
        match (stage, self.target_view().and_then(|t| t.handoff)) {
            // This handoff began before a restart, and the source's final manifest is lost.
            (CopyInstallStage::Staged | CopyInstallStage::Installed, Some(handoff_id)) => {
                self.attempt = Some(OwnershipAttempt {
                    stage,
                    ..OwnershipAttempt::for_handoff(handoff_id)
                });
                self.begin_step(InboundMoveStep::Cancel, effects);
            }
            (CopyInstallStage::Staged, None) => {
                self.begin_step(InboundMoveStep::CheckLocal, effects)
            }
            (CopyInstallStage::Installed | CopyInstallStage::Captured, _) => {
                self.begin_step(InboundMoveStep::AskFlip, effects)
            }
        }
    }

    fn target_view(&self) -> Option<&crate::meta::MoveTarget> {
        self.view
            .as_ref()?
            .target
            .as_ref()
            .filter(|t| t.node == self.me && t.move_id == self.move_id)
    }

    /// Whether the applied metadata no longer shows this move.
    fn move_is_over(&self) -> bool {
        self.target_view().is_none() || self.view.as_ref().is_none_or(|a| a.epoch != self.epoch)
    }

    /// Whether the applied metadata shows this node as the owner of the epoch that an ownership
    /// change would begin.
    fn owns_next(&self) -> bool {
        let next = self.epoch.next();
        let view = self.view.as_ref();
        view.is_some_and(|a| a.epoch == next && a.owner == self.me)
    }

    /// Whether the applied metadata shows that this attempt's handoff is over.
    fn handoff_lost(&self) -> bool {
        let Some(handoff_id) = self.attempt.as_ref().and_then(|a| a.handoff_id) else {
            return false;
        };
        self.view_index.0 >= handoff_id.0
            && self.target_view().and_then(|t| t.handoff) != Some(handoff_id)
    }

    /// Whether this attempt cannot succeed: its handoff is over, or the owner that it would replace
    /// is alive.
    fn attempt_lost(&self) -> bool {
        let revived = self
            .attempt
            .as_ref()
            .is_some_and(|a| a.promote.is_some() && a.promote != self.dead);
        revived || self.handoff_lost()
    }

    /// Notes a newly applied assignment, and interrupts the running step if that has made it
    /// pointless.
    fn assignment(
        &mut self,
        index: RaftIndex,
        assignment: Option<Assignment>,
        effects: &mut Vec<InboundMoveEffect>,
    ) {
        if index < self.view_index {
            return;
        }

        self.view_index = index;
        self.view = assignment;
        if self.interrupting {
            return;
        }

        let should_interrupt = match self.state {
            MoveWorkerState::New | MoveWorkerState::Ended => false,
            MoveWorkerState::Busy(step) => {
                let is_frozen = matches!(step, InboundMoveStep::Freeze | InboundMoveStep::Drain);
                step.interruptible() && (self.move_is_over() || (is_frozen && self.handoff_lost()))
            }
            MoveWorkerState::Pausing(step) => self.may_close_move(step),
        };
        if should_interrupt {
            self.interrupting = true;
            effects.push(InboundMoveEffect::Interrupt);
        }
    }

    /// Handles the result of the I/O operation that the state machine last requested.
    fn result(&mut self, input: InboundMoveInput, effects: &mut Vec<InboundMoveEffect>) {
        self.interrupting = false;
        let step = match self.state {
            MoveWorkerState::Pausing(step) => {
                if self.may_close_move(step) {
                    self.close_move(effects);
                } else {
                    self.begin_step(step, effects);
                }
                return;
            }
            MoveWorkerState::Busy(step) => step,
            MoveWorkerState::New | MoveWorkerState::Ended => return,
        };

        if self.may_close_move(step) && step != InboundMoveStep::GiveUp {
            self.close_move(effects);
            return;
        }

        match step {
            InboundMoveStep::GiveUp => self.clear_target_result(step, input, effects),
            InboundMoveStep::CheckLocal
            | InboundMoveStep::OpenStaging
            | InboundMoveStep::SetAside
            | InboundMoveStep::Rescue
            | InboundMoveStep::Reset
            | InboundMoveStep::Trim => self.local_result(step, input, effects),
            InboundMoveStep::OpenSource
            | InboundMoveStep::CheckPrefixes
            | InboundMoveStep::Pass
            | InboundMoveStep::Refresh => self.handle_catchup_result(step, input, effects),
            InboundMoveStep::Prepare
            | InboundMoveStep::Begin
            | InboundMoveStep::AskHandoff
            | InboundMoveStep::Install
            | InboundMoveStep::Freeze
            | InboundMoveStep::Drain
            | InboundMoveStep::Finish
            | InboundMoveStep::Cancel => self.handle_handoff_result(step, input, effects),
            InboundMoveStep::Flip
            | InboundMoveStep::AskFlip
            | InboundMoveStep::RollBack
            | InboundMoveStep::Serve
            | InboundMoveStep::Close => self.handle_ownership_change_result(step, input, effects),
        }
    }

    /// Handles the result of a step that touches only this node's disk.
    fn local_result(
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
                    self.compared = false;
                    // A source report in memory is at least as new as the saved one.
                    if self.report.is_none() {
                        self.report = report.filter(|saved| saved.move_id == self.move_id);
                    }
                    self.begin_step(InboundMoveStep::OpenSource, effects);
                } else {
                    if step != InboundMoveStep::Trim {
                        self.report = None;
                        self.broken = false;
                        self.compared = true;
                    }
                    self.compare_staged_with_source(effects);
                }
            }
            InboundMoveInput::Failed { why } => self.retry_local(step, why, effects),
            other => self.unexpected(step, &other, effects),
        }
    }

    /// Handles an answer that does not fit the step, which is a bug in the I/O layer, by repeating
    /// the step.
    fn unexpected(
        &mut self,
        step: InboundMoveStep,
        input: &InboundMoveInput,
        effects: &mut Vec<InboundMoveEffect>,
    ) {
        let why = format!("step {step:?} was answered with {input:?}");
        self.retry_local(step, why, effects);
    }

    fn pause(&mut self, then: InboundMoveStep, ms: u64, effects: &mut Vec<InboundMoveEffect>) {
        self.state = MoveWorkerState::Pausing(then);
        effects.push(InboundMoveEffect::Wait { ms });
    }

    fn note_error(&mut self, why: String, effects: &mut Vec<InboundMoveEffect>) {
        self.progress.last_error = Some(why.clone());
        effects.push(InboundMoveEffect::Log(MoveLoggingEvent::Retrying { why }));
    }

    fn retry_local(
        &mut self,
        step: InboundMoveStep,
        why: String,
        effects: &mut Vec<InboundMoveEffect>,
    ) {
        self.note_error(why, effects);
        let ms = next_backoff_ms(LOCAL_FAILURE_BACKOFF_MS, &mut self.local_failures);
        self.pause(step, ms, effects);
    }

    fn retry_leader(&mut self, step: InboundMoveStep, effects: &mut Vec<InboundMoveEffect>) {
        let ms = next_backoff_ms(LEADER_CALL_BACKOFF_MS, &mut self.leader_failures);
        self.pause(step, ms, effects);
    }

    /// Retries a few times on a full disk, then gives up the move so that the partition can go to a
    /// node with space.
    fn no_room(&mut self, why: String, effects: &mut Vec<InboundMoveEffect>) {
        self.note_error(why, effects);
        if self.room_failures < DISK_FULL_RETRIES_MAX {
            let ms = next_backoff_ms(DISK_FULL_BACKOFF_MS, &mut self.room_failures);
            self.pause(InboundMoveStep::OpenSource, ms, effects);
        } else {
            self.begin_step(InboundMoveStep::GiveUp, effects);
        }
    }

    /// Handles the outcome of `ClearTarget`. It is refused while the owner is dead (R14); the copy
    /// is then retried, because no other node can obtain one.
    fn clear_target_result(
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
            other => self.unexpected(step, &other, effects),
        }
    }

    fn close_move(&mut self, effects: &mut Vec<InboundMoveEffect>) {
        self.outcome = match &self.view {
            None => MoveOutcome::TopicGone,
            Some(a) if a.target.is_none() && a.epoch == self.epoch => MoveOutcome::Cancelled,
            Some(_) => MoveOutcome::Superseded,
        };
        self.attempt = None;
        self.begin_step(InboundMoveStep::Close, effects);
    }

    fn end(&mut self, outcome: MoveOutcome, effects: &mut Vec<InboundMoveEffect>) {
        self.state = MoveWorkerState::Ended;
        self.outcome = outcome;
        effects.push(InboundMoveEffect::Done { outcome });
    }
}

#[cfg(test)]
mod tests;
