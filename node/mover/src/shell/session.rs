//! The calls of one move to its source, from the opening of the session to the capture.
//!
//! Invariants: one lease update runs at a time, beside the bytes.

use super::{InboundMoveDriver, total_bytes};
use crate::history::{MoveFreezeTimings, micros_since};
use crate::limits::{LEASE_UPDATE_INTERVAL_MS, SOURCE_SIZE_INTERVAL_MS};
use crate::source::MoveSourceCallError;
use futures::FutureExt;
use futures::future::{Either, join, poll_fn, select};
use narad_base::messages::MoveStepRequest;
use narad_core::ids::{CopyId, HandoffId};
use narad_core::manifest::SegmentState;
use narad_core::moves::target::InboundMoveInput;
use narad_core::moves::{Steer, following};
use narad_storage::Staging;
use narad_wire::convert::CopyManifest;
use std::pin::pin;
use std::task::Poll;
use std::time::{Duration, Instant};

impl InboundMoveDriver {
    /// Makes a call that the source answers from memory, and so measures a round trip.
    async fn timed_call<T>(
        &self,
        call: impl Future<Output = Result<T, MoveSourceCallError>>,
    ) -> Result<T, MoveSourceCallError> {
        let began = Instant::now();
        let answer = call.await?;
        let us = micros_since(began).min(self.round_trip_us.get().unwrap_or(u64::MAX));
        self.round_trip_us.set(Some(us));
        self.events
            .borrow_mut()
            .push(InboundMoveInput::RoundTripMeasured { us });
        let mut times = self.times.get();
        times.link_us += us;
        self.times.set(times);
        Ok(answer)
    }

    pub(super) async fn open_source(&self) -> InboundMoveInput {
        self.connect_early();
        let opening = async {
            let call = self.timed_call(self.source.open_copy_session(self.epoch));
            let (opened, ()) = join(call, self.lease_update_ended()).await;
            let (mut copy, sends_pieces) = opened?;
            self.sends_pieces.set(sends_pieces);
            if self.recheck_suspect_segments().await? {
                (copy, _) = self.source.refresh_manifest(None).await?;
            }
            Ok::<_, MoveSourceCallError>(copy)
        };
        match self.interrupt.run_until_cancelled(opening).await {
            Ok(Ok(copy)) => {
                self.note_source(&copy);
                self.start_lease_update();
                if self.source_bytes.get() == 0 {
                    self.share_early_connection();
                }
                InboundMoveInput::SourceOpened {
                    manifest: copy.manifest,
                    write_bytes_per_s: copy.write_bytes_per_s,
                }
            }
            Ok(Err(error)) => {
                // The connection would take a thread of the source until the next attempt.
                self.connecting.set(None);
                error.into()
            }
            Err(_) => InboundMoveInput::Interrupted,
        }
    }

    fn note_source(&self, copy: &CopyManifest) {
        let segments = &copy.manifest.segments;
        self.token.set(copy.bulk_token);
        self.source_bytes.set(total_bytes(segments));
        self.source_end
            .set(segments.last().map(|last| (last.id, last.durable_len)));
        self.write_bytes_per_s.set(copy.write_bytes_per_s);
        self.damage.borrow_mut().set_source_manifest(&copy.manifest);
    }

    /// Has the shard copy the source's lease changes ahead of time, so that few remain at the ownership change.
    fn start_lease_update(&self) {
        let (ctx, key, epoch) = (self.mover.ctx.clone(), self.key, self.epoch);
        let bulk_token = self.token.get();
        self.lease_update_began.set(Instant::now());
        let request = move |answer| MoveStepRequest::FollowLeases {
            copy: CopyId { key, epoch },
            bulk_token,
            answer,
        };
        let earlier = self
            .lease_update
            .replace(Some(glommio::spawn_local(async move {
                // The request fails only when the node is stopping.
                let _ = ctx
                    .shard_for_partition(key)
                    .send_and_await_reply(request)
                    .await;
            })));
        assert!(earlier.is_none(), "the caller has waited for it");
    }

