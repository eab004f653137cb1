//! Receives segment bytes from the source's bulk channel into the staging.
//!
//! Invariants: bytes are staged in order and verified on arrival; bytes staged before a failure are
//! kept; checkpoints make them durable without pausing the copy; memory is bounded by the writes in
//! flight; only a copy outside the freeze waits for the rate limit.

use super::interrupt::{MoveCancelSignal, OperationCancelled};
use super::limits::{
    COPY_CHECKPOINT_INTERVAL_MS, COPY_CHUNK_BYTES, COPY_PIPELINE_DEPTH, COPY_REQUEST_MAX_BYTES,
    FREEZE_RENEWAL_INTERVAL_MS, STREAMS_PER_MOVE,
};
use super::priority::MoverThreadPriority;
use super::source::{MoveSourceClient, SourceNotInCluster};
use super::throttle::InboundCopyThrottle;
use crate::metrics::{DirectionLabel, Metrics, MoveDirection};
use narad_core::ids::{HandoffId, MoveId, PartitionKey};
use narad_core::moves::tail::BufferedLogTail;
use narad_core::moves::target::SegmentByteRange;
use narad_storage::limits::PAGE_BYTES;
use narad_storage::{StageBuf, StageError, Staging};
use narad_wire::bulk::{BulkError, BulkStream, RangeRequest};
use std::cell::Cell;
use std::collections::VecDeque;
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
    #[error("the source sent {got} bytes where {want} were asked for")]
    Short { got: usize, want: usize },
    /// A completely copied segment does not match the source's manifest.
    #[error("a segment is not as its source describes it; the source reads it again")]
    Differs,
    /// The move's state machine cancelled the copy.
    #[error("the copy was stopped")]
    Interrupted,
}

/// The parameters of one download of segment ranges from a move's source, before or during the freeze.
pub(super) struct SegmentDownload<'a> {
    /// The address at which the move's source serves segment bytes.
    pub(super) addr: &'a str,
    pub(super) tls: Option<&'a narad_wire::bulk::BulkTls>,
    pub(super) key: PartitionKey,
    pub(super) move_id: MoveId,
    pub(super) token: u64,
    pub(super) throttle: Option<&'a InboundCopyThrottle>,
    pub(super) priority: &'a MoverThreadPriority,
    /// The frozen source, whose freeze is renewed as bytes arrive.
    pub(super) renew: Option<(&'a MoveSourceClient, HandoffId)>,
    pub(super) interrupt: &'a MoveCancelSignal,
    pub(super) live_bytes: &'a Cell<u64>,
    pub(super) metrics: &'a Metrics,
    /// Whether the source's report of its log is saved on disk. Copied bytes are not checkpointed until it is.
    pub(super) report_is_saved: &'a dyn Fn() -> bool,
}

/// Splits the ranges into requests of at most [`COPY_REQUEST_MAX_BYTES`], which meet at pages. The iterator is lazy
/// because the lengths come from a peer and may be huge.
fn pieces(
    ranges: &[SegmentByteRange],
    template: RangeRequest,
) -> impl Iterator<Item = RangeRequest> + '_ {
    ranges.iter().flat_map(move |range| {
        let page = range.from - range.from % PAGE_BYTES;
        let whole = if range.from < range.to {
            range.to - page
        } else {
            0
        };
        (0..whole.div_ceil(COPY_REQUEST_MAX_BYTES)).map(move |nth| {
            let begin = page + nth * COPY_REQUEST_MAX_BYTES;
            let from = begin.max(range.from);
            RangeRequest {
                segment: range.segment,
                from,
                len: range.to.min(begin.saturating_add(COPY_REQUEST_MAX_BYTES)) - from,
                ..template
            }
        })
    })
}

