//! Runs the passes and the drain of one move, and follows the source's log between them.
//!
//! Invariants: the staging has one writer, so followed bytes wait in the kernel's buffers while it is prepared or
//! renamed. The state machine learns of followed bytes before the answer of the operation beside which they came.

use super::{InboundMoveDriver, failed, total_bytes};
use crate::download::{Download, DownloadSource, LogPosition, range_bytes};
use crate::history::micros_since;
use crate::interrupt::MoveCancelSignal;
use crate::limits::{SMALL_COPY_PASS_MAX_BYTES, SOURCE_REPORT_SAVE_INTERVAL_MS};
use crate::receive::{Receiver, SegmentCopyError};
use futures::future::{Either, join, select};
use narad_core::defaults::SMALL_PARTITION_BYTES;
use narad_core::ids::HandoffId;
use narad_core::moves::following;
use narad_core::moves::target::{InboundMoveInput, SegmentByteRange, SourcePartitionReport};
use narad_storage::{StageError, Staging};
use narad_wire::bulk::{BulkStream, RangeRequest};
use std::pin::pin;
use std::time::{Duration, Instant};

/// Why a copy pass failed, as far as the move's state machine needs to know.
enum CopyFailure {
    /// This node's disk is full, so another node may be a better target.
    NoRoom(String),
    /// Any other failure; a retry may succeed.
    Other(String),
}

impl From<SegmentCopyError> for CopyFailure {
    fn from(error: SegmentCopyError) -> Self {
        let why = error.to_string();
        match error {
            SegmentCopyError::Stage(StageError::Full { .. }) => Self::NoRoom(why),
            _ => Self::Other(why),
        }
    }
}

impl InboundMoveDriver {
    /// Time until the source's report is saved again, so that short copy passes do not each pay for a disk sync.
    fn until_save_due(&self) -> Duration {
        let at = self
            .saved_at
            .get()
            .filter(|_| self.saved.borrow().report.is_some());
        let since = at.map(|at| at.elapsed());
        since.map_or(Duration::ZERO, |since| {
            Duration::from_millis(SOURCE_REPORT_SAVE_INTERVAL_MS).saturating_sub(since)
        })
    }

    pub(super) async fn copy_segment_ranges(
        &self,
        ranges: &[SegmentByteRange],
        throttled: bool,
        renew: Option<HandoffId>,
        report: SourcePartitionReport,
    ) -> InboundMoveInput {
        let began = Instant::now();
        self.live_bytes.set(0);
        self.latest_report.replace(Some(report));
        self.copying.set(Some(began));
        let mut staging = match self.take_or_reopen_staging().await {
            Ok(staging) => staging,
            Err(error) => {
                self.copying.set(None);
                return failed(error);
            }
        };
        let copied = if renew.is_some() {
            // Under the freeze, the source's report is saved only with the finished copy, or before a forced
            // promotion. After an earlier crash, the move resumes as if that report had never arrived.
            self.receive_into_staging(&mut staging, ranges, throttled, renew)
                .await
                .map_err(CopyFailure::from)
        } else {
            let pass = self.copy_unfrozen(&mut staging, ranges, throttled);
            self.while_watching_size(pass).await
        };
        let bytes = self.live_bytes.replace(0);
        self.copying.set(None);
        self.copied
            .set(self.copied.get().plus(bytes, micros_since(began)));
        if renew.is_some() {
            let mut freeze = self.freeze.get();
            freeze.split.drain_us = micros_since(began);
            freeze.bytes = bytes;
            self.freeze.set(freeze);
        }
        match copied {
            Ok(bytes) => {
                let staged = staging.progress();
                self.put_back_staging(staging);
                InboundMoveInput::Copied {
                    staged,
                    bytes,
                    elapsed_us: micros_since(began),
                }
            }
            Err(failure) => self.copy_failed(staging, failure).await,
        }
    }

