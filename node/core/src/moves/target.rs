//! The target's side of a move, which copies the partition and then takes it over.
//!
//! The target drives the move, and has to carry on after any failure of the source, the leader, the
//! network or its own disk. Its *worker* is a state machine without I/O. Each step requests one
//! operation, and the result of that operation selects the next step. Only one operation is
//! outstanding at a time, so a result always belongs to the current step. The [parent
//! module](super) defines the terms.
//!
//! ```text
//!  CheckLocal           wait until no old copy of the partition is on this node
//!      v
//!  OpenStaging <------------------------------------------------------------------+
//!      v                                                                          |
//!  OpenSource <-------- after a failed pass or a failed call to the source        |
//!      v                                                                          |
//!  CheckPrefixes        verify the bytes that were staged earlier                 |
//!      v                                                                          |
//!  Pass <--> Refresh    copy until the tail is short or stops shrinking           |
//!      +--------+                                                                 |
//!      v                                                                          |
//!  Prepare              sync the staged copy; Refresh again if that was slow      |
//!      v                                                                          |
//!  Begin                record the handoff in the metadata                        |
//!      v                                                                          |
//!  Install ---+                                                                   |
//!      v      |                                                                   |
//!  Freeze ----+  failure                                                          |
//!      v      +-----------> Cancel                                                |
//!  CopyTail --+               |                                                   |
//!      v      |               |                                                   |
//!  Finish ----+               |                                                   |
//!      v       no success     v       the flip can never apply                    |
//!  Flip ------------------> AskFlip ----------------------------> RollBack -------+
//!      |  ^                  |   |
//!      |  +--- undecided ----+   |
//!      v                         |
//!  Serve <---- flipped ----------+
//!      v
//!  Close
//! ```
//!
//! The partition takes no appends from `Freeze` until the target serves it, so all work that can be
//! done earlier is done earlier. That includes `Install`, which renames the copy into its final
//! place. A forced promotion has no source to freeze, and runs only `Prepare`, `Install` and
//! `Finish` before its `Flip`.
//!
//! From `Install` on, the worker neither closes nor rolls back until it has learnt the outcome of
//! the flip. A flip can commit although its response is lost, and a rollback would then remove the
//! owner's log. Before `Install`, the worker closes as soon as the metadata no longer shows its
//! move. The only failure that makes the worker give up is a full disk.
//!
//! The steps are handled in `local`, `catchup`, `handoff` and `flip`, in that order. `giving_way`
//! pauses the catch-up while another move has precedence.

mod catchup;
mod flip;
mod giving_way;
mod handoff;
mod local;
mod messages;
mod metadata;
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
pub use stuck::{StuckMoveReport, StuckReason, StuckTimer, throttled_pause_ms};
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

/// A copy that a move installed before this node restarted. Its flip may have committed, or may
/// still commit, so the copy can be neither served nor deleted until a barrier shows the outcome.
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

