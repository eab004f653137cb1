//! Stages the bytes that come beside a move's other operations.
//!
//! Invariants: the staging has one writer, so followed bytes wait in the kernel's buffers while it
//! is prepared or renamed. The state machine learns of them before the answer of the operation
//! beside which they came.

use super::InboundMoveDriver;
use super::connecting::DownloadMode;
use crate::download::{Download, LogPosition};
use crate::interrupt::MoveCancelSignal;
use crate::limits::{
    ARRIVED_BYTES_QUIET_MS, ARRIVED_BYTES_ROUNDS_MAX, REPORTED_BYTES_FETCH_MS,
    REPORTED_BYTES_WAIT_MS,
};
use crate::receive::SegmentCopyError;
use crate::staged_copy::StagedCopy;
use futures::future::join;
use narad_core::moves::target::{InboundMoveInput, SegmentByteRange};

impl InboundMoveDriver {
    /// Runs `work`, which must not touch the staging, while the source's log is followed.
    pub(super) async fn while_following<T>(&self, work: impl Future<Output = T>) -> T {
        let done = MoveCancelSignal::default();
        let work = async {
            let result = work.await;
            done.cancel();
            result
        };
        join(work, self.follow(&done, None)).await.0
    }

    /// Stages the followed bytes until `stop`, the position `until`, or the end of the stream.
    async fn follow(&self, stop: &MoveCancelSignal, until: Option<LogPosition>) {
        let Some(mut download) = self.streams.take_following() else {
            return;
        };
        let Some(mut staging) = self.staging.take() else {
            return;
        };

        let mut receiver = self.receiver(stop, &staging);
        let is_throttled = download.is_throttled && !self.boost.is_active();
        receiver.throttle = is_throttled.then_some(&self.mover.throttle);
        let result = receiver.run(&mut download, &mut staging, until).await;

        if self.may_go_on_after(result) {
            self.streams.keep_following(download);
        }
        self.report_followed(staging);
    }

    /// Notes a failure. The next pass or the drain connects again, or reports what is wrong with
    /// the staging.
    fn may_go_on_after(&self, result: Result<(), SegmentCopyError>) -> bool {
        let error = match result {
            Ok(()) | Err(SegmentCopyError::Interrupted) => return true,
            Err(error) => error,
        };

        tracing::debug!(key = %self.key, %error, "the log is not followed any further");
        self.damage.borrow_mut().record_copy_failure(&error);
        if let SegmentCopyError::Stage(error) = error {
            self.streams.defer_error(error);
        }
        false
    }

    fn report_followed(&self, staging: StagedCopy) {
        self.measurements.end_copy();
        let staged = self.put_back_staging(staging);
        self.events.push(InboundMoveInput::Followed { staged });
    }

    /// Fetches the missing bytes of the last report, unless a following download brings them. They
    /// are few, and the freeze would exempt them from the throttle too.
    pub(super) async fn fetch_unless_followed(&self, missing: &[SegmentByteRange]) {
        if missing.is_empty() || self.streams.is_following() {
            return;
        }
        let Some(mut staging) = self.staging.take() else {
            return;
        };
        self.damage.borrow().declare_damage_to_staging(&mut staging);

        let late = MoveCancelSignal::default();
        let receiver = self.receiver(&late, &staging);
        let fetch = self.download_ranges(&receiver, &mut staging, missing, DownloadMode::AT_ONCE);
        let result = late.cancel_after(REPORTED_BYTES_FETCH_MS, fetch).await;

        self.may_go_on_after(result);
        self.report_followed(staging);
    }

    /// Waits a moment for the following download to bring the missing bytes of the last report.
    pub(super) async fn follow_to_report(&self, missing: &[SegmentByteRange]) {
        let Some(last) = missing.last() else {
            return;
        };

        let late = MoveCancelSignal::default();
        let following = self.follow(&late, Some((last.segment, last.to)));
        late.cancel_after(REPORTED_BYTES_WAIT_MS, following).await;
    }

    /// Stages what waits in the kernel's buffers when a failure has ended the following. The source
    /// may never send it again.
    pub(super) async fn stage_arrived_bytes(&self) {
        let Some(mut download) = self.streams.take_just_ended() else {
            return;
        };
        let Some(mut staging) = self.staging.take() else {
            return;
        };

        for _ in 0..ARRIVED_BYTES_ROUNDS_MAX {
            if !self.stage_for_a_moment(&mut download, &mut staging).await {
                break;
            }
        }
        self.report_followed(staging);
    }

    /// Returns whether bytes came, and more may.
    async fn stage_for_a_moment(&self, download: &mut Download, staging: &mut StagedCopy) -> bool {
        let before_bytes = self.measurements.live_bytes();

        let late = MoveCancelSignal::default();
        let receiver = self.receiver(&late, staging);
        let receiving = receiver.run(download, staging, None);
        let result = late.cancel_after(ARRIVED_BYTES_QUIET_MS, receiving).await;

        self.may_go_on_after(result) && self.measurements.live_bytes() > before_bytes
    }
}
