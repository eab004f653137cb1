//! The target's catch-up, which copies the log in passes while the source keeps appending.
//!
//! A copy resumes from the bytes that are already staged, so that a failure does not cost the whole
//! transfer. But the source's log may no longer begin with those bytes. They may be left from an
//! earlier move, or the source may have been restored from a backup. Appending to them would join
//! two different histories into one log.
//!
//! The worker therefore compares the staged segments with the source's manifest before each pass:
//!
//! ```text
//!  the staged segments                                next step
//!  -------------------------------------------------  ----------------------------------------
//!  are a verified prefix of the source's log          Pass, or Prepare if the catch-up is over
//!  are shorter than the source's, and not verified    CheckPrefixes: the source compares them
//!  include some that the source deleted or compacted  Trim: drop those segments
//!  differ, although this session had verified them    Reset: copy again
//!  hold verified records that the source has lost     Rescue: salvage them, and copy again
//!  differ in any other way                            SetAside: keep them, and copy again
//! ```
//!
//! An unreachable source is retried for as long as the move exists. No staged byte is discarded in
//! the meantime, because the staged copy may be the last one. If the source stays dead and the copy
//! has every record that the source reported, the worker begins a forced promotion.

use super::staged::{self, StagedCopyComparison};
use super::{
    CompletedPass, CopyInstallStage, InboundMoveEffect, InboundMoveInput, InboundMoveMachine,
    InboundMoveStep, MOVE_SOURCE_BACKOFF_MS, MoveLoggingEvent, OwnershipAttempt,
    SourcePartitionReport, UNLOGGED_SOURCE_REFUSALS_MAX, next_backoff_ms,
};
use crate::ids::RaftIndex;
use crate::manifest::{Manifest, SegmentId, SegmentState};
use crate::moves::convergence::{CatchUpDecision, CatchUpStallReason};
use crate::moves::following::should_follow;
use crate::moves::source::SourceRefusal;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

impl InboundMoveMachine {
    /// Handles the result of `OpenSource`, `CheckPrefixes`, `Pass` or `Refresh`.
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
                self.on_source_hwm(manifest.hwm);
                self.manifest = manifest;

