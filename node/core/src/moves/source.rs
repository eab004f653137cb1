//! The source's state machine in a partition move: when appends are allowed, when the partition
//! freezes, and what ends the freeze.
//!
//! Invariants:
//! * once the capture (the final manifest) is sent, nothing is appended until the cancel of that
//!   same handoff is applied here; time alone never reopens the partition;
//! * while the applied assignment names a target, or a copy session is open, appends and their acks
//!   need a running lease (rules R8, R13);
//! * consuming stops only when the ownership change is applied here;
//! * an owner that opens while a handoff is recorded starts frozen, whether or not it had captured.

mod messages;

pub use messages::{
    AppendConfirmRefusal, AppendRefusal, MoveSourceEffect, MoveSourceInput, OwnershipEndReason,
    SourceRefusal,
};

use crate::defaults::MOVE_FREEZE_TIMEOUT_MS;
use crate::ids::{CopyId, Epoch, HandoffId, MonoMs, MoveId, NodeId, RaftIndex};
use crate::meta::{Assignment, MoveTarget};
use alloc::vec::Vec;

/// How long a Freeze may wait for its handoff to be applied here. It is then answered
/// [`SourceRefusal::NotYet`], and the target asks again.
pub const FREEZE_APPLY_WAIT_MS: u64 = 2_000;
/// A cancel that is not applied within this time is proposed again.
pub const HANDOFF_CANCEL_RETRY_MS: u64 = 2_000;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Gate {
    /// The metadata has no handoff for the partition, so it is not frozen.
    Open,
    /// A handoff is recorded but no Freeze has arrived, so appends continue.
    Recorded {
        handoff_id: HandoffId,
        since: MonoMs,
    },
    /// The partition is frozen for a handoff, so appends are refused.
    Closed {
        handoff_id: HandoffId,
        progress: MonoMs,
        stage: Stage,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Stage {
    /// The partition was opened during a handoff, and the target has sent no Freeze request since.
    Reopened,
    /// Waiting for appends in flight.
    Settling,
    /// The final manifest has been sent to the target.
    Captured,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct EarlyFreeze {
    move_id: MoveId,
    handoff_id: HandoffId,
    until: MonoMs,
}

/// The owner's side of one partition, for one copy (epoch).
#[derive(Clone, Debug, Hash)]
pub struct MoveSourceMachine {
    me: NodeId,
    copy: CopyId,
    applied: RaftIndex,
    owner: bool,
    target: Option<MoveTarget>,
    gate: Gate,
    /// A Freeze request that waits until this node has applied its handoff from the Raft log.
    early: Option<EarlyFreeze>,
    session: Option<MoveId>,
    /// When cancelling the handoff may be proposed to Raft again.
    cancel_again: Option<MonoMs>,
    freeze_ttl_ms: u64,
}

impl MoveSourceMachine {
    /// Opens the owner's side of `copy` under the currently applied assignment, not an older
    /// barrier result. It starts frozen if a handoff is recorded, and refuses everything if the
    /// assignment names another owner or epoch.
    #[must_use]
    pub fn open(
        me: NodeId,
        copy: CopyId,
        index: RaftIndex,
        assignment: Option<&Assignment>,
        now: MonoMs,
    ) -> Self {
        let owner = assignment.is_some_and(|a| a.owner == me && a.epoch == copy.epoch);
        let target = assignment.and_then(|a| a.target.clone()).filter(|_| owner);
        let gate = match target.as_ref().and_then(|t| t.handoff) {
            Some(handoff_id) => Gate::Closed {
                handoff_id,
                progress: now,
                stage: Stage::Reopened,
            },
            None => Gate::Open,
        };

        Self {
            me,
            copy,
            applied: index,
            owner,
            target,
            gate,
            early: None,
            session: None,
            cancel_again: None,
            freeze_ttl_ms: MOVE_FREEZE_TIMEOUT_MS,
        }
    }

    /// Sets how long a freeze may go without progress before the owner proposes its cancel.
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
        if !self.owner {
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

    /// Checks that a durable append may be acknowledged (rule R8). A freeze that began meanwhile
    /// does not matter, because the capture waits for appends in flight and contains them.
    ///
    /// # Errors
    /// [`AppendConfirmRefusal`]; the record may or may not survive, so the sender must resend it.
    pub fn may_confirm_append(
        &self,
        now: MonoMs,
        lease_until: MonoMs,
    ) -> Result<(), AppendConfirmRefusal> {
        if !self.owner {
            return Err(AppendConfirmRefusal::NotOwner);
        }
        if self.needs_write_lease() && now >= lease_until {
            return Err(AppendConfirmRefusal::NoLease);
        }
        Ok(())
    }

    /// Whether consumers are served: until the ownership change is applied here, also while frozen.
    pub fn may_consume(&self) -> bool {
        self.owner
    }

    /// Whether appends are refused for a handoff.
    pub fn is_frozen(&self) -> bool {
        self.owner && matches!(self.gate, Gate::Closed { .. })
    }

    /// Whether appends need a write lease from the leader: the partition has a move target or an
    /// open copy session (rule R13).
    pub fn needs_write_lease(&self) -> bool {
        self.target.is_some() || self.session.is_some()
    }

    /// The move whose copy session is open.
    pub fn copy_session_move_id(&self) -> Option<MoveId> {
        self.session
    }

    /// When [`MoveSourceInput::Tick`] is due next, if at all.
    pub fn next_deadline(&self) -> Option<MonoMs> {
        if !self.owner {
            return None;
        }
        let ttl = self
            .handoff_progress()
            .map(|(_, progress)| progress.plus_ms(self.freeze_ttl_ms))
            .map(|due| self.cancel_again.map_or(due, |again| again.max(due)));
        let early = self.early.map(|early| early.until);
        match (ttl, early) {
            (Some(a), Some(b)) => Some(a.min(b)),
            (a, b) => a.or(b),
        }
    }

    /// A copy with times relative to `now`, for model checks; see [`MonoMs::rebased`].
    pub fn with_normalized_times(&self, now: MonoMs) -> Self {
        let mut side = self.clone();
        match &mut side.gate {
            Gate::Open => {}
            Gate::Recorded { since: at, .. } | Gate::Closed { progress: at, .. } => {
                *at = at.rebased(now);
            }
        }
        if let Some(early) = &mut side.early {
            early.until = early.until.rebased(now);
        }
        side.cancel_again = side.cancel_again.map(|at| at.rebased(now));
        side
    }

    /// Takes one input and returns the effects to perform.
    pub fn step(&mut self, now: MonoMs, input: MoveSourceInput) -> Vec<MoveSourceEffect> {
        let mut effects = Vec::new();
        match input {
            MoveSourceInput::AssignmentApplied { index, assignment } => {
                self.assignment(now, index, assignment.as_ref(), &mut effects);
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
            } => self.freeze(now, move_id, handoff_id, &mut effects),
            MoveSourceInput::Settled { handoff_id } => self.settled(handoff_id, &mut effects),
            MoveSourceInput::RenewFreeze { handoff_id } => {
                self.renew(now, handoff_id, &mut effects)
            }
            MoveSourceInput::CloseSession { move_id } => {
                if self.session == Some(move_id) {
                    self.close_session(&mut effects);
                }
                effects.push(MoveSourceEffect::AnswerDone);
            }
            MoveSourceInput::Tick => self.tick(now, &mut effects),
        }
        effects
    }

    /// Brings the copy session and the freeze in line with a newly applied assignment.
    fn assignment(
        &mut self,
        now: MonoMs,
        index: RaftIndex,
        assignment: Option<&Assignment>,
        effects: &mut Vec<MoveSourceEffect>,
    ) {
        if index < self.applied || !self.owner {
            return;
        }

        self.applied = index;
        let Some(own_assignment) =
            assignment.filter(|a| a.owner == self.me && a.epoch == self.copy.epoch)
        else {
            self.stop(assignment, effects);
            return;
        };

        self.target.clone_from(&own_assignment.target);
        let current_move = self.target.as_ref().map(|target| target.move_id);
        if self.session.is_some() && self.session != current_move {
            self.close_session(effects);
        }

        let recorded_handoff = self.target.as_ref().and_then(|target| target.handoff);
        let gate_handoff = self.handoff_progress().map(|(id, _)| id);
        // The gate follows the metadata: this is the only way in which a freeze ends here while
        // this node is the owner.
        if gate_handoff != recorded_handoff {
            if let Gate::Closed {
                handoff_id, stage, ..
            } = self.gate
            {
                if stage == Stage::Settling {
                    effects.push(MoveSourceEffect::FreezeRefused {
                        handoff_id,
                        refusal: SourceRefusal::OtherHandoff {
                            current: recorded_handoff,
                        },
                    });
                }
                effects.push(MoveSourceEffect::Unfreeze { handoff_id });
            }

            self.cancel_again = None;
            self.gate = match recorded_handoff {
                Some(handoff_id) => Gate::Recorded {
                    handoff_id,
                    since: now,
                },
                None => Gate::Open,
            };
        }

        // The handoff of a Freeze that came too early may be applied by now.
        if let Some(early) = self.early.take() {
            self.freeze(now, early.move_id, early.handoff_id, effects);
        }
    }

    /// Ends this node's ownership, and refuses the Freeze requests that still wait for an answer.
    fn stop(&mut self, assignment: Option<&Assignment>, effects: &mut Vec<MoveSourceEffect>) {
        self.owner = false;
        self.target = None;

        let settling_handoff = match self.gate {
            Gate::Closed {
                handoff_id,
                stage: Stage::Settling,
                ..
            } => Some(handoff_id),
            _ => None,
        };
        let early = self.early.take().map(|early| early.handoff_id);
        for handoff_id in settling_handoff.into_iter().chain(early) {
            effects.push(MoveSourceEffect::FreezeRefused {
                handoff_id,
                refusal: SourceRefusal::NotOwner,
            });
        }

        self.gate = Gate::Open;
        self.cancel_again = None;
        if self.session.is_some() {
            self.close_session(effects);
        }

        effects.push(MoveSourceEffect::StopServing {
            reason: assignment.map_or(OwnershipEndReason::TopicGone, |a| {
                OwnershipEndReason::Flipped {
                    owner: a.owner.clone(),
                    epoch: a.epoch,
                }
            }),
        });
    }

    fn close_session(&mut self, effects: &mut Vec<MoveSourceEffect>) {
        if let Some(move_id) = self.session.take() {
            effects.push(MoveSourceEffect::SessionClosed { move_id });
        }
    }

    /// Checks that `move_id` is the move applied here. The refusal says whether it still may be.
    fn is_current_move(&self, move_id: MoveId) -> Result<(), SourceRefusal> {
        if !self.owner {
            return Err(SourceRefusal::NotOwner);
        }
        let current = self.target.as_ref().map(|t| t.move_id);
        if current == Some(move_id) {
            return Ok(());
        }
        // Move ids are log indices, so one above the applied index may still arrive.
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
    /// The [`SourceRefusal`] to answer with.
    pub fn require_copy_session(&self, move_id: MoveId) -> Result<(), SourceRefusal> {
        self.is_current_move(move_id)?;
        if self.session != Some(move_id) {
            return Err(SourceRefusal::NoSession);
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
        let move_check = if epoch == self.copy.epoch {
            self.is_current_move(move_id)
        } else {
            Err(SourceRefusal::NotOwner)
        };
        let is_named_target = self.target.as_ref().is_some_and(|t| t.node == *target);
        let refusal = match move_check {
            Ok(()) if is_named_target => None,
            Ok(()) => Some(SourceRefusal::OtherMove {
                current: Some(move_id),
            }),
            Err(refusal) => Some(refusal),
        };
        if let Some(refusal) = refusal {
            effects.push(MoveSourceEffect::AnswerRefused(refusal));
            return;
        }

        // A repeated request keeps the session that is open.
        if self.session != Some(move_id) {
            self.close_session(effects);
            self.session = Some(move_id);
            effects.push(MoveSourceEffect::PinFloor { move_id });
        }
        effects.push(MoveSourceEffect::AnswerManifest { move_id });
    }

    /// Handles the target's Freeze request, which may be a repeated one.
    fn freeze(
        &mut self,
        now: MonoMs,
        move_id: MoveId,
        handoff_id: HandoffId,
        effects: &mut Vec<MoveSourceEffect>,
    ) {
        if let Err(refusal) = self.require_copy_session(move_id) {
            effects.push(MoveSourceEffect::FreezeRefused {
                handoff_id,
                refusal,
            });
            return;
        }

        match self.gate {
            Gate::Recorded {
                handoff_id: recorded,
                ..
            } if recorded == handoff_id => {
                self.gate = Gate::Closed {
                    handoff_id,
                    progress: now,
                    stage: Stage::Settling,
                };
                effects.push(MoveSourceEffect::BeginSettle { handoff_id });
            }
            Gate::Closed {
                handoff_id: gate_handoff,
                progress,
                stage,
            } if gate_handoff == handoff_id => match stage {
                Stage::Reopened => {
                    self.gate = Gate::Closed {
                        handoff_id,
                        progress,
                        stage: Stage::Settling,
                    };
                    effects.push(MoveSourceEffect::BeginSettle { handoff_id });
                }
                // This request is answered too once the appends in flight have finished.
                Stage::Settling => {}
                // Nothing was appended since the freeze, so the final manifest is the same as
                // before.
                Stage::Captured => effects.push(MoveSourceEffect::AnswerCapture { handoff_id }),
            },
            Gate::Open | Gate::Recorded { .. } | Gate::Closed { .. } => {
                self.freeze_unrecorded(now, move_id, handoff_id, effects);
            }
        }
    }

    /// Handles a Freeze for a handoff that is not the recorded one: either not applied yet, or
    /// over.
    fn freeze_unrecorded(
        &mut self,
        now: MonoMs,
        move_id: MoveId,
        handoff_id: HandoffId,
        effects: &mut Vec<MoveSourceEffect>,
    ) {
        // A handoff's id is its Raft index, so this one was applied here and is over.
        if handoff_id.0 <= self.applied.0 {
            let current = self.target.as_ref().and_then(|t| t.handoff);
            effects.push(MoveSourceEffect::FreezeRefused {
                handoff_id,
                refusal: SourceRefusal::OtherHandoff { current },
            });
            return;
        }

        // Only one request waits. A repeat keeps its deadline, and one for another handoff
        // displaces it.
        let replaced_request = self.early.filter(|early| early.handoff_id != handoff_id);
        let until = match self.early {
            Some(early) if replaced_request.is_none() => early.until,
            _ => now.plus_ms(FREEZE_APPLY_WAIT_MS),
        };
        if let Some(early) = replaced_request {
            effects.push(MoveSourceEffect::FreezeRefused {
                handoff_id: early.handoff_id,
                refusal: SourceRefusal::NotYet {
                    applied: self.applied,
                },
            });
        }

        self.early = Some(EarlyFreeze {
            move_id,
            handoff_id,
            until,
        });
    }

    fn settled(&mut self, handoff_id: HandoffId, effects: &mut Vec<MoveSourceEffect>) {
        if let Gate::Closed {
            handoff_id: gate_handoff,
            stage,
            ..
        } = &mut self.gate
            && *gate_handoff == handoff_id
            && *stage == Stage::Settling
        {
            *stage = Stage::Captured;
            effects.push(MoveSourceEffect::AnswerCapture { handoff_id });
        }
    }

    fn renew(&mut self, now: MonoMs, handoff_id: HandoffId, effects: &mut Vec<MoveSourceEffect>) {
        if !self.owner {
            effects.push(MoveSourceEffect::AnswerRefused(SourceRefusal::NotOwner));
            return;
        }
        match &mut self.gate {
            Gate::Closed {
                handoff_id: gate_handoff,
                progress,
                ..
            } if *gate_handoff == handoff_id => {
                *progress = now;
                self.cancel_again = None;
                effects.push(MoveSourceEffect::AnswerDone);
            }
            Gate::Open | Gate::Recorded { .. } | Gate::Closed { .. } => {
                let current = self.target.as_ref().and_then(|t| t.handoff);
                effects.push(MoveSourceEffect::AnswerRefused(
                    SourceRefusal::OtherHandoff { current },
                ));
            }
        }
    }

    fn handoff_progress(&self) -> Option<(HandoffId, MonoMs)> {
        match self.gate {
            Gate::Open => None,
            Gate::Recorded { handoff_id, since } => Some((handoff_id, since)),
            Gate::Closed {
                handoff_id,
                progress,
                ..
            } => Some((handoff_id, progress)),
        }
    }

    /// Refuses an early Freeze that has waited too long, and proposes to cancel a handoff that
    /// makes no progress.
    fn tick(&mut self, now: MonoMs, effects: &mut Vec<MoveSourceEffect>) {
        if !self.owner {
            return;
        }

        if let Some(early) = self.early
            && now >= early.until
        {
            self.early = None;
            effects.push(MoveSourceEffect::FreezeRefused {
                handoff_id: early.handoff_id,
                refusal: SourceRefusal::NotYet {
                    applied: self.applied,
                },
            });
        }

        if let Some((handoff_id, last_progress)) = self.handoff_progress()
            && now.since(last_progress) >= self.freeze_ttl_ms
            && self.cancel_again.is_none_or(|retry_at| now >= retry_at)
        {
            // Whether appends are allowed does not change until the cancel or the ownership change
            // is applied here.
            self.cancel_again = Some(now.plus_ms(HANDOFF_CANCEL_RETRY_MS));
            effects.push(MoveSourceEffect::ProposeCancel { handoff_id });
        }
    }
}

#[cfg(test)]
mod tests;
