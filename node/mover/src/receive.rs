//! Writes the bytes of a download into the staging.
//!
//! Invariants: bytes are staged in order and verified on arrival; bytes staged before a failure are
//! kept; checkpoints make them durable without pausing the copy; memory is bounded by the writes in
//! flight; only a copy outside the freeze waits for the rate limit or for the shard.

use crate::download::{Chunk, Download, DownloadSizes, LogPosition};
use crate::events::SideEvents;
use crate::history::micros_since;
use crate::interrupt::{MoveCancelSignal, OperationCancelled};
use crate::limits::{COPY_CHECKPOINT_INTERVAL_MS, COPY_CHUNK_BYTES, FREEZE_RENEWAL_INTERVAL_MS};
use crate::measurements::MoveMeasurements;
use crate::priority::MoverThreadPriority;
use crate::source::{MoveSourceClient, SourceNotInCluster};
use crate::staged_copy::StagedCopy;
use crate::summaries::SummarySender;
use crate::throttle::InboundCopyThrottle;
use narad_base::metrics::{DirectionLabel, Metrics, MoveDirection};
use narad_base::summaries::RecordSummaries;
use narad_core::ids::HandoffId;
use narad_core::moves::attribution::{SourceTimes, TargetTimes, attribute};
use narad_core::moves::tail::BufferedLogTail;
use narad_core::moves::target::InboundMoveInput;
use narad_storage::{RecordVisitor, StageBuf, StageError};
use narad_wire::bulk::BulkError;
use narad_wire::runtime::cold;
use narad_wire::runtime::thread_busy_time;
use std::time::{Duration, Instant};

