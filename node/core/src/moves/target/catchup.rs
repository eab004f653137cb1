//! The catch-up phase of a move's target: opens the copy session, verifies already staged bytes,
//! and copies in passes until the freeze.
//!
//! Invariants: staged bytes are not extended, and no report is used for a promotion, until this
//! move has verified those bytes against the source (rules R4, R12); an unreachable source is
//! retried forever.

use super::staged::{self, StagedCopyComparison};
use super::{
    CopyInstallStage, InboundMoveEffect, InboundMoveInput, InboundMoveMachine, InboundMoveStep,
    MOVE_SOURCE_BACKOFF_MS, MoveLoggingEvent, OwnershipAttempt, SourcePartitionReport,
    UNLOGGED_SOURCE_REFUSALS_MAX, next_backoff_ms,
};
use crate::ids::RaftIndex;
use crate::manifest::{Manifest, SegmentId, SegmentState};
use crate::moves::convergence::CatchUpDecision;
use crate::moves::following::should_follow;
use crate::moves::source::SourceRefusal;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

impl InboundMoveMachine {
    pub(super) fn handle_catchup_result(
        &mut self,
        step: InboundMoveStep,
        input: InboundMoveInput,
        effects: &mut Vec<InboundMoveEffect>,
    ) {
        match input {
            InboundMoveInput::SourceOpened {
                manifest,
                write_bytes_per_s,
            } if step == InboundMoveStep::OpenSource => {
                self.progress.write_bytes_per_s = write_bytes_per_s;
                self.hear(manifest.hwm);
                self.manifest = manifest;
                // Nothing has arrived since the call began, so bytes beyond this manifest are not
                // the source's.
                self.follows = false;
                self.convergence.restart();
                self.progress.tails.clear();
                self.compare_staged_with_source(effects);
            }
            InboundMoveInput::Refreshed {
                manifest,
                write_bytes_per_s,
            } if step == InboundMoveStep::Refresh => {
                self.convergence.record_steering_declined();
                self.refreshed(manifest, write_bytes_per_s, effects);
            }
            InboundMoveInput::Steered {
                manifest,
                write_bytes_per_s,
            } if step == InboundMoveStep::Refresh => {
                self.refreshed(manifest, write_bytes_per_s, effects)
            }
            InboundMoveInput::PrefixesChecked { matching }
                if step == InboundMoveStep::CheckPrefixes =>
            {
                self.prefixes(&matching, effects);
            }
            InboundMoveInput::Copied {
                staged,
                bytes,
                elapsed_us,
            } if step == InboundMoveStep::Pass => {
                self.pass_done(staged, bytes, elapsed_us, effects)
            }
            InboundMoveInput::CopyFailed { staged, why } if step == InboundMoveStep::Pass => {
                self.staged = staged;
                self.retry_source_or_promote(why, effects);
            }
            InboundMoveInput::NoRoom { staged, why } if step == InboundMoveStep::Pass => {
                self.staged = staged;
                self.no_room(why, effects);
            }
            // The local disk failed, so reopen the staging directory to learn what it holds.
            InboundMoveInput::Failed { why } if step == InboundMoveStep::Pass => {
                self.retry_local(InboundMoveStep::OpenStaging, why, effects);
            }
            InboundMoveInput::SourceUnreachable { why } => {
                self.retry_source_or_promote(why, effects)
            }
            // The source no longer has the session, as after its restart.
            InboundMoveInput::SourceRefused(SourceRefusal::NoSession)
                if step != InboundMoveStep::OpenSource =>
            {
                self.begin_step(InboundMoveStep::OpenSource, effects);
            }
            // The source applies a new move slightly after the target, so the first refusals are
            // not errors.
            InboundMoveInput::SourceRefused(SourceRefusal::NotYet { .. })
                if self.source_failures < UNLOGGED_SOURCE_REFUSALS_MAX =>
            {
                let backoff_ms = next_backoff_ms(MOVE_SOURCE_BACKOFF_MS, &mut self.source_failures);
                self.pause(InboundMoveStep::OpenSource, backoff_ms, effects);
            }
            InboundMoveInput::SourceRefused(refusal) => {
                self.retry_source_or_promote(describe_source_refusal(&refusal), effects);
            }
            // The operation was interrupted, but the move continues.
            InboundMoveInput::Interrupted => self.begin_step(InboundMoveStep::OpenSource, effects),
            other => self.unexpected(step, &other, effects),
        }
    }

    fn refreshed(
        &mut self,
        manifest: Manifest,
        write_bytes_per_s: u64,
        effects: &mut Vec<InboundMoveEffect>,
    ) {
        self.progress.write_bytes_per_s = write_bytes_per_s;
        self.hear(manifest.hwm);
        self.manifest = manifest;
        self.source_failures = 0;
        self.compare_staged_with_source(effects);
    }

