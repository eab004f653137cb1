//! The steps of the target's worker: each step's effect, whether it can be interrupted, and its
//! retry backoff.
//!
//! Invariants: a step requests exactly one effect; every pause is bounded.

use super::{InboundMoveEffect, InboundMoveMachine, SegmentByteRange, staged};
use crate::ids::{CopyId, DeathGeneration, HandoffId, Offset};
use crate::manifest::Manifest;
use crate::meta::Command;
use alloc::vec::Vec;

/// The first and the longest pause of an exponential backoff.
#[derive(Clone, Copy)]
pub(super) struct BackoffMs {
    first: u64,
    pub(super) longest: u64,
}

/// Initial and longest backoff for calls to the source.
pub(super) const MOVE_SOURCE_BACKOFF_MS: BackoffMs = BackoffMs {
    first: 50,
    longest: 2_000,
};
/// Consecutive `NotYet` refusals that are not reported as errors. Their backoff totals 750 ms, in
/// which a follower that is not lagging applies the move.
pub(super) const UNLOGGED_SOURCE_REFUSALS_MAX: u32 = 4;
/// Initial and longest backoff for a failed local step.
pub(super) const LOCAL_FAILURE_BACKOFF_MS: BackoffMs = BackoffMs {
    first: 200,
    longest: 10_000,
};
/// Initial and longest backoff after a failed handoff.
pub(super) const FAILED_HANDOFF_BACKOFF_MS: BackoffMs = BackoffMs {
    first: 250,
    longest: 30_000,
};
/// Initial and longest backoff for calls to the leader.
pub(super) const LEADER_CALL_BACKOFF_MS: BackoffMs = BackoffMs {
    first: 50,
    longest: 1_000,
};
/// Pause before repeating a freeze request that the move's source was not ready for.
pub(super) const FREEZE_RETRY_MS: u64 = 10;
/// The maximum number of early Freeze calls before the handoff is cancelled.
pub(super) const FREEZE_REQUEST_ATTEMPTS_MAX: u32 = 50;

/// Initial and longest backoff for a copy that found the disk full.
pub(super) const DISK_FULL_BACKOFF_MS: BackoffMs = BackoffMs {
    first: 500,
    longest: 4_000,
};
/// Retries on a full disk before the move is given up: about ten seconds, in which other copies may
/// end and retention may run.
pub(super) const DISK_FULL_RETRIES_MAX: u32 = 5;

/// One operation of a move's target; each requests one I/O effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum InboundMoveStep {
    CheckLocal,
    OpenStaging,
    OpenSource,
    CheckPrefixes,
    SetAside,
    Rescue,
    Reset,
    Trim,
    Pass,
    Refresh,
    Prepare,
    Begin,
    AskHandoff,
    Install,
    Freeze,
    CopyTail,
    Finish,
    Flip,
    AskFlip,
    RollBack,
    Serve,
    Cancel,
    GiveUp,
    Close,
}

impl InboundMoveStep {
    /// Whether the step lies on the straight way from the first pass to the capture's last byte.
    pub(super) fn allows_following(self) -> bool {
        matches!(
            self,
            Self::Pass
                | Self::Refresh
                | Self::Prepare
                | Self::Begin
                | Self::Install
                | Self::Freeze
                | Self::CopyTail
        )
    }