    /// Waits until no lease update runs. Cancel-safe.
    pub(super) async fn lease_update_ended(&self) {
        poll_fn(|context| match &mut *self.lease_update.borrow_mut() {
            Some(update) => update.poll_unpin(context),
            None => Poll::Ready(()),
        })
        .await;
        self.lease_update.take();
    }

    pub(super) async fn refresh(&self, steer: Option<Steer>) -> InboundMoveInput {
        let refreshing = self.interrupt.run_until_cancelled(async {
            // The first update may be long, and the tail grows meanwhile.
            self.lease_update_ended().await;
            if self.lease_update_began.get().elapsed()
                >= Duration::from_millis(LEASE_UPDATE_INTERVAL_MS)
            {
                self.start_lease_update();
            }
            self.timed_call(self.source.refresh_manifest(steer)).await
        });
        match self.while_following(refreshing).await {
            Ok(Ok((copy, steering))) => {
                self.note_source(&copy);
                let (manifest, write_bytes_per_s) = (copy.manifest, copy.write_bytes_per_s);
                if steering {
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
            Ok(Err(error)) => error.into(),
            Err(_) => InboundMoveInput::Interrupted,
        }
    }

    /// Runs a pass, and keeps the partition's size and write rate current, so that operators see what is left. The
    /// state machine gets none of these answers: the pass has yet to reach an earlier one.
    pub(super) async fn while_watching_size<T>(&self, pass: impl Future<Output = T>) -> T {
        let watching = async {
            loop {
                glommio::timer::sleep(Duration::from_millis(SOURCE_SIZE_INTERVAL_MS)).await;
                if let Ok((copy, _)) = self.source.refresh_manifest(None).await {
                    self.source_bytes.set(total_bytes(&copy.manifest.segments));
                    self.write_bytes_per_s.set(copy.write_bytes_per_s);
                }
            }
        };
        match select(pin!(pass), pin!(watching)).await {
            Either::Left((result, _)) | Either::Right((result, _)) => result,
        }
    }

    pub(super) async fn check_prefixes(&self, staged: &[SegmentState]) -> InboundMoveInput {
        let mut matching = Vec::new();
        for segment in staged {
            match self
                .interrupt
                .run_until_cancelled(self.source.segment_prefix_matches(segment))
                .await
            {
                Ok(Ok(true)) => matching.push(segment.id),
                Ok(Ok(false)) => {}
                Ok(Err(error)) => return error.into(),
                Err(_) => return InboundMoveInput::Interrupted,
            }
        }
        InboundMoveInput::PrefixesChecked { matching }
    }

    /// Whether the capture should bring the tail along, although a stream may be bringing it.
    fn wants_tail(&self, staged: &[SegmentState]) -> bool {
        let download = self.download.take();
        let is_followed = download.is_some();
        self.download.set(download);
        !is_followed
            || following::wants_tail_with_capture(
                self.source_bytes.get().saturating_sub(total_bytes(staged)),
                self.write_bytes_per_s.get(),
                self.round_trip_us.get().unwrap_or(0),
            )
    }

    pub(super) async fn freeze_source(&self, handoff_id: HandoffId) -> InboundMoveInput {
        self.freeze.set(MoveFreezeTimings {
            requested_at: Some(Instant::now()),
            ..MoveFreezeTimings::default()
        });
        let staged = self.staging.borrow().as_ref().map(Staging::progress);
        let staged = staged.unwrap_or_default();
        let call = (self.source).freeze_partition(
            handoff_id,
            staged.last().copied(),
            self.wants_tail(&staged),
        );
        match self
            .while_following(self.interrupt.run_until_cancelled(call))
            .await
        {
            Ok(Ok(capture)) => {
                self.tail.set(capture.tail);
                let mut freeze = self.freeze.get();
                freeze.split.settle_us = capture.settle_us;
                self.freeze.set(freeze);
                self.damage
                    .borrow_mut()
                    .set_source_manifest(&capture.manifest);
                InboundMoveInput::Frozen {
                    capture: capture.manifest,
                }
            }
            Ok(Err(error)) => error.into(),
            Err(_) => InboundMoveInput::Interrupted,
        }
    }
}
