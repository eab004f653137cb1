//! Runs the passes and the drain of one move.
//!
//! Invariants: a pass waits for no sync, and the drain saves no report. After a failure, only the
//! bytes that a restart would find count as staged.

use super::connecting::DownloadMode;
use super::{InboundMoveDriver, failed};
use crate::download::range_bytes;
use crate::interrupt::MoveCancelSignal;
use crate::limits::SMALL_COPY_PASS_MAX_BYTES;
use crate::receive::{Receiver, SegmentCopyError};
use crate::staged_copy::StagedCopy;
use futures::future::join;
use narad_core::ids::HandoffId;
use narad_core::moves::target::{InboundMoveInput, SegmentByteRange};
use narad_storage::StageError;

/// What a copy of some ranges is for.
#[derive(Clone, Copy)]
pub(super) enum CopyKind {
    /// The source still appends.
    Pass { is_throttled: bool },
    /// The source is frozen for this handoff.
    Tail(HandoffId),
}

/// Why a copy failed, as far as the move's state machine needs to know.
enum CopyFailure {
    /// This node's disk is full, so another node may be a better target.
    NoRoom(String),
    /// The state machine has stopped the copy between two writes.
    Stopped(String),
    /// Any other failure; a retry may succeed.
    Other(String),
}

impl From<SegmentCopyError> for CopyFailure {
    fn from(error: SegmentCopyError) -> Self {
        let why = error.to_string();
        match error {
            SegmentCopyError::Stage(StageError::Full { .. }) => Self::NoRoom(why),
            SegmentCopyError::Interrupted => Self::Stopped(why),
            _ => Self::Other(why),
        }
    }
}

impl InboundMoveDriver {
    /// Copies ranges into the staging, as a catch-up pass or as the drain inside a freeze, and
    /// measures it.
    pub(super) async fn copy_segment_ranges(
        &self,
        ranges: &[SegmentByteRange],
        kind: CopyKind,
    ) -> InboundMoveInput {
        let mut staging = match self.take_or_reopen_staging().await {
            Ok(staging) => staging,
            Err(error) => return failed(error),
        };

        self.measurements.begin_copy();
        let result = match kind {
            CopyKind::Pass { .. } => self.run_pass(&mut staging, ranges, kind).await,
            CopyKind::Tail(_) => {
                let result = self.receive_into_staging(&mut staging, ranges, kind).await;
                result.map_err(CopyFailure::from)
            }
        };

        // The bytes count as live until the state machine learns of them. Otherwise they would
        // vanish from the move's view while a failed copy is synced.
        let outcome = match result {
            Ok(()) => Ok(self.put_back_staging(staging)),
            Err(failure) => Err(self.copy_failed(staging, failure).await),
        };

        let copied = self.measurements.end_copy();
        if let CopyKind::Tail(_) = kind {
            self.measurements.note_freeze(|freeze| {
                freeze.split.drain_us = copied.us;
                freeze.bytes = copied.bytes;
            });
        }

        match outcome {
            Ok(staged) => InboundMoveInput::Copied {
                staged,
                bytes: copied.bytes,
                elapsed_us: copied.us,
            },
            Err(failed) => failed,
        }
    }

    async fn copy_failed(&self, mut staging: StagedCopy, failure: CopyFailure) -> InboundMoveInput {
        let synced = staging.sync().await;
        if let Err(error) = &synced {
            tracing::warn!(
                key = %self.key, %error,
                "failed to sync the copy of a move; continuing from what is on the disk"
            );
        }

        // Reopening reads the last segment again, which would slow the move that this one gives way
        // to. An installed copy is reopened only after it is rolled back.
        let is_sound = synced.is_ok() && matches!(failure, CopyFailure::Stopped(_));
        if !is_sound && !staging.is_installed() {
            staging.close().await;
            staging = match self.open_staged_copy().await {
                Ok(staging) => staging,
                Err(error) => return failed(error),
            };
        }

        let staged = self.put_back_staging(staging);
        match failure {
            CopyFailure::NoRoom(why) => InboundMoveInput::NoRoom { staged, why },
            CopyFailure::Stopped(why) | CopyFailure::Other(why) => {
                InboundMoveInput::CopyFailed { staged, why }
            }
        }
    }

    /// Copies while the source still appends. Its reports are saved beside that, and checkpoints
    /// then run in the background.
    async fn run_pass(
        &self,
        staging: &mut StagedCopy,
        ranges: &[SegmentByteRange],
        kind: CopyKind,
    ) -> Result<(), CopyFailure> {
        let room = staging.check_room(self.bytes_needed_for(ranges)).await;
        room.map_err(SegmentCopyError::from)?;

        let done = MoveCancelSignal::default();
        let copying = async {
            let copied = self.receive_into_staging(staging, ranges, kind).await;
            done.cancel();
            copied
        };
        let (copied, saved) = join(copying, self.keep_report_current(&done)).await;

        saved.map_err(|error| CopyFailure::Other(error.to_string()))?;
        Ok(copied?)
    }

    /// The disk space that a pass needs. When several moves do not fit together, the oldest
    /// proceeds, and so does one that is nearly finished.
    fn bytes_needed_for(&self, ranges: &[SegmentByteRange]) -> u64 {
        let own_bytes = range_bytes(ranges);
        if own_bytes <= SMALL_COPY_PASS_MAX_BYTES {
            return own_bytes;
        }

        let moves = self.mover.inbound.lock();
        let views = moves.running.values().filter_map(|m| m.view.as_ref());
        let older = views.filter(|view| view.move_id < self.move_id.0);
        older.fold(own_bytes, |sum, view| sum.saturating_add(view.bytes_left))
    }

