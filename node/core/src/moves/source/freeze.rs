//! Closes and reopens the source's gate. The parent module shows the gate's states.
//!
//! The target's requests and the Raft log reach the source by different routes, so a request can
//! arrive before its handoff is applied, or after the handoff was cancelled. Every request
//! therefore names its handoff, and changes the gate only if the gate belongs to that handoff.
//! Otherwise a late request could freeze the partition for a handoff that nobody will finish.

use super::{
    EarlyFreeze, FREEZE_APPLY_WAIT_MS, Gate, HANDOFF_CANCEL_RETRY_MS, MoveSourceEffect,
    MoveSourceMachine, SourceRefusal, Stage,
};
use crate::ids::{HandoffId, MonoMs, MoveId};
use alloc::vec::Vec;

/// The handoff that the gate belongs to.
pub(super) struct CurrentHandoff {
    id: HandoffId,
    /// The time from which the handoff's timeout is counted.
    pub(super) last_progress: MonoMs,
}

impl MoveSourceMachine {
    pub(super) fn current_handoff(&self) -> Option<CurrentHandoff> {
        match self.gate {
            Gate::Open => None,
            Gate::Recorded {
                handoff_id,
                since: last_progress,
            }
            | Gate::Closed {
                handoff_id,
                last_progress,
                ..
            } => Some(CurrentHandoff {
                id: handoff_id,
                last_progress,
            }),
        }
    }