/// The measurements of one copy pass.
#[derive(Clone, Copy, Debug, Hash)]
struct CompletedPass {
    bytes: u64,
    elapsed_us: u64,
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
    /// The Raft index of the newest applied metadata that the worker has seen.
    view_index: RaftIndex,
    /// The partition's assignment as this node knows it; `None` if the topic is gone.
    view: Option<Assignment>,
    state: MoveWorkerState,
    /// The outstanding operation was asked to stop, and its result has not arrived yet.
    is_interrupting: bool,
    /// The outcome to report after the `Close` step.
    outcome: MoveOutcome,
    /// The segments that have been copied so far.
    staged: Vec<SegmentState>,
    /// The staged bytes are known to be a prefix of the source's log in the current copy session.
    is_verified: bool,
    /// The source may stream new bytes as it writes them, so `staged` may be ahead of `manifest`.
    follows: bool,
    /// The source's manifest that the current pass, or the copy of the tail, works towards.
    manifest: Manifest,
    /// The source's last known state, from which a forced promotion takes the high-watermark and
    /// the acks. This is `None` unless this move has verified the staged bytes.
    report: Option<SourcePartitionReport>,
    /// The high-watermark in the source's latest response. It is kept apart from `report`, so that
    /// restarting the copy does not forget which records a promoted copy must have.
    latest_source_hwm: Offset,
    convergence: CatchUpTracker,
    precedence: giving_way::PrecedenceState,
    /// How the catch-up ended: `Ok` if it converged, or else the reason for the stall.
    catch_up_result: Option<Result<(), CatchUpStallReason>>,
    /// The last pass, which is logged once the next manifest shows how long a tail it has left.
    last_pass: Option<CompletedPass>,
    /// Whether this worker has opened the staging directory at least once.
    staging_open: bool,
    /// Staged segments that the source has lost, or has sealed with other contents. They are kept
    /// for the operator when the copy restarts, because they may be the only undamaged version.
    decayed: Vec<SegmentId>,
    /// The staged copy did not match the capture, and must not be promoted. It is discarded only
    /// once the source responds again, because until then it may be the last copy.
    has_mismatch: bool,
    /// The handoff or forced promotion in progress.
    attempt: Option<OwnershipAttempt>,
    /// The owner's death count, once the owner has been dead long enough for a forced promotion.
    promotable_death: Option<DeathGeneration>,
    // Each kind of failure has its own count, which sets the length of its backoff.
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
            is_interrupting: false,
            outcome: MoveOutcome::Superseded,
            staged: Vec::new(),
            is_verified: false,
            follows: false,
            manifest: Manifest::default(),
            report: None,
            latest_source_hwm: Offset(0),
            convergence: CatchUpTracker::default(),
            precedence: giving_way::PrecedenceState::default(),
            catch_up_result: None,
            last_pass: None,
            staging_open: false,
            decayed: Vec::new(),
            has_mismatch: false,
            attempt: None,
            promotable_death: None,
            source_failures: 0,
            local_failures: 0,
            leader_failures: 0,
            handoff_failures: 0,
            room_failures: 0,
            progress,
        }
    }

    /// Creates the worker for a copy that was installed before a restart. The worker first finds
    /// out what became of the flip. `assignment` is the currently applied one.
    pub fn resume_from_installed_copy(
        me: NodeId,
        installed: InstalledCopyAtStartup,
        index: RaftIndex,
        assignment: Option<&Assignment>,
    ) -> Self {
        // The installed copy has the epoch after the source's.
        let epoch = Epoch(installed.copy.epoch.0.saturating_sub(1));

        // The topic may be gone or the flip applied, so `assignment` need not describe the source
        // any more. The source's name is read again before a flip is proposed.
        let owner = match assignment {
            Some(assignment) => assignment.owner.clone(),
            None => me.clone(),
        };
        let placeholder = Assignment {
            owner,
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

    /// Whether the source's new bytes may be staged while the outstanding operation runs.
    ///
    /// Following begins only after the staged bytes are verified, because it appends to them. A
    /// forced promotion ends the following, because the promotion builds its capture from the
    /// staged bytes, and further bytes would make the copy differ from that capture.
    pub fn is_following(&self) -> bool {
        let (MoveWorkerState::Busy(step) | MoveWorkerState::Pausing(step)) = self.state else {
            return false;
        };
        let is_promotion = self.attempt.as_ref().is_some_and(|a| a.promote.is_some());
        self.follows && step.allows_following() && !is_promotion
    }

    /// The source's last known state.
    ///
    /// The caller must save the report before it syncs staged bytes, and before it pauses after a
    /// failure. Otherwise a restart could find an older, lower high-watermark, and promote a copy
    /// that is known to be incomplete.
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
        progress.converged = self.catch_up_result.map(|result| result.is_ok());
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
                self.on_assignment_applied(index, assignment, &mut effects);
            }
            InboundMoveInput::OwnerDeadLongEnough { deaths } => {
                self.promotable_death = Some(deaths)
            }
            InboundMoveInput::OwnerAlive => self.promotable_death = None,
            InboundMoveInput::Followed { staged } => self.staged = staged,
            InboundMoveInput::HwmNamed { hwm } => {
                if let Some(report) = &mut self.report {
                    report.follow_to(hwm);
                }
            }
            // The source may have restarted from a restored disk, with a different log.
            InboundMoveInput::SessionChanged => self.is_verified = false,
            InboundMoveInput::HwmHeard { hwm } => self.on_source_hwm(hwm),
            InboundMoveInput::Reported { manifest } => {
                self.on_source_hwm(manifest.hwm);
                self.replace_report(SourcePartitionReport::new(self.move_id, &manifest));
            }
            InboundMoveInput::RoundTripMeasured { us } => self.convergence.record_round_trip(us),
            InboundMoveInput::StandingChanged(standing) => self.on_standing(standing, &mut effects),
            InboundMoveInput::Shutdown => self.end(MoveOutcome::Stopped, &mut effects),
            InboundMoveInput::Start => self.start(&mut effects),
            result => self.handle_result(result, &mut effects),
        }
        effects
    }

    /// Records the high-watermark in a response of the source.
    ///
    /// A promoted copy must reach this offset. The offset counts at once, even before the staged
    /// bytes are verified, because the source may die before its next response.
    fn on_source_hwm(&mut self, hwm: Offset) {
        self.latest_source_hwm = hwm;
        if let Some(report) = &mut self.report {
            report.on_source_hwm(hwm);
        }
    }

    fn replace_report(&mut self, mut report: SourcePartitionReport) {
        // After the copy has restarted, `report` may come from a manifest that is older than the
        // source's latest response. That must not lower the offset that a promotion has to reach.
        report.on_source_hwm(self.latest_source_hwm);

        // A followed stream also carries high-watermarks, and may be ahead of the new report.
        // Forgetting them would hide staged records in a promotion. They are dropped when the
        // session is reopened, because the source's log may have changed.
        if self.follows
            && let Some(earlier) = &self.report
        {
            report.keep_named_hwm(earlier);
        }
        self.report = Some(report);
    }

    /// Chooses the first step from the state that an earlier process may have left behind.
    fn start(&mut self, effects: &mut Vec<InboundMoveEffect>) {
        if self.state != MoveWorkerState::New {
            return;
        }

        let stage = self.copy_install_stage();
        match (stage, self.target_view().and_then(|target| target.handoff)) {
            // The handoff began before a restart, and its capture is lost. The source may still be
            // frozen, so cancel the handoff now instead of waiting for the source's timeout.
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
            // This node may already own the installed copy.
            (CopyInstallStage::Installed | CopyInstallStage::Captured, _) => {
                self.begin_step(InboundMoveStep::AskFlip, effects)
            }
        }
    }

    /// Handles the result of the I/O operation that the state machine last requested.
    fn handle_result(&mut self, input: InboundMoveInput, effects: &mut Vec<InboundMoveEffect>) {
        self.is_interrupting = false;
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

        // `GiveUp` ends the move itself, and the metadata may show that before the result arrives.
        // Closing here would report a cancellation instead of a full disk.
        if self.may_close_move(step) && step != InboundMoveStep::GiveUp {
            self.close_move(effects);
            return;
        }

        match step {
            InboundMoveStep::GiveUp => self.handle_clear_target_result(step, input, effects),
            InboundMoveStep::CheckLocal
            | InboundMoveStep::OpenStaging
            | InboundMoveStep::SetAside
            | InboundMoveStep::Rescue
            | InboundMoveStep::Reset
            | InboundMoveStep::Trim => self.handle_local_result(step, input, effects),
            InboundMoveStep::OpenSource
            | InboundMoveStep::CheckPrefixes
            | InboundMoveStep::Pass
            | InboundMoveStep::Refresh => self.handle_catchup_result(step, input, effects),
            InboundMoveStep::Prepare
            | InboundMoveStep::Begin
            | InboundMoveStep::AskHandoff
            | InboundMoveStep::Install
            | InboundMoveStep::Freeze
            | InboundMoveStep::CopyTail
            | InboundMoveStep::Finish
            | InboundMoveStep::Cancel => self.handle_handoff_result(step, input, effects),
            InboundMoveStep::Flip
            | InboundMoveStep::AskFlip
            | InboundMoveStep::RollBack
            | InboundMoveStep::Serve
            | InboundMoveStep::Close => self.handle_ownership_change_result(step, input, effects),
        }
    }

    /// Repeats a step whose result is of the wrong kind, which is a bug in the I/O layer.
    fn on_unexpected_input(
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
        self.precedence.note_failure();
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
        self.precedence.note_failure();
        let ms = next_backoff_ms(LEADER_CALL_BACKOFF_MS, &mut self.leader_failures);
        self.pause(step, ms, effects);
    }

    /// Ends a move that the metadata no longer shows. No copy may be installed at this point.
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