    /// The staged segments without those that were followed beyond the manifest, which can say
    /// nothing about them.
    pub(super) fn staged_within_manifest(&self) -> Vec<SegmentState> {
        let is_within =
            |segment: &&SegmentState| !(self.follows && staged::is_ahead(&self.manifest, segment));
        self.staged.iter().filter(is_within).copied().collect()
    }

    /// Compares the staged bytes with a fresh manifest, and decides whether to extend them.
    pub(super) fn compare_staged_with_source(&mut self, effects: &mut Vec<InboundMoveEffect>) {
        if self.broken {
            self.reset(effects);
            return;
        }
        match staged::compare_with_source_manifest(&self.manifest, &self.staged_within_manifest()) {
            StagedCopyComparison::Diverged if self.compared => {
                let why = "the staged copy differs from the source; it is copied again";
                self.note_error(why.into(), effects);
                self.reset(effects);
            }
            StagedCopyComparison::Diverged if self.has_source_gone_back() => self.rescue(effects),
            StagedCopyComparison::Diverged => self.set_aside(
                staged::lost_or_changed_at_source(&self.manifest, &self.staged),
                effects,
            ),
            StagedCopyComparison::Stale => self.begin_step(InboundMoveStep::Trim, effects),
            StagedCopyComparison::Prefix { ask } if ask > 0 && !self.compared => {
                self.begin_step(InboundMoveStep::CheckPrefixes, effects);
            }
            StagedCopyComparison::Prefix { .. } => self.accept_manifest(effects),
        }
    }

    /// Restarts the partition copy from its first byte.
    fn reset(&mut self, effects: &mut Vec<InboundMoveEffect>) {
        self.decayed =
            staged::lost_or_changed_at_source(&self.manifest, &self.staged_within_manifest());
        self.report = None;
        self.begin_step(InboundMoveStep::Reset, effects);
    }

    /// Whether staged bytes that differ from the source's were verified earlier in this move, and
    /// the source has lost the end of its log since.
    fn has_source_gone_back(&self) -> bool {
        self.report.is_some() && staged::may_source_lack_staged_end(&self.manifest, &self.staged)
    }

    /// The report stays until the step has ended, because it says which records are unfinished.
    fn rescue(&mut self, effects: &mut Vec<InboundMoveEffect>) {
        let why = "the source has lost records that were copied here; they are salvaged";
        self.note_error(why.into(), effects);
        self.begin_step(InboundMoveStep::Rescue, effects);
    }

    fn set_aside(&mut self, decayed: Vec<SegmentId>, effects: &mut Vec<InboundMoveEffect>) {
        self.decayed = decayed;
        let why = "what an earlier copy staged is not the source's; it is kept aside";
        self.note_error(why.into(), effects);
        self.report = None;
        self.begin_step(InboundMoveStep::SetAside, effects);
    }

    fn prefixes(&mut self, matching: &[SegmentId], effects: &mut Vec<InboundMoveEffect>) {
        let asked = staged::prefixes_to_verify(&self.manifest, &self.staged);
        let mut others = asked
            .iter()
            .filter(|s| !matching.contains(&s.id))
            .peekable();
        if others.peek().is_none() {
            self.accept_manifest(effects);
        } else if self.has_source_gone_back() {
            self.rescue(effects);
        } else {
            let sealed = others.filter(|s| staged::is_sealed_at_source(&self.manifest, s.id));
            let decayed = sealed.map(|s| s.id).collect();
            self.set_aside(decayed, effects);
        }
    }

    /// Accepts the manifest as the source's report, once the staged bytes are verified, and decides
    /// whether to copy another pass.
    fn accept_manifest(&mut self, effects: &mut Vec<InboundMoveEffect>) {
        self.compared = true;
        self.replace_report(SourcePartitionReport::new(self.move_id, &self.manifest));
        let partition_bytes = self.manifest.total_bytes();
        self.follows |= should_follow(partition_bytes, self.progress.write_bytes_per_s);

        let tail = staged::bytes_left_to_copy(&self.manifest, &self.staged);
        self.progress.tails.push(tail);
        self.log_pass(tail, effects);
        match self.convergence.decide_copy_or_freeze(tail) {
            CatchUpDecision::Continue => self.begin_step(InboundMoveStep::Pass, effects),
            CatchUpDecision::Steer { why } => {
                // The source's response reports the count of uncopied bytes again, so avoid listing
                // it twice.
                self.progress.tails.pop();
                effects.push(InboundMoveEffect::Log(MoveLoggingEvent::Stalled {
                    tail,
                    why,
                }));
                self.begin_step(InboundMoveStep::Refresh, effects);
            }
            CatchUpDecision::Converged => {
                self.ending = Some(Ok(()));
                let lag_bound = self.convergence.max_lag_for_freeze();
                effects.push(InboundMoveEffect::Log(MoveLoggingEvent::Converged {
                    tail,
                    lag_bound,
                }));
                self.prepare(effects);
            }
            CatchUpDecision::NotConverged { why } => {
                self.ending = Some(Err(why));
                self.progress.stall = Some(why);
                effects.push(InboundMoveEffect::Log(MoveLoggingEvent::NotConverged {
                    tail,
                    why,
                }));
                self.prepare(effects);
            }
        }
    }