    /// Reopens the staging after a failed copy, so that only bytes that a restart would find count
    /// as staged.
    async fn copy_failed(&self, mut staging: Staging, failure: CopyFailure) -> InboundMoveInput {
        // No write may be in flight when the files are reopened.
        match self.save_latest_report().await {
            Ok(()) => {
                if let Err(error) = staging.sync().await {
                    tracing::warn!(key = %self.key, %error, "staged bytes not synced");
                }
            }
            Err(error) => {
                tracing::warn!(key = %self.key, %error, "the source's report is not saved");
                staging.wait_idle().await;
            }
        }
        // A partition copy that is already installed is reopened only after it is rolled back to staging.
        let opened = if staging.is_installed() {
            Ok(staging)
        } else {
            drop(staging);
            self.open_or_adopt_staging().await
        };
        match opened {
            Ok(staging) => {
                let staged = staging.progress();
                self.put_back_staging(staging);
                match failure {
                    CopyFailure::NoRoom(why) => InboundMoveInput::NoRoom { staged, why },
                    CopyFailure::Other(why) => InboundMoveInput::CopyFailed { staged, why },
                }
            }
            Err(error) => failed(error),
        }
    }

    /// Runs one copy pass while the source still appends. It waits for no sync: the source's report is saved
    /// concurrently once due, and checkpoints then run in the background. `PrepareInstall` syncs the rest.
    async fn copy_unfrozen(
        &self,
        staging: &mut Staging,
        ranges: &[SegmentByteRange],
        throttled: bool,
    ) -> Result<u64, CopyFailure> {
        let own = range_bytes(ranges);
        // In its check for free disk space, a nearly finished move ignores what other moves still need.
        let others = if own > SMALL_COPY_PASS_MAX_BYTES {
            self.older_moves_bytes_left()
        } else {
            0
        };
        let needed = own.saturating_add(others);
        if let Err(error) = staging.check_room(needed).await {
            return Err(SegmentCopyError::from(error).into());
        }
        let mut copying = pin!(self.receive_into_staging(staging, ranges, throttled, None));
        let due = pin!(glommio::timer::sleep(self.until_save_due()));
        let (copied, saved) = match select(&mut copying, due).await {
            Either::Left((copied, _)) => (copied, Ok(())),
            Either::Right(((), _)) => join(copying, self.save_latest_report()).await,
        };
        saved.map_err(|error| {
            CopyFailure::Other(format!("cannot save the source's report: {error}"))
        })?;
        copied.map_err(CopyFailure::from)
    }

    /// Bytes that older inbound moves still have to copy. When several moves do not fit together,
    /// the oldest proceeds.
    fn older_moves_bytes_left(&self) -> u64 {
        let moves = self.mover.inbound.lock();
        let views = moves.running.values().filter_map(|one| one.view.as_ref());
        let older = views.filter(|view| view.move_id < self.move_id.0);
        older.fold(0, |sum, view| sum.saturating_add(view.bytes_left))
    }

    /// Whether the source's latest report is on disk, which must precede syncing the copied bytes that it describes.
    fn report_is_saved(&self) -> bool {
        self.saved.borrow().report == *self.latest_report.borrow()
    }

    /// Connects to the source's bulk port in the background, so that the first pass need not wait for that.
    pub(super) fn connect_early(&self) {
        let Ok(addr) = self.source.bulk_addr() else {
            return;
        };
        if self.streams.borrow().is_empty() {
            let (idle, ctx) = (self.mover.idle_streams.take(&addr), self.source.ctx.clone());
            self.connecting.set(Some(glommio::spawn_local(async move {
                match idle {
                    Some(stream) => Some(stream),
                    // The pass connects again, and reports the failure.
                    None => {
                        (BulkStream::connect_secure(&addr, ctx.security.bulk.as_ref()).await).ok()
                    }
                }
            })));
        }
    }

    /// Leaves the early connection to other moves, since this partition is empty.
    pub(super) fn share_early_connection(&self) {
        if let (Some(connecting), Ok(addr)) = (self.connecting.take(), self.source.bulk_addr()) {
            let mover = self.mover.clone();
            narad_base::task::spawn("sharing a bulk stream", async move {
                mover
                    .idle_streams
                    .put(addr, &mut Vec::from_iter(connecting.await));
            });
        }
    }