    /// Updates the gate if the applied metadata shows another handoff, or none.
    ///
    /// Nothing else ends a freeze while this node is the owner. Reopening is safe here, because
    /// Raft refuses a `CompleteMove` whose handoff is no longer recorded.
    pub(super) fn align_gate_with_metadata(
        &mut self,
        now: MonoMs,
        effects: &mut Vec<MoveSourceEffect>,
    ) {
        let recorded_handoff = self.target.as_ref().and_then(|target| target.handoff);
        let gate_handoff = self.current_handoff().map(|handoff| handoff.id);
        if gate_handoff == recorded_handoff {
            return;
        }

        if let Gate::Closed {
            handoff_id, stage, ..
        } = self.gate
        {
            // A freeze request is still waiting for a capture that will now never be taken.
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

        self.cancel_retry_at = None;
        self.gate = match recorded_handoff {
            Some(handoff_id) => Gate::Recorded {
                handoff_id,
                since: now,
            },
            None => Gate::Open,
        };
    }

    /// Handles the target's request to stop appending. The request is idempotent.
    pub(super) fn on_freeze_request(
        &mut self,
        now: MonoMs,
        move_id: MoveId,
        handoff_id: HandoffId,
        effects: &mut Vec<MoveSourceEffect>,
    ) {
        // The tail is read through the session. Without a session, as after a restart, a freeze
        // would stop the appends for a copy that the target cannot finish.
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
                // The capture has to wait for the appends in flight. They may still be confirmed,
                // so a capture taken now could lack confirmed records.
                self.gate = Gate::Closed {
                    handoff_id,
                    last_progress: now,
                    stage: Stage::Settling,
                };
                effects.push(MoveSourceEffect::BeginSettle { handoff_id });
            }
            Gate::Closed {
                handoff_id: gate_handoff,
                last_progress,
                stage,
            } if gate_handoff == handoff_id => match stage {
                // The capture is taken again after a restart, because recovery may have found a
                // higher high-watermark than the earlier capture had.
                Stage::Reopened => {
                    self.gate = Gate::Closed {
                        handoff_id,
                        last_progress,
                        stage: Stage::Settling,
                    };
                    effects.push(MoveSourceEffect::BeginSettle { handoff_id });
                }
                // All waiting requests get the capture once the appends in flight have finished.
                Stage::Settling => {}
                // Nothing was appended since the freeze, so the final manifest is the same as
                // before.
                Stage::Captured => effects.push(MoveSourceEffect::AnswerCapture { handoff_id }),
            },
            Gate::Open | Gate::Recorded { .. } | Gate::Closed { .. } => {
                self.defer_or_refuse_freeze(now, move_id, handoff_id, effects);
            }
        }
    }

    /// Handles a freeze request for a handoff that the applied metadata does not show.
    fn defer_or_refuse_freeze(
        &mut self,
        now: MonoMs,
        move_id: MoveId,
        handoff_id: HandoffId,
        effects: &mut Vec<MoveSourceEffect>,
    ) {
        // A handoff's id is the Raft index of the entry that began it. If that entry is applied and
        // the handoff is not recorded, the handoff is over.
        if handoff_id.0 <= self.applied.0 {
            let current = self.target.as_ref().and_then(|target| target.handoff);
            effects.push(MoveSourceEffect::FreezeRefused {
                handoff_id,
                refusal: SourceRefusal::OtherHandoff { current },
            });
            return;
        }

        // The target often learns of the handoff just before this node does, so holding the request
        // saves a retry. Only one handoff is waited for, which bounds the state.
        let mut until = now.plus_ms(FREEZE_APPLY_WAIT_MS);
        if let Some(early) = self.early_freeze {
            if early.handoff_id == handoff_id {
                // Repeating a request does not prolong its wait.
                until = early.until;
            } else {
                effects.push(MoveSourceEffect::FreezeRefused {
                    handoff_id: early.handoff_id,
                    refusal: SourceRefusal::NotYet {
                        applied: self.applied,
                    },
                });
            }
        }

        self.early_freeze = Some(EarlyFreeze {
            move_id,
            handoff_id,
            until,
        });
    }

    /// Takes the capture, now that no append is in flight.
    pub(super) fn on_appends_settled(
        &mut self,
        handoff_id: HandoffId,
        effects: &mut Vec<MoveSourceEffect>,
    ) {
        // The wait may have been for a handoff that was cancelled since. Appends resumed after that
        // cancellation, so the end of that wait proves nothing for a later handoff.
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

    /// Restarts the handoff's timeout. The target asks for this as bytes of the tail arrive, so a
    /// long tail can be copied to its end while a stuck copy still times out.
    pub(super) fn renew_freeze(
        &mut self,
        now: MonoMs,
        handoff_id: HandoffId,
        effects: &mut Vec<MoveSourceEffect>,
    ) {
        if !self.is_owner {
            effects.push(MoveSourceEffect::AnswerRefused(SourceRefusal::NotOwner));
            return;
        }

        match &mut self.gate {
            Gate::Closed {
                handoff_id: gate_handoff,
                last_progress,
                ..
            } if *gate_handoff == handoff_id => {
                *last_progress = now;
                self.cancel_retry_at = None;
                effects.push(MoveSourceEffect::AnswerDone);
            }
            Gate::Open | Gate::Recorded { .. } | Gate::Closed { .. } => {
                let current = self.target.as_ref().and_then(|target| target.handoff);
                effects.push(MoveSourceEffect::AnswerRefused(
                    SourceRefusal::OtherHandoff { current },
                ));
            }
        }
    }

    /// Refuses an early freeze request that has waited too long, and proposes to cancel a handoff
    /// that makes no progress. Without the cancellation, a stuck target would keep the partition
    /// frozen.
    pub(super) fn on_tick(&mut self, now: MonoMs, effects: &mut Vec<MoveSourceEffect>) {
        if !self.is_owner {
            return;
        }

        if let Some(early) = self.early_freeze
            && now >= early.until
        {
            self.early_freeze = None;
            effects.push(MoveSourceEffect::FreezeRefused {
                handoff_id: early.handoff_id,
                refusal: SourceRefusal::NotYet {
                    applied: self.applied,
                },
            });
        }

        if let Some(handoff) = self.current_handoff()
            && now.since(handoff.last_progress) >= self.freeze_ttl_ms
            && self.cancel_retry_at.is_none_or(|retry_at| now >= retry_at)
        {
            // The gate stays as it is, because the target's flip may commit before this proposal.
            // The proposal can also be lost, so it is repeated until the handoff has ended.
            self.cancel_retry_at = Some(now.plus_ms(HANDOFF_CANCEL_RETRY_MS));
            effects.push(MoveSourceEffect::ProposeCancel {
                handoff_id: handoff.id,
            });
        }
    }
}