/// Why copying segments from a move's source stopped early.
#[derive(Debug, thiserror::Error)]
pub(super) enum SegmentCopyError {
    /// The bulk stream failed.
    #[error(transparent)]
    Bulk(#[from] BulkError),
    /// A staged file failed, or received bytes did not verify.
    #[error(transparent)]
    Stage(#[from] StageError),
    /// The source's address is not known.
    #[error(transparent)]
    Source(#[from] SourceNotInCluster),
    /// A completely copied segment does not match the source's manifest.
    #[error("a segment is not as its source describes it; the source reads it again")]
    Differs,
    /// The move's state machine cancelled the copy.
    #[error("the copy was stopped")]
    Interrupted,
}

/// How the bytes of one pass, of the drain, or of the time between them are staged.
pub(super) struct Receiver<'a> {
    pub(super) throttle: Option<&'a InboundCopyThrottle>,
    /// The throttle for a copy that is exempt from it, which still shares a saturated disk.
    pub(super) saturated_throttle: Option<&'a InboundCopyThrottle>,
    pub(super) priority: &'a MoverThreadPriority,
    /// The frozen source, whose freeze is renewed as bytes arrive.
    pub(super) renew: Option<(&'a MoveSourceClient, HandoffId)>,
    /// Ends the copy between two writes. The download can go on later.
    pub(super) stop: &'a MoveCancelSignal,
    pub(super) measurements: &'a MoveMeasurements,
    pub(super) events: &'a SideEvents,
    pub(super) summaries: Option<&'a SummarySender>,
    pub(super) metrics: &'a Metrics,
    pub(super) makes_checkpoints: bool,
    /// False while the source may have nothing to send, since waiting then says nothing.
    pub(super) is_timed: bool,
    /// The bytes that are known to be missing.
    pub(super) tail_bytes: u64,
    pub(super) stripe_bytes: u64,
    pub(super) follows_on_one_stream: bool,
}

/// The target's time since the end of the last piece.
struct Stopwatch {
    spent: TargetTimes,
    lap_began: Instant,
    busy_before: Duration,
}

impl Stopwatch {
    fn start() -> Self {
        Self {
            spent: TargetTimes::default(),
            lap_began: Instant::now(),
            busy_before: thread_busy_time(),
        }
    }

    fn lap_us(&mut self) -> u64 {
        micros_since(std::mem::replace(&mut self.lap_began, Instant::now()))
    }

    fn add_to(&mut self, measurements: &MoveMeasurements, source: SourceTimes) {
        let ended = std::mem::replace(self, Self::start());
        let busy = self.busy_before.saturating_sub(ended.busy_before);
        let spent = TargetTimes {
            busy_us: busy.as_micros() as u64,
            ..ended.spent
        };
        measurements.add_times(|sum| attribute(sum, spent, source));
    }
}

impl Receiver<'_> {
    /// Stages the download up to the position `until`, or to its end. After a failure, the bytes
    /// received so far remain staged.
    pub(super) async fn run(
        &self,
        download: &mut Download,
        staging: &mut StagedCopy,
        until: Option<LogPosition>,
    ) -> Result<(), SegmentCopyError> {
        let mut renewed_at = Instant::now();
        let mut checkpoint_at = Instant::now();
        let mut stopwatch = Stopwatch::start();

        while !until.is_some_and(|until| download.has_reached(until)) {
            self.priority.apply();
            if let Some(throttle) = self.throttle {
                // Each source node throttles its own output, so this inbound rate limit matters
                // only with several sources.
                self.stop
                    .run_until_cancelled(throttle.wait_until_repaid())
                    .await?;
                stopwatch.spent.throttle_us += stopwatch.lap_us();
            }

            let sizes = DownloadSizes {
                chunk_bytes: self
                    .disk_throttle()
                    .map_or(COPY_CHUNK_BYTES, InboundCopyThrottle::chunk_bytes),
                stripe_bytes: self.stripe_bytes,
                follows_on_one_stream: self.follows_on_one_stream,
            };
            let Some(chunk) = self
                .stop
                .run_until_cancelled(download.next(sizes))
                .await??
            else {
                break;
            };
            stopwatch.spent.socket_us += stopwatch.lap_us();

            let source_times = chunk.source_times;
            let summaries = self.write(staging, chunk, download.bulk_token).await?;
            // Beside clients, the throttle lets only a few bytes at a time go to the disk.
            match self
                .throttle
                .is_some_and(InboundCopyThrottle::yields_to_clients)
            {
                true => stopwatch.spent.throttle_us += stopwatch.lap_us(),
                false => stopwatch.spent.disk_us += stopwatch.lap_us(),
            }

            self.send_summaries(summaries, download.bulk_token).await;
            let shard_us = stopwatch.lap_us();
            if self.is_timed {
                self.measurements
                    .add_times(|times| times.processor_us += shard_us);
            }

            // The source reports its times with the last chunk of a piece, so the laps add up until
            // then.
            if self.is_timed
                && let Some(source_times) = source_times
            {
                stopwatch.add_to(self.measurements, source_times);
            }

            self.renew_if_due(&mut renewed_at);
            let is_checkpoint_due =
                checkpoint_at.elapsed() >= Duration::from_millis(COPY_CHECKPOINT_INTERVAL_MS);
            if is_checkpoint_due && self.makes_checkpoints && staging.try_checkpoint() {
                checkpoint_at = Instant::now();
            }
        }
        Ok(())
    }

    /// What limits the bytes in flight. Without a limit, a tail would add its chunks to the queue
    /// of a saturated disk, and produces that were admitted in time would end late.
    fn disk_throttle(&self) -> Option<&InboundCopyThrottle> {
        let saturated = self.saturated_throttle.filter(|it| it.is_disk_saturated());
        self.throttle.or(saturated)
    }

    /// Stages a chunk, and returns the summaries of the records that it completes.
    async fn write(
        &self,
        staging: &mut StagedCopy,
        chunk: Chunk,
        bulk_token: u64,
    ) -> Result<Option<RecordSummaries>, StageError> {
        let len = chunk.bytes.len();
        let gate = self
            .disk_throttle()
            .map(InboundCopyThrottle::disk_write_limiter);
        let mut summaries = self.summaries.and_then(|sender| sender.begin(bulk_token));

        let visitor = summaries.as_mut().map(|all| all as &mut dyn RecordVisitor);
        staging
            .write(chunk.segment, chunk.at, chunk.bytes, gate.cloned(), visitor)
            .await?;

        if chunk.is_below_hwm
            && let Some(hwm) = staging.end_of(chunk.segment)
        {
            self.events.push(InboundMoveInput::HwmNamed { hwm });
        }
        if let Some(throttle) = self.throttle {
            throttle.charge(len as u64, self.tail_bytes);
        }
        self.count(len);
        Ok(summaries)
    }

    /// A copy that is exempt from the throttle is frozen or far behind, so it waits for nothing.
    async fn send_summaries(&self, summaries: Option<RecordSummaries>, bulk_token: u64) {
        if let Some((sender, summaries)) = self.summaries.zip(summaries) {
            let may_wait = self.throttle.is_some();
            sender.send(summaries, bulk_token, may_wait).await;
        }
    }

    /// Stages the log's last bytes, which came with the capture, but for those that were followed
    /// meanwhile.
    pub(super) async fn write_tail_to_staging(
        &self,
        staging: &mut StagedCopy,
        tail: &BufferedLogTail,
        bulk_token: u64,
    ) -> Result<(), SegmentCopyError> {
        let last_staged = staging
            .progress()
            .pop()
            .filter(|last_staged| last_staged.id == tail.segment);
        let position = last_staged
            .map_or(0, |last_staged| last_staged.durable_len)
            .max(tail.from);
        let missing_bytes = tail
            .bytes
            .get((position - tail.from) as usize..)
            .unwrap_or_default();

        if !missing_bytes.is_empty() {
            let chunk = Chunk {
                segment: tail.segment,
                at: position,
                bytes: StageBuf::copy_of(missing_bytes),
                is_below_hwm: false,
                source_times: None,
            };
            let summaries = self.write(staging, chunk, bulk_token).await?;
            self.send_summaries(summaries, bulk_token).await;
        }
        Ok(())
    }

    fn count(&self, bytes: usize) {
        self.measurements.count_staged(bytes as u64);
        let direction = MoveDirection::In;
        self.metrics
            .copied_bytes
            .get_or_create(&DirectionLabel { direction })
            .inc_by(bytes as u64);
    }

    /// Renews the source's write freeze while the final copy makes progress, without waiting for
    /// the response.
    fn renew_if_due(&self, renewed: &mut Instant) {
        let Some((source, handoff_id)) = self.renew else {
            return;
        };
        let ttl_ms = source.ctx.config.moves.freeze_ttl_ms;
        if renewed.elapsed() < Duration::from_millis(FREEZE_RENEWAL_INTERVAL_MS.min(ttl_ms / 5)) {
            return;
        }
        *renewed = Instant::now();
        let source = source.clone();
        cold::spawn(async move {
            if let Err(error) = source.renew_freeze(handoff_id).await {
                tracing::debug!(key = %source.key, ?error, "freeze not renewed");
            }
        })
        .detach();
    }
}

#[cfg(test)]
#[path = "receive_tests.rs"]
mod tests;

impl From<OperationCancelled> for SegmentCopyError {
    fn from(_: OperationCancelled) -> Self {
        Self::Interrupted
    }
}