    fn is_small(&self) -> bool {
        self.source_bytes.get() < SMALL_PARTITION_BYTES
    }

    /// The streams that are connected already.
    async fn take_streams(&self) -> Result<Vec<BulkStream>, SegmentCopyError> {
        let mut streams = self.streams.take();
        if let Some(connecting) = self.connecting.take() {
            streams.extend(self.interrupt.run_until_cancelled(connecting).await?);
        }
        if self.is_small() && streams.is_empty() {
            streams.extend(self.mover.idle_streams.take(&self.source.bulk_addr()?));
        }
        Ok(streams)
    }

    fn new_download(
        &self,
        streams: Vec<BulkStream>,
        ranges: &[SegmentByteRange],
        (throttled, follows): (bool, bool),
    ) -> Result<Download, SegmentCopyError> {
        let source = DownloadSource {
            addr: self.source.bulk_addr()?,
            tls: self.source.ctx.security.bulk.clone(),
            template: RangeRequest {
                key: self.key,
                move_id: self.move_id,
                token: self.token.get(),
                segment: ranges[0].segment,
                from: 0,
                len: 0,
                drain: !throttled,
            },
            sends_pieces: self.sends_pieces.get(),
        };
        Ok(Download::new(source, streams, ranges, follows))
    }

    /// Keeps a download that follows, or else its streams.
    fn keep_download(&self, download: Download) -> Result<(), SegmentCopyError> {
        if download.follows {
            self.download.set(Some(download));
        } else if self.is_small() {
            let addr = self.source.bulk_addr()?;
            self.mover
                .idle_streams
                .put(addr, &mut download.into_idle_streams());
        } else {
            self.streams.replace(download.into_idle_streams());
        }
        Ok(())
    }

    /// A receiver that applies no limit, makes no checkpoint and measures no time.
    fn receiver<'a>(&'a self, stop: &'a MoveCancelSignal, tail_bytes: u64) -> Receiver<'a> {
        let write_bytes_per_s = self.write_bytes_per_s.get();
        let round_trip_us = self.round_trip_us.get().unwrap_or(0);
        Receiver {
            throttle: None,
            priority: &self.mover.priority,
            renew: None,
            stop,
            live_bytes: &self.live_bytes,
            metrics: &self.mover.ctx.metrics,
            may_checkpoint: &|| false,
            times: None,
            tail_bytes,
            stripe_bytes: following::stripe_bytes(tail_bytes, write_bytes_per_s, round_trip_us),
            follows_on_one_stream: following::is_one_stream_enough(
                write_bytes_per_s,
                round_trip_us,
            ),
        }
    }

    /// Stages the ranges. If the source has closed a kept stream, the copy reconnects once.
    async fn download_ranges(
        &self,
        receiver: &Receiver<'_>,
        staging: &mut Staging,
        ranges: &[SegmentByteRange],
    ) -> Result<(), SegmentCopyError> {
        let Some(last) = ranges.last() else {
            return Ok(());
        };
        let (throttled, is_drain) = (receiver.throttle.is_some(), receiver.renew.is_some());
        // Ranges that only fill a hole are not the log's end.
        let is_end = (staging.progress().last()).is_none_or(|staged| staged.id <= last.segment);
        let mode = (throttled, self.is_following.get() && !is_drain && is_end);
        // The freeze lifts the throttle at the source, also for earlier requests.
        let running = (self.download.take()).filter(|running| {
            running.leads_to(ranges) && (is_drain || running.is_throttled == throttled)
        });
        let (mut download, mut is_kept) = match running {
            Some(running) => (running, true),
            None => {
                let streams = self.take_streams().await?;
                let is_kept = !streams.is_empty();
                (self.new_download(streams, ranges, mode)?, is_kept)
            }
        };
        let before = self.live_bytes.get();
        loop {
            let until = download.follows.then_some((last.segment, last.to));
            match receiver.run(&mut download, staging, until).await {
                Ok(()) => return self.keep_download(download),
                Err(SegmentCopyError::Bulk(_)) if is_kept && self.live_bytes.get() == before => {
                    (download, is_kept) = (self.new_download(Vec::new(), ranges, mode)?, false);
                }
                Err(error) => return Err(error),
            }
        }
    }

