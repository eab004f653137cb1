//! The source's side of a move, which decides when the partition's owner may append.
//!
//! The target takes over with exactly the records in the *capture*, the source's final manifest. A
//! record that the source confirmed after the capture would be missing at the new owner. Yet the
//! source cannot stop for good at the capture, because the target may fail before it takes over.
//!
//! Raft decides between the two outcomes. The target records a *handoff* in the metadata before it
//! asks for a freeze. The handoff ends either with the *flip*, which changes the owner, or with a
//! cancellation, which makes that flip impossible. The source keeps a *gate* in front of its
//! appends, and reopens the gate only when it has applied the cancellation.
//!
//! ```text
//!    +------> Open                                                   appends are allowed
//!    |         | a handoff is applied
//!    |         v
//!    +---- Recorded
//!    |         | freeze request
//!  . | . . . . | . . . . . . . . . . . . . . . . . . . . . . . . . . . . . . . . . . . .
//!    |         v       freeze request                        Closed: appends are refused
//!    +---- Settling <------------------ Reopened <--- restart during a handoff
//!    |         | no append is in flight    |
//!    |         v                           |
//!    +---- Captured                        |
//!    |                                     |
//!    +-------------------------------------+
//!   the handoff's cancellation is applied
//!
//!   In every state, applying a flip or the topic's deletion ends the ownership for good.
//! ```
//!
//! A timeout never reopens the gate, because a slow target could still commit its flip afterwards.
//! The timeout only makes the source propose the cancellation.
//!
//! The gate does not cover a forced promotion, in which the target takes over without asking the
//! source. For that case, appends also need a [write lease](super::lease) throughout the move.
//!
//! The target reads the log through a *copy session*, which it opens at the source. While the
//! session is open, retention deletes nothing.
//!
//! The transitions of the gate are in `source/freeze.rs`.

mod freeze;
mod messages;

pub use messages::{
    AppendConfirmRefusal, AppendRefusal, MoveSourceEffect, MoveSourceInput, OwnershipEndReason,
    SourceRefusal,
};

use crate::defaults::MOVE_FREEZE_TIMEOUT_MS;
use crate::ids::{CopyId, Epoch, HandoffId, MonoMs, MoveId, NodeId, RaftIndex};
use crate::meta::{Assignment, EpochEndCause, MoveTarget};
use alloc::vec::Vec;

/// How long a freeze request waits for more metadata when its handoff is not applied here yet. The
/// request is then refused with [`SourceRefusal::NotYet`], and the target asks again. Each applied
/// assignment restarts the wait, so the total can be longer.
pub const FREEZE_APPLY_WAIT_MS: u64 = 2_000;
/// A cancellation that is not applied within this time is proposed again.
pub const HANDOFF_CANCEL_RETRY_MS: u64 = 2_000;

/// Whether a handoff blocks appends. The module's documentation shows the transitions.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Gate {
    /// The metadata has no handoff for the partition, so it is not frozen.
    Open,
    /// A handoff is recorded, but the target has not asked for the freeze, so appends continue.
    Recorded {
        handoff_id: HandoffId,
        since: MonoMs,
    },
    /// The partition is frozen for a handoff, so appends are refused.
    Closed {
        handoff_id: HandoffId,
        /// When the gate closed, or when the target last renewed the freeze.
        last_progress: MonoMs,
        stage: Stage,
    },
}

/// How far a frozen partition has come towards its capture.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Stage {
    /// The partition's log was reopened during a handoff, as after a restart, and the target has
    /// not asked for a freeze since. The gate itself is closed.
    Reopened,
    /// Appends that began before the freeze are still in flight.
    Settling,
    /// The capture has been sent to the target.
    Captured,
}

/// A freeze request that arrived before this node had applied its handoff from the Raft log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct EarlyFreeze {
    move_id: MoveId,
    handoff_id: HandoffId,
    until: MonoMs,
}

/// The source's state machine for one partition in one ownership epoch.
#[derive(Clone, Debug, Hash)]
pub struct MoveSourceMachine {
    me: NodeId,
    copy: CopyId,
    /// The Raft index of the newest metadata that this machine has seen.
    applied: RaftIndex,
    /// Once false, this stays false. A partition that moves back has a new epoch and a new machine.
    is_owner: bool,
    target: Option<MoveTarget>,
    gate: Gate,
    early_freeze: Option<EarlyFreeze>,
    /// The move whose copy session is open. A session does not survive a restart.
    session: Option<MoveId>,
    /// When cancelling the handoff may be proposed to Raft again.
    cancel_retry_at: Option<MonoMs>,
    freeze_ttl_ms: u64,
}

