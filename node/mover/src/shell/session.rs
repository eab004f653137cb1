//! The calls of one move to its source, from the opening of the session to the capture.
//!
//! Invariants: every manifest that arrives reaches the state machine, because its high-watermark
//! counts for a forced promotion.

use super::InboundMoveDriver;
use crate::copy_session::CopySession;
use crate::history::micros_since;
use crate::interrupt::MoveCancelSignal;
use crate::limits::SOURCE_REPORT_INTERVAL_MS;
use crate::reports::ReportNotSaved;
use crate::source::MoveSourceCallError;
use futures::future::join;
use glommio::timer::sleep;
use narad_core::ids::{CopyId, HandoffId};
use narad_core::manifest::SegmentState;
use narad_core::moves::Steer;
use narad_core::moves::target::{InboundMoveInput, SourcePartitionReport};
use narad_wire::convert::CopyManifest;
use std::time::{Duration, Instant};

impl InboundMoveDriver {
    /// Makes a call that the source answers from memory, and so measures a round trip.
    async fn timed_call<T>(
        &self,
        call: impl Future<Output = Result<T, MoveSourceCallError>>,
    ) -> Result<T, MoveSourceCallError> {
        let began = Instant::now();
        let answer = call.await?;

        let session = self.session.get();
        let us = micros_since(began).min(session.round_trip_us.unwrap_or(u64::MAX));
        self.session.set(CopySession {
            round_trip_us: Some(us),
            ..session
        });
        self.events.push(InboundMoveInput::RoundTripMeasured { us });
        self.measurements.add_times(|times| times.link_us += us);
        Ok(answer)
    }

    /// Opens a copy session at the source, while the bulk stream connects.
    pub(super) async fn open_source(&self) -> InboundMoveInput {
        self.connect_early();

        let opening = self.interrupt.run_until_cancelled(self.open_session());
        let copy = match opening.await {
            Ok(Ok(copy)) => copy,
            Ok(Err(error)) => {
                // The connection would take a thread of the source until the next attempt.
                self.streams.take_connecting();
                return error.into();
            }
            Err(_) => return InboundMoveInput::Interrupted,
        };

        let earlier_token = self.session.get().token;
        self.note_source(&copy);
        if self.session.get().token != earlier_token {
            self.events.push(InboundMoveInput::SessionChanged);
        }

        self.start_lease_update();
        if copy.manifest.total_bytes() == 0 {
            self.share_early_connection();
        }
        InboundMoveInput::SourceOpened {
            manifest: copy.manifest,
            write_bytes_per_s: copy.write_bytes_per_s,
        }
    }

    async fn open_session(&self) -> Result<CopyManifest, MoveSourceCallError> {
        let call = self.timed_call(self.source.open_copy_session(self.epoch));
        let (opened, ()) = join(call, self.lease_updates.ended()).await;
        let copy = opened?;

        // The source may die before the rechecks end.
        let hwm = copy.manifest.hwm;
        self.events.push(InboundMoveInput::HwmHeard { hwm });
        if !self.recheck_suspect_segments().await? {
            return Ok(copy);
        }
        Ok(self.source.refresh_manifest(None).await?.0)
    }

    fn note_source(&self, copy: &CopyManifest) {
        self.session.update(|session| session.described_by(copy));
        self.damage.borrow_mut().set_source_manifest(&copy.manifest);
    }

    fn start_lease_update(&self) {
        let copy = CopyId {
            key: self.key,
            epoch: self.epoch,
        };
        let ctx = self.mover.ctx.clone();
        self.lease_updates
            .start(ctx, copy, self.session.get().token);
    }