    async fn receive_into_staging(
        &self,
        staging: &mut Staging,
        ranges: &[SegmentByteRange],
        throttled: bool,
        renew: Option<HandoffId>,
    ) -> Result<u64, SegmentCopyError> {
        if let Some(error) = self.following_error.take() {
            return Err(error.into());
        }
        let lag_bytes = self
            .source_bytes
            .get()
            .saturating_sub(total_bytes(&staging.progress()));
        let receiver = Receiver {
            throttle: throttled.then_some(&self.mover.throttle),
            renew: renew.map(|handoff_id| (&self.source, handoff_id)),
            may_checkpoint: &|| renew.is_none() && self.report_is_saved(),
            times: Some(&self.times),
            ..self.receiver(&self.interrupt, lag_bytes)
        };
        self.damage.borrow().declare_damage_to_staging(staging);
        let tail = self.tail.take().filter(|tail| {
            let (held, last) = (tail.segment_byte_range(), ranges.last());
            let covers = |last: &SegmentByteRange| {
                (held.segment, held.to) == (last.segment, last.to) && held.from <= last.from
            };
            renew.is_some() && last.is_some_and(covers)
        });
        let by_stream = &ranges[..ranges.len() - usize::from(tail.is_some())];
        let mut result = self.download_ranges(&receiver, staging, by_stream).await;
        if let (Ok(()), Some(tail)) = (&result, tail) {
            result = receiver.write_tail_to_staging(staging, &tail).await;
        }
        let mut damage = self.damage.borrow_mut();
        if let Err(error) = &result {
            damage.record_copy_failure(error);
        }
        if damage.mark_mismatched_segments(&staging.progress()) {
            return result.and(Err(SegmentCopyError::Differs));
        }
        result.map(|()| self.live_bytes.get())
    }

    /// Stages the followed bytes until `stop`, the position `until`, or the end of the stream.
    async fn follow(&self, stop: &MoveCancelSignal, until: Option<LogPosition>) {
        if !self.is_following.get() {
            return;
        }
        let Some(mut download) = self.download.take() else {
            return;
        };
        let Some(mut staging) = self.staging.take() else {
            return;
        };
        let lag_bytes = self
            .source_bytes
            .get()
            .saturating_sub(total_bytes(&staging.progress()));
        let is_throttled = download.is_throttled && !self.boost.is_active();
        let receiver = Receiver {
            throttle: is_throttled.then_some(&self.mover.throttle),
            ..self.receiver(stop, lag_bytes)
        };
        match receiver.run(&mut download, &mut staging, until).await {
            Ok(()) | Err(SegmentCopyError::Interrupted) => self.download.set(Some(download)),
            // The next pass or the drain connects again, or reports what is wrong with the staging.
            Err(error) => {
                tracing::debug!(key = %self.key, %error, "the log is not followed any further");
                self.damage.borrow_mut().record_copy_failure(&error);
                if let SegmentCopyError::Stage(error) = error {
                    self.following_error.set(Some(error));
                }
            }
        }
        self.live_bytes.set(0);
        let staged = staging.progress();
        self.events
            .borrow_mut()
            .push(InboundMoveInput::Followed { staged });
        self.put_back_staging(staging);
    }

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

    /// Follows until the copy reaches the source's last report, at most `patience_ms`. Only such a copy can be promoted.
    pub(super) async fn follow_to_report(&self, patience_ms: u64) {
        let Some(until) = self.source_end.get() else {
            return;
        };
        let late = MoveCancelSignal::default();
        let timer = async {
            glommio::timer::sleep(Duration::from_millis(patience_ms)).await;
            late.cancel();
            std::future::pending::<()>().await;
        };
        select(pin!(self.follow(&late, Some(until))), pin!(timer)).await;
    }
}