impl MoveSourceMachine {
    /// Creates the machine for `copy`. If `assignment` names another owner or epoch, the machine
    /// refuses appends, consumers and all requests but `CloseSession`, which always succeeds.
    ///
    /// `assignment` must be the currently applied one. The result of an earlier barrier (a
    /// linearizable read of the metadata) could lack a handoff that was recorded since.
    #[must_use]
    pub fn open(
        me: NodeId,
        copy: CopyId,
        index: RaftIndex,
        assignment: Option<&Assignment>,
        now: MonoMs,
    ) -> Self {
        let is_owner = assignment.is_some_and(|a| a.owner == me && a.epoch == copy.epoch);
        let target = match assignment {
            Some(assignment) if is_owner => assignment.target.clone(),
            _ => None,
        };

        // The gate is not stored on disk, so this node cannot know whether it sent a capture before
        // it restarted. If it did, the target may flip at any moment, and would lack any new
        // record. A recorded handoff therefore means that the partition starts frozen.
        let gate = match target.as_ref().and_then(|target| target.handoff) {
            Some(handoff_id) => Gate::Closed {
                handoff_id,
                last_progress: now,
                stage: Stage::Reopened,
            },
            None => Gate::Open,
        };

        Self {
            me,
            copy,
            applied: index,
            is_owner,
            target,
            gate,
            early_freeze: None,
            session: None,
            cancel_retry_at: None,
            freeze_ttl_ms: MOVE_FREEZE_TIMEOUT_MS,
        }
    }

    /// Sets how long a handoff may go without progress before the owner proposes to cancel it.
    #[must_use]
    pub fn with_freeze_ttl_ms(mut self, freeze_ttl_ms: u64) -> Self {
        self.freeze_ttl_ms = freeze_ttl_ms;
        self
    }

    /// The id of the partition copy that this source serves.
    pub fn partition_copy_id(&self) -> CopyId {
        self.copy
    }

    /// Checks that an append may begin. `lease_until` comes from
    /// [`super::MoveWriteLease::valid_until`].
    ///
    /// # Errors
    /// [`AppendRefusal`]; nothing was appended.
    pub fn may_append(&self, now: MonoMs, lease_until: MonoMs) -> Result<(), AppendRefusal> {
        if !self.is_owner {
            return Err(AppendRefusal::NotOwner);
        }
        if let Gate::Closed { handoff_id, .. } = self.gate {
            return Err(AppendRefusal::Frozen { handoff_id });
        }
        if self.needs_write_lease() && now >= lease_until {
            return Err(AppendRefusal::NoLease);
        }
        Ok(())
    }

    /// Checks that a durable append may be confirmed to its producer.
    ///
    /// The check in [`Self::may_append`] is not enough, because a write can stall for so long that
    /// the target is promoted in the meantime. A freeze that began during the write does not
    /// matter, because the capture waits for appends in flight and includes them.
    ///
    /// # Errors
    /// [`AppendConfirmRefusal`]; the record may or may not survive, so the sender must resend it.
    pub fn may_confirm_append(
        &self,
        now: MonoMs,
        lease_until: MonoMs,
    ) -> Result<(), AppendConfirmRefusal> {
        if !self.is_owner {
            return Err(AppendConfirmRefusal::NotOwner);
        }
        if self.needs_write_lease() && now >= lease_until {
            return Err(AppendConfirmRefusal::NoLease);
        }
        Ok(())
    }

    /// Whether consumers are served. A freeze does not stop consumers, because they add nothing to
    /// the log. Their leases and acks reach the new owner in a separate handover.
    pub fn may_consume(&self) -> bool {
        self.is_owner
    }

    /// Whether appends are refused for a handoff.
    pub fn is_frozen(&self) -> bool {
        // The ownership check is redundant, because the gate of a non-owner is always `Open`.
        self.is_owner && matches!(self.gate, Gate::Closed { .. })
    }

    /// Whether appends need a write lease from the leader. A partition that is not moving needs no
    /// lease, because it has no target that could be promoted.
    pub fn needs_write_lease(&self) -> bool {
        // The session alone would not be enough. A restarted owner has forgotten the session, but
        // the target still has a copy that can be promoted. Checking the session is redundant,
        // because a session is closed as soon as its move is no longer recorded.
        self.target.is_some() || self.session.is_some()
    }

    /// The move whose copy session is open.
    pub fn copy_session_move_id(&self) -> Option<MoveId> {
        self.session
    }