    /// A receiver that is not throttled, makes no checkpoint and measures no time.
    pub(super) fn receiver<'a>(
        &'a self,
        stop: &'a MoveCancelSignal,
        staging: &StagedCopy,
    ) -> Receiver<'a> {
        let lag = self.session.get().lag_of(&staging.progress());
        Receiver {
            throttle: None,
            saturated_throttle: Some(&self.mover.throttle),
            priority: &self.mover.priority,
            renew: None,
            stop,
            measurements: &self.measurements,
            events: &self.events,
            summaries: Some(&self.summaries),
            metrics: &self.mover.ctx.metrics,
            makes_checkpoints: false,
            is_timed: false,
            tail_bytes: lag.bytes,
            stripe_bytes: lag.stripe_bytes(),
            follows_on_one_stream: lag.is_one_stream_enough(),
        }
    }

    /// Receives the ranges into the staging, and notes any damage that shows on the way.
    async fn receive_into_staging(
        &self,
        staging: &mut StagedCopy,
        ranges: &[SegmentByteRange],
        kind: CopyKind,
    ) -> Result<(), SegmentCopyError> {
        if let Some(error) = self.streams.take_error() {
            return Err(error.into());
        }
        self.damage.borrow().declare_damage_to_staging(staging);

        let mut receiver = self.receiver(&self.interrupt, staging);
        receiver.is_timed = true;
        let result = match kind {
            CopyKind::Pass { is_throttled } => {
                receiver.throttle = is_throttled.then_some(&self.mover.throttle);
                receiver.makes_checkpoints = true;
                self.receive_pass(&receiver, staging, ranges).await
            }
            CopyKind::Tail(handoff_id) => {
                receiver.renew = Some((&self.source, handoff_id));
                self.receive_drain(&receiver, staging, ranges).await
            }
        };

        let mut damage = self.damage.borrow_mut();
        if let Err(error) = &result {
            damage.record_copy_failure(error);
        }
        // A segment that differs from the source's fails the copy, unless it has failed already.
        if damage.mark_mismatched_segments(&staging.progress()) {
            return result.and(Err(SegmentCopyError::Differs));
        }
        result
    }

    async fn receive_pass(
        &self,
        receiver: &Receiver<'_>,
        staging: &mut StagedCopy,
        ranges: &[SegmentByteRange],
    ) -> Result<(), SegmentCopyError> {
        let Some(last) = ranges.last() else {
            return Ok(());
        };

        // Ranges that only fill a hole are not the log's end.
        let last_staged = staging.progress().pop();
        let is_end = last_staged.is_none_or(|staged| staged.id <= last.segment);
        let mode = DownloadMode {
            is_throttled: receiver.throttle.is_some(),
            follows: self.streams.may_follow() && is_end,
        };

        if let Some(running) = self.streams.take_following()
            && running.is_throttled == mode.is_throttled
        {
            self.streams.keep_following(running);
        }
        self.download_ranges(receiver, staging, ranges, mode).await
    }

    /// A following download goes on as it is: the freeze lifts the throttle at the source, also for
    /// earlier requests.
    async fn receive_drain(
        &self,
        receiver: &Receiver<'_>,
        staging: &mut StagedCopy,
        ranges: &[SegmentByteRange],
    ) -> Result<(), SegmentCopyError> {
        let tail = self.streams.take_tail_for(ranges);
        let by_stream = &ranges[..ranges.len() - usize::from(tail.is_some())];
        self.download_ranges(receiver, staging, by_stream, DownloadMode::AT_ONCE)
            .await?;

        let token = self.session.get().token;
        match tail {
            Some(tail) => receiver.write_tail_to_staging(staging, &tail, token).await,
            None => Ok(()),
        }
    }

    /// Stages the ranges, from the following download if it leads there. If the source has closed a
    /// kept stream, the copy reconnects once.
    pub(super) async fn download_ranges(
        &self,
        receiver: &Receiver<'_>,
        staging: &mut StagedCopy,
        ranges: &[SegmentByteRange],
        mode: DownloadMode,
    ) -> Result<(), SegmentCopyError> {
        let Some(last_range) = ranges.last() else {
            return Ok(());
        };

        let mut has_reused_streams = true;
        let following = self.streams.take_following();
        let mut download = match following.filter(|following| following.leads_to(ranges)) {
            Some(following) => following,
            None => {
                let streams = self.take_streams(receiver.stop).await?;
                has_reused_streams = !streams.is_empty();
                self.new_download(streams, ranges, mode)?
            }
        };

        let bytes_before = self.measurements.live_bytes();
        loop {
            let until = download
                .follows
                .then_some((last_range.segment, last_range.to));
            let result = receiver.run(&mut download, staging, until).await;
            let has_received_nothing = self.measurements.live_bytes() == bytes_before;
            match result {
                Ok(()) => return self.keep_download(download),
                // A reused stream that fails before its first byte was probably closed while it was
                // idle.
                Err(SegmentCopyError::Bulk(_)) if has_reused_streams && has_received_nothing => {
                    download = self.new_download(Vec::new(), ranges, mode)?;
                    has_reused_streams = false;
                }
                Err(error) => return Err(error),
            }
        }
    }
}