    /// Fetches the source's current manifest. With `steer`, it also asks the source to divert new
    /// records.
    pub(super) async fn refresh(&self, steer: Option<Steer>) -> InboundMoveInput {
        let refreshing = self.interrupt.run_until_cancelled(async {
            // The first update may be long, and the tail grows meanwhile.
            self.lease_updates.ended().await;
            if self.lease_updates.is_due() {
                self.start_lease_update();
            }
            self.timed_call(self.source.refresh_manifest(steer)).await
        });
        let (copy, is_steering) = match self.while_following(refreshing).await {
            Ok(Ok(answer)) => answer,
            Ok(Err(error)) => return error.into(),
            Err(_) => return InboundMoveInput::Interrupted,
        };

        self.note_source(&copy);
        let manifest = copy.manifest;
        let write_bytes_per_s = copy.write_bytes_per_s;
        if is_steering {
            InboundMoveInput::Steered {
                manifest,
                write_bytes_per_s,
            }
        } else {
            InboundMoveInput::Refreshed {
                manifest,
                write_bytes_per_s,
            }
        }
    }

    /// Saves the source's report beside a pass, and asks for new ones until the pass is `done`, so
    /// that operators see what is left. A save that has begun runs to its end.
    pub(super) async fn keep_report_current(
        &self,
        done: &MoveCancelSignal,
    ) -> Result<(), ReportNotSaved> {
        let due = sleep(self.reports.until_save_due());
        if done.run_until_cancelled(due).await.is_err() {
            return Ok(());
        }

        loop {
            self.reports.save().await?;

            let asking = async {
                sleep(Duration::from_millis(SOURCE_REPORT_INTERVAL_MS)).await;
                self.source.refresh_manifest(None).await
            };
            match done.run_until_cancelled(asking).await {
                Ok(Ok((copy, _))) => self.on_report_during_pass(copy),
                // The pass notices by itself if the source is gone.
                Ok(Err(_)) => {}
                Err(_) => return Ok(()),
            }
        }
    }

    /// The damage tracker keeps the earlier manifest, since the pass ends at that one's lengths.
    fn on_report_during_pass(&self, copy: CopyManifest) {
        self.session.update(|session| session.described_by(&copy));

        let manifest = copy.manifest;
        let report = SourcePartitionReport::new(self.move_id, &manifest);
        self.reports.on_source_report(&report);
        self.events.push(InboundMoveInput::Reported { manifest });
    }

    pub(super) async fn check_prefixes(&self, staged: &[SegmentState]) -> InboundMoveInput {
        let mut matching = Vec::new();
        for segment in staged {
            let call = self.source.segment_prefix_matches(segment);
            match self.interrupt.run_until_cancelled(call).await {
                Ok(Ok(true)) => matching.push(segment.id),
                Ok(Ok(false)) => {}
                Ok(Err(error)) => return error.into(),
                Err(_) => return InboundMoveInput::Interrupted,
            }
        }
        InboundMoveInput::PrefixesChecked { matching }
    }

    /// Freezes the partition at its source, and keeps the log's tail if that comes with the
    /// capture.
    pub(super) async fn freeze_source(&self, handoff_id: HandoffId) -> InboundMoveInput {
        self.measurements.forget_freeze();
        self.measurements
            .note_freeze(|freeze| freeze.requested_at = Some(Instant::now()));

        let staged = self.staging.borrow().as_ref().map(|copy| copy.progress());
        let staged = staged.unwrap_or_default();
        let lag = self.session.get().lag_of(&staged);
        let wants_tail = !self.streams.is_following() || lag.wants_tail_with_capture();

        let last_staged = staged.last().copied();
        let call = self
            .source
            .freeze_partition(handoff_id, last_staged, wants_tail);
        let call = self.interrupt.run_until_cancelled(call);
        let capture = match self.while_following(call).await {
            Ok(Ok(capture)) => capture,
            Ok(Err(error)) => return error.into(),
            Err(_) => return InboundMoveInput::Interrupted,
        };

        self.streams.keep_tail(capture.tail);
        self.measurements
            .note_freeze(|freeze| freeze.split.settle_us = capture.settle_us);
        self.damage
            .borrow_mut()
            .set_source_manifest(&capture.manifest);
        InboundMoveInput::Frozen {
            capture: capture.manifest,
        }
    }
}
