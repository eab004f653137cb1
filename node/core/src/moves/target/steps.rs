//! The steps of the target's worker: each step's effect, whether it can be interrupted, and its
//! retry backoff.
//!
//! Invariants: a step requests exactly one effect; every pause is bounded.

use super::{SourceReport, TargetEffect, TargetMove, staged};
use crate::ids::{CopyId, DeathGeneration, HandoffId, Offset};
use crate::manifest::Manifest;
use crate::meta::Command;
use alloc::vec::Vec;

/// Initial and longest backoff for calls to the source.
pub(super) const SOURCE_RETRY_MS: (u64, u64) = (50, 2_000);
/// Consecutive `NotYet` refusals that are not reported as errors. Their backoff totals 750 ms, in
/// which a follower that is not lagging applies the move.
pub(super) const NOT_YET_QUIET_RETRIES: u32 = 4;
/// Initial and longest backoff for a failed local step.
pub(super) const LOCAL_RETRY_MS: (u64, u64) = (200, 10_000);
/// Initial and longest backoff after a failed handoff.
pub(super) const HANDOFF_RETRY_MS: (u64, u64) = (250, 30_000);
/// Initial and longest backoff for calls to the leader.
pub(super) const LEADER_RETRY_MS: (u64, u64) = (50, 1_000);
/// Pause before repeating a freeze request that the move's source was not ready for.
pub(super) const FREEZE_RETRY_MS: u64 = 10;
/// The maximum number of early Freeze calls before the handoff is cancelled.
pub(super) const FREEZE_ASKS_MAX: u32 = 50;

/// Initial and longest backoff for a copy that found the disk full.
pub(super) const ROOM_RETRY_MS: (u64, u64) = (500, 4_000);
/// Retries on a full disk before the move is given up: about ten seconds, in which other copies may end and retention
/// may run.
pub(super) const ROOM_RETRIES: u32 = 5;

/// One operation of a move's target; each requests one I/O effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Step {
    CheckLocal,
    OpenStaging,
    OpenSource,
    CheckPrefixes,
    SetAside,
    Reset,
    Trim,
    Pass,
    Refresh,
    Prepare,
    Begin,
    AskHandoff,
    Install,
    Freeze,
    Drain,
    Finish,
    Flip,
    AskFlip,
    RollBack,
    Serve,
    Cancel,
    GiveUp,
    Close,
}

impl Step {
    /// Whether the step can be cancelled midway without leaving an unknown outcome.
    pub(super) fn interruptible(self) -> bool {
        match self {
            Self::OpenSource
            | Self::CheckPrefixes
            | Self::Pass
            | Self::Refresh
            | Self::Freeze
            | Self::Drain => true,
            Self::CheckLocal
            | Self::OpenStaging
            | Self::SetAside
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
pub(super) enum State {
    New,
    Busy(Step),
    /// The move's worker sleeps before it runs the step.
    Pausing(Step),
    Ended,
}

/// How far the copied partition has been installed in its final directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum CopyStage {
    Staged,
    /// The copy may have been renamed into place, but its final state is not written yet.
    Installed,
    /// The copy is renamed into place, and its final state is written.
    Captured,
}

/// One attempt of the target to become the partition's owner.
#[derive(Clone, Debug, Hash)]
pub(super) struct Attempt {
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
    pub(super) stage: CopyStage,
}

/// Returns the next pause of an exponential backoff, and counts the failure.
pub(super) fn backoff((first, longest): (u64, u64), failures: &mut u32) -> u64 {
    let ms = first.saturating_mul(1 << (*failures).min(16)).min(longest);
    *failures = failures.saturating_add(1);
    ms
}

impl TargetMove {
    pub(super) fn stage(&self) -> CopyStage {
        self.attempt.as_ref().map_or(CopyStage::Staged, |a| a.stage)
    }

    /// Whether the move is over and has left nothing that must be resolved first.
    pub(super) fn may_close_move(&self, step: Step) -> bool {
        self.move_is_over() && self.stage() == CopyStage::Staged && step != Step::Close
    }

    pub(super) fn enter(&mut self, step: Step, out: &mut Vec<TargetEffect>) {
        self.state = State::Busy(step);
        let effect = self.effect(step);
        out.push(effect);
    }

    pub(super) fn effect(&self, step: Step) -> TargetEffect {
        match step {
            Step::CheckLocal => TargetEffect::CheckLocal,
            Step::OpenStaging => TargetEffect::OpenStaging,
            Step::OpenSource => TargetEffect::OpenSource,
            Step::CheckPrefixes => TargetEffect::CheckPrefixes {
                staged: staged::prefixes_to_verify(&self.manifest, &self.staged),
            },
            Step::SetAside => TargetEffect::SetAside {
                decayed: self.decayed.clone(),
            },
            Step::Reset => TargetEffect::ResetStaging {
                decayed: self.decayed.clone(),
            },
            Step::Trim => TargetEffect::TrimStaging {
                keep: staged::retained_by_source(&self.manifest, &self.staged),
            },
            Step::Pass => self.copy_effect(None),
            Step::Drain => self.copy_effect(self.attempt.as_ref().and_then(|a| a.handoff_id)),
            Step::Refresh => match self.convergence.steering_to_request() {
                Some(steer) => TargetEffect::SteerSource(steer),
                None => TargetEffect::RefreshSource,
            },
            Step::Prepare => TargetEffect::PrepareInstall {
                next: self.next_copy(),
                report: self.report_or_empty(),
            },
            Step::Begin => TargetEffect::Propose(Command::BeginHandoff {
                key: self.key,
                owner: self.from.clone(),
                target: self.me.clone(),
                move_id: self.move_id,
            }),
            Step::AskHandoff | Step::AskFlip => TargetEffect::QueryBarrier,
            Step::Freeze => TargetEffect::FreezeSource {
                handoff_id: self.handoff(),
            },
            Step::Finish => TargetEffect::FinishStaging {
                capture: self.capture(),
                mark: self.install_mark(),
                next: self.next_copy(),
            },
            Step::Install => TargetEffect::Install {
                next: self.next_copy(),
            },
            Step::Flip => TargetEffect::Propose(self.flip_command()),
            Step::RollBack => TargetEffect::RollBack {
                copy: self.next_copy(),
            },
            Step::Serve => TargetEffect::Serve {
                copy: self.next_copy(),
            },
            Step::Cancel => TargetEffect::Propose(Command::CancelHandoff {
                key: self.key,
                handoff_id: self.handoff(),
            }),
            Step::GiveUp => TargetEffect::Propose(Command::ClearTarget {
                key: self.key,
                move_id: self.move_id,
                no_room: true,
            }),
            Step::Close => TargetEffect::CloseSource,
        }
    }

    pub(super) fn next_copy(&self) -> CopyId {
        CopyId {
            key: self.key,
            epoch: self.epoch.next(),
        }
    }

    pub(super) fn report_or_empty(&self) -> SourceReport {
        self.report.clone().unwrap_or_else(|| SourceReport {
            move_id: self.move_id,
            manifest: Manifest::default(),
        })
    }

    pub(super) fn copy_effect(&self, renew: Option<HandoffId>) -> TargetEffect {
        let mut ranges = staged::ranges_to_copy(&self.manifest, &self.staged);
        if let (None, Some(most)) = (renew, self.convergence.pass_max_bytes()) {
            staged::truncate_ranges(&mut ranges, most);
        }
        TargetEffect::CopyRanges {
            ranges,
            throttled: renew.is_none() && !self.convergence.unthrottled(),
            renew,
            report: self.report_or_empty(),
        }
    }
}