                // No stream was followed during this call, so the manifest is newer than every
                // staged byte. Bytes beyond the manifest are bytes that the source does not have,
                // and the comparison must not skip them as followed bytes.
                self.follows = false;
                self.convergence.restart();
                self.progress.tails.clear();
                self.compare_staged_with_source(effects);
            }
            InboundMoveInput::Refreshed {
                manifest,
                write_bytes_per_s,
            } if step == InboundMoveStep::Refresh => {
                // A source that steers new records to other partitions responds with `Steered`
                // instead.
                self.convergence.record_steering_declined();
                self.on_refreshed(manifest, write_bytes_per_s, effects);
            }
            InboundMoveInput::Steered {
                manifest,
                write_bytes_per_s,
            } if step == InboundMoveStep::Refresh => {
                self.on_refreshed(manifest, write_bytes_per_s, effects)
            }
            InboundMoveInput::PrefixesChecked { matching }
                if step == InboundMoveStep::CheckPrefixes =>
            {
                self.on_prefixes_checked(&matching, effects);
            }
            InboundMoveInput::Copied {
                staged,
                bytes,
                elapsed_us,
            } if step == InboundMoveStep::Pass => {
                self.on_pass_copied(staged, bytes, elapsed_us, effects)
            }
            InboundMoveInput::CopyFailed { staged, why } if step == InboundMoveStep::Pass => {
                self.staged = staged;
                match self.precedence.is_giving_way() {
                    true => self.give_way(effects),
                    false => self.retry_source_or_promote(why, effects),
                }
            }
            InboundMoveInput::NoRoom { staged, why } if step == InboundMoveStep::Pass => {
                self.staged = staged;
                self.on_disk_full(why, effects);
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
            // The source may apply a new move slightly later than the target, so the first refusals
            // are not shown to the operator as errors.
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
            other => self.on_unexpected_input(step, &other, effects),
        }
    }

    fn on_refreshed(
        &mut self,
        manifest: Manifest,
        write_bytes_per_s: u64,
        effects: &mut Vec<InboundMoveEffect>,
    ) {
        self.progress.write_bytes_per_s = write_bytes_per_s;
        self.on_source_hwm(manifest.hwm);
        self.manifest = manifest;
        self.source_failures = 0;
        self.compare_staged_with_source(effects);
    }

    /// The staged segments that can be compared with the manifest. A followed segment may have
    /// grown since the manifest was taken, and would wrongly appear to have diverged.
    pub(super) fn staged_within_manifest(&self) -> Vec<SegmentState> {
        let is_within =
            |segment: &&SegmentState| !(self.follows && staged::is_ahead(&self.manifest, segment));
        self.staged.iter().filter(is_within).copied().collect()
    }

    /// Compares the staged bytes with a fresh manifest, and decides whether to extend them.
    pub(super) fn compare_staged_with_source(&mut self, effects: &mut Vec<InboundMoveEffect>) {
        // The source has just responded, so the mismatched copy is not the last one and can go.
        if self.has_mismatch {
            self.reset(effects);
            return;
        }

        match staged::compare_with_source_manifest(&self.manifest, &self.staged_within_manifest()) {
            StagedCopyComparison::Diverged if self.is_verified => {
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
            // A digest in the manifest covers a whole segment, so only the source can verify a
            // partly copied segment. Once is enough, because later bytes come from this session.
            StagedCopyComparison::Prefix { ask } if ask > 0 && !self.is_verified => {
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

    /// Has the staged records salvaged, because they may exist nowhere else. The report is kept
    /// until that step has ended, because it says which of the records are unfinished.
    fn rescue(&mut self, effects: &mut Vec<InboundMoveEffect>) {
        let why = "the source has lost records that were copied here; they are salvaged";
        self.note_error(why.into(), effects);
        self.begin_step(InboundMoveStep::Rescue, effects);
    }

    /// Restarts the copy, but keeps the staged bytes on disk until the owner is known to serve.
    fn set_aside(&mut self, decayed: Vec<SegmentId>, effects: &mut Vec<InboundMoveEffect>) {
        self.decayed = decayed;
        let why = "what an earlier copy staged is not the source's; it is kept aside";
        self.note_error(why.into(), effects);
        self.report = None;
        self.begin_step(InboundMoveStep::SetAside, effects);
    }

    /// Continues after the source has compared the partly copied segments with its own.
    fn on_prefixes_checked(
        &mut self,
        matching: &[SegmentId],
        effects: &mut Vec<InboundMoveEffect>,
    ) {
        let asked = staged::prefixes_to_verify(&self.manifest, &self.staged);
        let mut differing = asked
            .iter()
            .filter(|segment| !matching.contains(&segment.id))
            .peekable();

        if differing.peek().is_none() {
            self.accept_manifest(effects);
        } else if self.has_source_gone_back() {
            self.rescue(effects);
        } else {
            // A sealed segment is never written again, so a difference there may be damage on the
            // source's disk. An active segment may simply have been truncated and rewritten.
            let sealed =
                differing.filter(|segment| staged::is_sealed_at_source(&self.manifest, segment.id));
            let decayed = sealed.map(|segment| segment.id).collect();
            self.set_aside(decayed, effects);
        }
    }

    /// Accepts the manifest as the source's report, once the staged bytes are verified, and decides
    /// whether to copy another pass.
    fn accept_manifest(&mut self, effects: &mut Vec<InboundMoveEffect>) {
        self.is_verified = true;
        self.replace_report(SourcePartitionReport::new(self.move_id, &self.manifest));

        let partition_bytes = self.manifest.total_bytes();
        self.follows |= should_follow(partition_bytes, self.progress.write_bytes_per_s);

        let tail = staged::bytes_left_to_copy(&self.manifest, &self.staged);
        self.progress.tails.push(tail);
        self.log_pass(tail, effects);

        if self.decide_to_give_way(tail, self.convergence.copy_pass_count() > 0) {
            return self.give_way(effects);
        }

        let decision = self.convergence.decide_copy_or_freeze(tail);
        if self.should_ask_for_precedence(decision, tail) {
            return self.ask_for_precedence(tail, effects);
        }

        match decision {
            CatchUpDecision::Continue => self.begin_step(InboundMoveStep::Pass, effects),
            CatchUpDecision::Steer { why } => {
                // The response to the steering request reports the tail again. Without this, the
                // operator would see two tails for one pass.
                self.progress.tails.pop();
                effects.push(InboundMoveEffect::Log(MoveLoggingEvent::Stalled {
                    tail,
                    why,
                }));
                self.begin_step(InboundMoveStep::Refresh, effects);
            }
            CatchUpDecision::Converged => {
                self.catch_up_result = Some(Ok(()));
                let lag_bound = self.convergence.max_lag_for_freeze();
                effects.push(InboundMoveEffect::Log(MoveLoggingEvent::Converged {
                    tail,
                    lag_bound,
                }));
                self.prepare(effects);
            }
            CatchUpDecision::NotConverged { why } => {
                self.note_not_converged(tail, why, effects);
                self.prepare(effects);
            }
        }
    }

    pub(super) fn note_not_converged(
        &mut self,
        tail: u64,
        why: CatchUpStallReason,
        effects: &mut Vec<InboundMoveEffect>,
    ) {
        self.catch_up_result = Some(Err(why));
        self.progress.stall = Some(why);
        effects.push(InboundMoveEffect::Log(MoveLoggingEvent::NotConverged {
            tail,
            why,
        }));
    }

    /// Ends the catch-up and prepares a handoff.
    fn prepare(&mut self, effects: &mut Vec<InboundMoveEffect>) {
        // An attempt that exists during `Prepare` would be taken for a forced promotion.
        self.attempt = None;
        self.begin_step(InboundMoveStep::Prepare, effects);
    }

    fn log_pass(&mut self, tail: u64, effects: &mut Vec<InboundMoveEffect>) {
        if let Some(CompletedPass { bytes, elapsed_us }) = self.last_pass.take() {
            effects.push(InboundMoveEffect::Log(MoveLoggingEvent::Pass {
                pass: self.convergence.copy_pass_count(),
                bytes,
                elapsed_us,
                tail,
            }));
        }
    }

    fn on_pass_copied(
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
        self.last_pass = Some(CompletedPass { bytes, elapsed_us });

        // Digests can be compared only at equal lengths, so compare before the refresh makes the
        // source's last segment longer again. A bad copy might otherwise go unnoticed until the
        // partition is frozen.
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

    /// Begins a forced promotion if the owner has been dead long enough and the staged copy can
    /// replace it. Returns whether the promotion has begun.
    pub(super) fn try_forced_promotion(&mut self, effects: &mut Vec<InboundMoveEffect>) -> bool {
        let Some(deaths) = self.promotable_death else {
            return false;
        };
        if self.has_mismatch {
            let why = "the owner is dead and the staged copy is known to differ from what it had";
            self.note_error(why.into(), effects);
            return false;
        }

        // A report of this move proves two things. The staged bytes were verified, so they are not
        // left from another history of the log. And the source has applied this move, so it stopped
        // appending when its write lease expired.
        let Some(report) = &self.report else {
            return false;
        };
        if report.move_id != self.move_id {
            return false;
        }

        // A copy with a hole, or one that ends below the reported high-watermark, is known to lack
        // confirmed records. The partition stays unavailable rather than continuing without them.
        let contiguous_end = staged::contiguous_end_offset(report.manifest.start, &self.staged);
        let promoted_hwm = contiguous_end.and_then(|end| report.promoted_hwm(end));
        let (Some(staged_end), Some(told_hwm)) = (contiguous_end, promoted_hwm) else {
            let why = format!(
                "the owner is dead and the staged copy does not reach the high-watermark {} \
                 that it had reported; waiting for it to come back",
                report.gate()
            );
            self.note_error(why, effects);
            return false;
        };

        // A dead source sends no capture, so the report and the staged segments take its place.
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

/// Describes a refusal for the log and for the move's `last_error`.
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