    fn prepare(&mut self, effects: &mut Vec<InboundMoveEffect>) {
        self.attempt = None;
        self.begin_step(InboundMoveStep::Prepare, effects);
    }

    fn log_pass(&mut self, tail: u64, effects: &mut Vec<InboundMoveEffect>) {
        if let Some((bytes, elapsed_us)) = self.last_pass.take() {
            effects.push(InboundMoveEffect::Log(MoveLoggingEvent::Pass {
                pass: self.convergence.copy_pass_count(),
                bytes,
                elapsed_us,
                tail,
            }));
        }
    }

    fn pass_done(
        &mut self,
        staged: Vec<SegmentState>,
        bytes: u64,
        elapsed_us: u64,
        effects: &mut Vec<InboundMoveEffect>,
    ) {
        self.staged = staged;
        self.source_failures = 0;
        self.room_failures = 0;
        self.progress.last_error = None;
        self.convergence.record_copy_pass(bytes, elapsed_us);
        self.last_pass = Some((bytes, elapsed_us));

        // Against the manifest that was just copied, the lengths are equal, so the digests are
        // comparable.
        if staged::compare_with_source_manifest(&self.manifest, &self.staged_within_manifest())
            == StagedCopyComparison::Diverged
        {
            let why = "a copied segment's digest is not the source's; it is copied again";
            self.note_error(why.into(), effects);
            self.reset(effects);
            return;
        }

        self.begin_step(InboundMoveStep::Refresh, effects);
    }

    /// Handles a failed or refused call to the source: promotes if allowed, else retries.
    pub(super) fn retry_source_or_promote(
        &mut self,
        why: String,
        effects: &mut Vec<InboundMoveEffect>,
    ) {
        self.note_error(why, effects);
        if self.try_forced_promotion(effects) {
            return;
        }
        let ms = next_backoff_ms(MOVE_SOURCE_BACKOFF_MS, &mut self.source_failures);
        self.pause(InboundMoveStep::OpenSource, ms, effects);
    }

    /// Begins a forced promotion if the target's conditions hold: the owner has been dead long
    /// enough, this move has reached the source, and the staged copy reaches every high-watermark
    /// that the source has reported.
    pub(super) fn try_forced_promotion(&mut self, effects: &mut Vec<InboundMoveEffect>) -> bool {
        let Some(deaths) = self.dead else {
            return false;
        };
        if self.broken {
            let why = "the owner is dead and the staged copy is known to differ from what it had";
            self.note_error(why.into(), effects);
            return false;
        }
        let Some(report) = self
            .report
            .as_ref()
            .filter(|report| report.move_id == self.move_id)
        else {
            return false;
        };

        let contiguous_end = staged::contiguous_end_offset(report.manifest.start, &self.staged);
        let promoted_hwm = contiguous_end.and_then(|end| report.promoted_hwm(end));
        let Some((staged_end, told_hwm)) = contiguous_end.zip(promoted_hwm) else {
            let why = format!(
                "the owner is dead and the staged copy does not reach the high-watermark {} \
                 that it had reported; waiting for it to come back",
                report.gate()
            );
            self.note_error(why, effects);
            return false;
        };

        let capture = report.capture_for_promotion(&self.staged, told_hwm);
        effects.push(InboundMoveEffect::Log(MoveLoggingEvent::Promoting {
            deaths,
            staged_end,
            told_hwm,
        }));
        self.attempt = Some(OwnershipAttempt {
            handoff_id: None,
            promote: Some(deaths),
            captured_end: staged_end,
            hwm: told_hwm,
            capture: Some(capture),
            freeze_asks: 0,
            stage: CopyInstallStage::Staged,
        });
        self.begin_step(InboundMoveStep::Prepare, effects);
        true
    }
}

pub(super) fn describe_source_refusal(refusal: &SourceRefusal) -> String {
    match refusal {
        SourceRefusal::NotOwner => "the source says that it does not own the partition".into(),
        // Older releases do not send their applied index.
        SourceRefusal::NotYet {
            applied: RaftIndex(0),
        } => "the source does not know of the move yet".into(),
        SourceRefusal::NotYet { applied } => format!(
            "the source has applied the metadata up to {applied} and does not know of the move yet"
        ),
        SourceRefusal::OtherMove { current } => match current {
            Some(id) => format!("the source knows of move {id} only"),
            None => "the source knows of no move of the partition".into(),
        },
        SourceRefusal::NoSession => "the source has restarted and forgot the session".into(),
        SourceRefusal::OtherHandoff { current } => match current {
            Some(id) => format!("the source knows of handoff {id} only"),
            None => "the handoff is over at the source".into(),
        },
    }
}