    /// When [`MoveSourceInput::Tick`] is due next, if at all.
    pub fn next_deadline(&self) -> Option<MonoMs> {
        // This is only a shortcut: a non-owner has neither a handoff nor a waiting request.
        if !self.is_owner {
            return None;
        }

        let cancel_at = self.current_handoff().map(|handoff| {
            let timeout_at = handoff.last_progress.plus_ms(self.freeze_ttl_ms);
            match self.cancel_retry_at {
                Some(retry_at) => retry_at.max(timeout_at),
                None => timeout_at,
            }
        });
        let refuse_at = self.early_freeze.map(|early| early.until);

        match (cancel_at, refuse_at) {
            (Some(a), Some(b)) => Some(a.min(b)),
            (a, b) => a.or(b),
        }
    }

    /// A copy with times relative to `now`, for model checks; see [`MonoMs::rebased`].
    pub fn with_normalized_times(&self, now: MonoMs) -> Self {
        let mut machine = self.clone();
        match &mut machine.gate {
            Gate::Open => {}
            Gate::Recorded { since: at, .. }
            | Gate::Closed {
                last_progress: at, ..
            } => {
                *at = at.rebased(now);
            }
        }
        if let Some(early) = &mut machine.early_freeze {
            early.until = early.until.rebased(now);
        }
        machine.cancel_retry_at = machine.cancel_retry_at.map(|at| at.rebased(now));
        machine
    }

    /// Takes one input and returns the effects to perform.
    pub fn step(&mut self, now: MonoMs, input: MoveSourceInput) -> Vec<MoveSourceEffect> {
        let mut effects = Vec::new();
        match input {
            MoveSourceInput::AssignmentApplied { index, assignment } => {
                self.on_assignment_applied(now, index, assignment.as_ref(), &mut effects);
            }
            MoveSourceInput::OpenSession {
                epoch,
                move_id,
                target,
            } => self.open_session(epoch, move_id, &target, &mut effects),
            MoveSourceInput::Refresh { move_id } => match self.require_copy_session(move_id) {
                Ok(()) => effects.push(MoveSourceEffect::AnswerManifest { move_id }),
                Err(refusal) => effects.push(MoveSourceEffect::AnswerRefused(refusal)),
            },
            MoveSourceInput::Freeze {
                move_id,
                handoff_id,
            } => self.on_freeze_request(now, move_id, handoff_id, &mut effects),
            MoveSourceInput::Settled { handoff_id } => {
                self.on_appends_settled(handoff_id, &mut effects)
            }
            MoveSourceInput::RenewFreeze { handoff_id } => {
                self.renew_freeze(now, handoff_id, &mut effects)
            }
            MoveSourceInput::CloseSession { move_id } => {
                // A late request from an earlier move must not close the current move's session.
                if self.session == Some(move_id) {
                    self.close_session(&mut effects);
                }
                effects.push(MoveSourceEffect::AnswerDone);
            }
            MoveSourceInput::Tick => self.on_tick(now, &mut effects),
        }
        effects
    }

    /// Brings the copy session and the freeze in line with a newly applied assignment.
    fn on_assignment_applied(
        &mut self,
        now: MonoMs,
        index: RaftIndex,
        assignment: Option<&Assignment>,
        effects: &mut Vec<MoveSourceEffect>,
    ) {
        // Older metadata may not show the current handoff, and would reopen the gate.
        if index < self.applied || !self.is_owner {
            return;
        }

        self.applied = index;

        // The epoch matters too. If the partition has moved away and back, this node is the owner
        // again, but this copy lacks the records that were appended elsewhere.
        let own_assignment = match assignment {
            Some(own) if own.owner == self.me && own.epoch == self.copy.epoch => own,
            _ => {
                self.end_ownership(assignment, effects);
                return;
            }
        };

        // A session ends with its move. A dead target never closes its session, which would
        // otherwise suspend retention for ever.
        self.target.clone_from(&own_assignment.target);
        let current_move = self.target.as_ref().map(|target| target.move_id);
        if self.session.is_some() && self.session != current_move {
            self.close_session(effects);
        }

        self.align_gate_with_metadata(now, effects);

        // A waiting freeze request is retried last, because it needs the gate to know its handoff.
        if let Some(early) = self.early_freeze.take() {
            self.on_freeze_request(now, early.move_id, early.handoff_id, effects);
        }
    }