impl SegmentDownload<'_> {
    /// Copies the ranges. After a failure, the bytes received so far remain staged. `streams` are
    /// kept for the next copy; if the source has closed a kept stream, the copy reconnects once.
    pub(super) async fn run(
        &self,
        streams: &mut Vec<BulkStream>,
        staging: &mut Staging,
        ranges: &[SegmentByteRange],
    ) -> Result<u64, SegmentCopyError> {
        let kept = !streams.is_empty();
        let before = self.live_bytes.get();
        let mut result = self.copy(streams, staging, ranges).await;
        let untouched = self.live_bytes.get() == before;
        if kept && untouched && matches!(result, Err(SegmentCopyError::Bulk(_))) {
            streams.clear();
            result = self.copy(streams, staging, ranges).await;
        }
        if result.is_err() {
            // Close the connections, so that the next copy does not read this one's leftover responses.
            streams.clear();
        }
        result
    }

    async fn copy(
        &self,
        streams: &mut Vec<BulkStream>,
        staging: &mut Staging,
        ranges: &[SegmentByteRange],
    ) -> Result<u64, SegmentCopyError> {
        let Some(first) = ranges.first() else {
            return Ok(0);
        };
        let template = RangeRequest {
            key: self.key,
            move_id: self.move_id,
            token: self.token,
            segment: first.segment,
            from: 0,
            len: 0,
            drain: self.throttle.is_none(),
        };
        let lanes = pieces(ranges, template).take(STREAMS_PER_MOVE).count();
        self.connect(streams, lanes).await?;
        let mut waiting = pieces(ranges, template).peekable();
        let mut asked: VecDeque<RangeRequest> = VecDeque::new();
        let lanes = streams.len().max(1);
        let (mut next_ask, mut next_read) = (0, 0);
        let mut copied = 0;
        let (mut renewed, mut saved) = (Instant::now(), Instant::now());
        while !(waiting.peek().is_none() && asked.is_empty()) {
            while asked.len() < lanes * COPY_PIPELINE_DEPTH
                && let Some(piece) = waiting.peek().copied()
            {
                waiting.next();
                streams[next_ask % lanes].request(piece).await?;
                asked.push_back(piece);
                next_ask += 1;
            }
            let Some(piece) = asked.pop_front() else {
                break;
            };
            self.read_piece(&mut streams[next_read % lanes], staging, piece)
                .await?;
            next_read += 1;
            copied += piece.len;
            self.renew_if_due(&mut renewed);
            let due = saved.elapsed() >= Duration::from_millis(COPY_CHECKPOINT_INTERVAL_MS);
            if due && self.renew.is_none() && (self.report_is_saved)() {
                staging.checkpoint();
                saved = Instant::now();
            }
        }
        Ok(copied)
    }

    async fn connect(
        &self,
        streams: &mut Vec<BulkStream>,
        lanes: usize,
    ) -> Result<(), SegmentCopyError> {
        while streams.len() < lanes {
            let stream = self
                .interrupt
                .run_until_cancelled(BulkStream::connect_secure(self.addr, self.tls))
                .await??;
            streams.push(stream);
        }
        Ok(())
    }

    async fn read_piece(
        &self,
        stream: &mut BulkStream,
        staging: &mut Staging,
        piece: RangeRequest,
    ) -> Result<(), SegmentCopyError> {
        let mut at = piece.from;
        let end = piece.from + piece.len;
        while at < end {
            self.priority.apply();
            let chunk_bytes = self
                .throttle
                .map_or(COPY_CHUNK_BYTES, InboundCopyThrottle::chunk_bytes);
            // An unaligned write needs exclusive access to the file, so only a pass's first write is unaligned.
            let room = chunk_bytes - (at % PAGE_BYTES) as usize;
            let want = usize::try_from(end - at).map_or(room, |left| left.min(room));
            let mut buffer = staging.buffer(want);
            let got = self
                .interrupt
                .run_until_cancelled(stream.read_into(buffer.as_mut()))
                .await??;
            if got != want {
                return Err(SegmentCopyError::Short { got, want });
            }
            staging.set_gate(
                self.throttle
                    .map(|throttle| throttle.disk_write_limiter().clone()),
            );
            staging.write(piece.segment, at, buffer).await?;
            at += got as u64;
            if let Some(throttle) = self.throttle {
                // Each source node throttles its own output, so this inbound rate limit matters only with several
                // sources.
                self.interrupt
                    .run_until_cancelled(throttle.wait_and_charge_bytes(got as u64, piece.len))
                    .await?;
            }
            self.count(got);
        }
        Ok(())
    }

    /// Writes the log's last bytes, which came with the freeze response, to the staging directory. Returns the bytes
    /// copied under the freeze.
    pub(super) async fn write_tail_to_staging(
        &self,
        staging: &mut Staging,
        tail: &BufferedLogTail,
    ) -> Result<u64, SegmentCopyError> {
        staging.set_gate(None);
        staging
            .write(tail.segment, tail.from, StageBuf::copy_of(&tail.bytes))
            .await?;
        self.count(tail.bytes.len());
        Ok(self.live_bytes.get())
    }

    fn count(&self, bytes: usize) {
        self.live_bytes.update(|sum| sum + bytes as u64);
        let direction = MoveDirection::In;
        self.metrics
            .copied_bytes
            .get_or_create(&DirectionLabel { direction })
            .inc_by(bytes as u64);
    }

    /// Renews the source's write freeze while the final copy makes progress, without waiting for the response.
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
        glommio::spawn_local(async move {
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