    /// Whether the step can be cancelled midway without leaving an unknown outcome.
    pub(super) fn interruptible(self) -> bool {
        match self {
            Self::OpenSource
            | Self::CheckPrefixes
            | Self::Pass
            | Self::Refresh
            | Self::Freeze
            | Self::CopyTail => true,
            Self::CheckLocal
            | Self::OpenStaging
            | Self::SetAside
            | Self::Rescue
            | Self::Reset
            | Self::Trim
            | Self::Prepare
            | Self::Begin
            | Self::AskHandoff
            | Self::Finish
            | Self::Install
            | Self::Flip
            | Self::AskFlip
            | Self::RollBack
            | Self::Serve
            | Self::Cancel
            | Self::GiveUp
            | Self::Close => false,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum MoveWorkerState {
    New,
    Busy(InboundMoveStep),
    /// The move's worker sleeps before it runs the step.
    Pausing(InboundMoveStep),
    Ended,
}

/// How far the copied partition has been installed in its final directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum CopyInstallStage {
    Staged,
    /// The copy may have been renamed into place, but its final state is not written yet.
    Installed,
    /// The copy is renamed into place, and its final state is written.
    Captured,
}

/// One attempt of the target to become the partition's owner.
#[derive(Clone, Debug, Hash)]
pub(super) struct OwnershipAttempt {
    /// The handoff's id; `None` for a forced promotion, or before Raft has recorded the handoff.
    pub(super) handoff_id: Option<HandoffId>,
    /// The owner's death count, if this attempt is a forced promotion.
    pub(super) promote: Option<DeathGeneration>,
    /// The manifest that the copy must match; `None` if the copy was installed before a restart.
    pub(super) capture: Option<Manifest>,
    /// Offset after the last record of the copy.
    pub(super) captured_end: Offset,
    /// high-watermark of the copy.
    pub(super) hwm: Offset,
    pub(super) freeze_asks: u32,
    pub(super) stage: CopyInstallStage,
}

/// Returns the next pause of an exponential backoff, and counts the failure.
pub(super) fn next_backoff_ms(backoff: BackoffMs, failures: &mut u32) -> u64 {
    let BackoffMs { first, longest } = backoff;
    let ms = first.saturating_mul(1 << (*failures).min(16)).min(longest);
    *failures = failures.saturating_add(1);
    ms
}

impl InboundMoveMachine {
    pub(super) fn copy_install_stage(&self) -> CopyInstallStage {
        self.attempt
            .as_ref()
            .map_or(CopyInstallStage::Staged, |a| a.stage)
    }

    /// Whether the move is over and has left nothing that must be resolved first.
    pub(super) fn may_close_move(&self, step: InboundMoveStep) -> bool {
        self.move_is_over()
            && self.copy_install_stage() == CopyInstallStage::Staged
            && step != InboundMoveStep::Close
    }

    pub(super) fn begin_step(
        &mut self,
        step: InboundMoveStep,
        effects: &mut Vec<InboundMoveEffect>,
    ) {
        self.state = MoveWorkerState::Busy(step);
        let effect = self.effect_for_step(step);
        effects.push(effect);
    }

    pub(super) fn effect_for_step(&self, step: InboundMoveStep) -> InboundMoveEffect {
        match step {
            InboundMoveStep::CheckLocal => InboundMoveEffect::CheckLocal,
            InboundMoveStep::OpenStaging => InboundMoveEffect::OpenStaging,
            InboundMoveStep::OpenSource => InboundMoveEffect::OpenSource,
            InboundMoveStep::CheckPrefixes => InboundMoveEffect::CheckPrefixes {
                staged: staged::prefixes_to_verify(&self.manifest, &self.staged),
            },
            InboundMoveStep::SetAside => InboundMoveEffect::SetAside {
                decayed: self.decayed.clone(),
            },
            InboundMoveStep::Rescue => InboundMoveEffect::RescueStaging(staged::find_divergence(
                &self.manifest,
                &self.staged,
            )),
            InboundMoveStep::Reset => InboundMoveEffect::ResetStaging {
                decayed: self.decayed.clone(),
            },
            InboundMoveStep::Trim => InboundMoveEffect::TrimStaging {
                keep: staged::segments_retained_by_source(&self.manifest, &self.staged),
            },
            InboundMoveStep::Pass => self.build_copy_ranges_effect(None),
            InboundMoveStep::CopyTail => {
                self.build_copy_ranges_effect(self.attempt.as_ref().and_then(|a| a.handoff_id))
            }
            InboundMoveStep::Refresh => match self.convergence.write_steering_to_request() {
                Some(steer) => InboundMoveEffect::SteerSource(steer),
                None => InboundMoveEffect::RefreshSource,
            },
            InboundMoveStep::Prepare => InboundMoveEffect::PrepareInstall {
                next: self.next_epoch_copy_id(),
                missing: self.converged_tail(),
            },
            InboundMoveStep::Begin => InboundMoveEffect::Propose(Command::BeginHandoff {
                key: self.key,
                owner: self.from.clone(),
                target: self.me.clone(),
                move_id: self.move_id,
            }),
            InboundMoveStep::AskHandoff | InboundMoveStep::AskFlip => {
                InboundMoveEffect::QueryBarrier
            }
            InboundMoveStep::Freeze => InboundMoveEffect::FreezeSource {
                handoff_id: self.current_handoff_id(),
            },
            InboundMoveStep::Finish => InboundMoveEffect::FinishStaging {
                capture: self.final_source_manifest(),
                mark: self.build_install_mark(),
                next: self.next_epoch_copy_id(),
            },
            InboundMoveStep::Install => InboundMoveEffect::Install {
                next: self.next_epoch_copy_id(),
            },
            InboundMoveStep::Flip => InboundMoveEffect::Propose(self.ownership_change_command()),
            InboundMoveStep::RollBack => InboundMoveEffect::RollBack {
                copy: self.next_epoch_copy_id(),
            },
            InboundMoveStep::Serve => InboundMoveEffect::Serve {
                copy: self.next_epoch_copy_id(),
            },
            InboundMoveStep::Cancel => InboundMoveEffect::Propose(Command::CancelHandoff {
                key: self.key,
                handoff_id: self.current_handoff_id(),
            }),
            InboundMoveStep::GiveUp => InboundMoveEffect::Propose(Command::ClearTarget {
                key: self.key,
                move_id: self.move_id,
                no_room: true,
            }),
            InboundMoveStep::Close => InboundMoveEffect::CloseSource,
        }
    }

    pub(super) fn next_epoch_copy_id(&self) -> CopyId {
        CopyId {
            key: self.key,
            epoch: self.epoch.next(),
        }
    }

    /// What a copy that has caught up lacks of its last report. Under steady writes there is always
    /// something.
    fn converged_tail(&self) -> Vec<SegmentByteRange> {
        let is_promotion = self.attempt.is_some();
        match self.catch_up_result {
            Some(Ok(())) if !is_promotion => staged::ranges_to_copy(&self.manifest, &self.staged),
            _ => Vec::new(),
        }
    }

    pub(super) fn build_copy_ranges_effect(&self, renew: Option<HandoffId>) -> InboundMoveEffect {
        let mut ranges = staged::ranges_to_copy(&self.manifest, &self.staged);
        if let (None, Some(most)) = (renew, self.convergence.pass_max_bytes()) {
            staged::limit_ranges_to_bytes(&mut ranges, most);
        }
        InboundMoveEffect::CopyRanges {
            ranges,
            throttled: renew.is_none() && !self.convergence.is_exempt_from_throttle(),
            renew,
        }
    }
}