    /// Ends this node's ownership, and refuses the freeze requests that still wait for a response.
    fn end_ownership(
        &mut self,
        assignment: Option<&Assignment>,
        effects: &mut Vec<MoveSourceEffect>,
    ) {
        self.is_owner = false;
        self.target = None;

        if let Gate::Closed {
            handoff_id,
            stage: Stage::Settling,
            ..
        } = self.gate
        {
            effects.push(MoveSourceEffect::FreezeRefused {
                handoff_id,
                refusal: SourceRefusal::NotOwner,
            });
        }
        if let Some(EarlyFreeze { handoff_id, .. }) = self.early_freeze.take() {
            effects.push(MoveSourceEffect::FreezeRefused {
                handoff_id,
                refusal: SourceRefusal::NotOwner,
            });
        }

        // The open gate admits no appends, because `may_append` checks the ownership first.
        self.gate = Gate::Open;
        self.cancel_retry_at = None;
        self.close_session(effects);

        // This effect lets the caller close the log, so it comes last, after `SessionClosed` has
        // released the pin on that log.
        let reason = self.ownership_end_reason(assignment);
        effects.push(MoveSourceEffect::StopServing { reason });
    }

    fn ownership_end_reason(&self, assignment: Option<&Assignment>) -> OwnershipEndReason {
        let Some(assignment) = assignment else {
            return OwnershipEndReason::TopicGone;
        };
        let owner = assignment.owner.clone();
        let epoch = assignment.epoch;

        // The partition may have moved again, so our epoch need not be the last that has ended.
        let mut ended_epochs = assignment.ended.iter();
        let own_epoch = ended_epochs.find(|ended| ended.epoch == self.copy.epoch);
        match own_epoch.map(|ended| ended.end) {
            Some(EpochEndCause::Promoted { .. }) => OwnershipEndReason::Promoted { owner, epoch },
            _ => OwnershipEndReason::Flipped { owner, epoch },
        }
    }

    fn close_session(&mut self, effects: &mut Vec<MoveSourceEffect>) {
        if let Some(move_id) = self.session.take() {
            effects.push(MoveSourceEffect::SessionClosed { move_id });
        }
    }

    /// Checks that `move_id` is the move in the applied metadata. The refusal tells the target
    /// whether its move is over or is merely not known here yet.
    fn require_current_move(&self, move_id: MoveId) -> Result<(), SourceRefusal> {
        if !self.is_owner {
            return Err(SourceRefusal::NotOwner);
        }

        let current = self.target.as_ref().map(|target| target.move_id);
        if current == Some(move_id) {
            return Ok(());
        }

        // A move's id is the Raft index of the entry that began it. An id above the applied index
        // therefore belongs to an entry that has not been applied here yet.
        if move_id.0 > self.applied.0 {
            return Err(SourceRefusal::NotYet {
                applied: self.applied,
            });
        }
        Err(SourceRefusal::OtherMove { current })
    }

    /// Checks that `move_id` is the recorded move and has an open session.
    ///
    /// # Errors
    /// The [`SourceRefusal`] to send to the target.
    pub fn require_copy_session(&self, move_id: MoveId) -> Result<(), SourceRefusal> {
        self.require_current_move(move_id)?;
        if self.session != Some(move_id) {
            return Err(SourceRefusal::NoSession);
        }
        Ok(())
    }

    /// Checks that the applied metadata names `caller` as the target of this move and epoch.
    ///
    /// A target can be promoted once it has copied the log. It must therefore get no session before
    /// this node has applied the move, from which point appends need a write lease.
    fn require_named_target(
        &self,
        epoch: Epoch,
        move_id: MoveId,
        caller: &NodeId,
    ) -> Result<(), SourceRefusal> {
        if epoch != self.copy.epoch {
            return Err(SourceRefusal::NotOwner);
        }
        self.require_current_move(move_id)?;

        let named_target = self.target.as_ref().map(|target| &target.node);
        if named_target != Some(caller) {
            return Err(SourceRefusal::OtherMove {
                current: Some(move_id),
            });
        }
        Ok(())
    }

    fn open_session(
        &mut self,
        epoch: Epoch,
        move_id: MoveId,
        target: &NodeId,
        effects: &mut Vec<MoveSourceEffect>,
    ) {
        if let Err(refusal) = self.require_named_target(epoch, move_id, target) {
            effects.push(MoveSourceEffect::AnswerRefused(refusal));
            return;
        }

        // The target repeats this request after a failure, so an open session is kept. A new
        // session pins the start of the log before the manifest is taken. Otherwise retention could
        // delete a segment that the manifest lists.
        if self.session != Some(move_id) {
            // This call is only defensive. An earlier move's session was closed when the current
            // move was applied.
            self.close_session(effects);
            self.session = Some(move_id);
            effects.push(MoveSourceEffect::PinFloor { move_id });
        }
        effects.push(MoveSourceEffect::AnswerManifest { move_id });
    }
}

#[cfg(test)]
mod tests;
