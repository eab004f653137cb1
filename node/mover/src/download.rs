//! Requests segment bytes from the source's bulk channel, and hands them out in the log's order.
//!
//! Invariants: a download holds at most one chunk; what is requested ahead waits in the kernel's
//! buffers. A caller may stop waiting for a chunk at any time, and loses no byte.

use crate::limits::{COPY_PIPELINE_DEPTH, COPY_REQUEST_MAX_BYTES};
use futures::FutureExt;
use futures::future::LocalBoxFuture;
use narad_core::defaults::STREAMS_PER_MOVE;
use narad_core::manifest::SegmentId;
use narad_core::moves::attribution::SourceTimes;
use narad_core::moves::target::SegmentByteRange;
use narad_storage::StageBuf;
use narad_storage::limits::PAGE_BYTES;
use narad_wire::bulk::{BulkError, BulkStream, BulkTls, RangeRequest};
use std::cell::Cell;
use std::collections::VecDeque;
use std::rc::Rc;

/// A segment and a position in it.
pub(super) type LogPosition = (SegmentId, u64);

/// The source of a download.
pub(super) struct DownloadSource {
    pub(super) addr: String,
    pub(super) tls: Option<BulkTls>,
    /// What all requests have in common.
    pub(super) template: RangeRequest,
    /// Shows how much of the next chunk has arrived.
    pub(super) arriving_bytes: Rc<Cell<usize>>,
}

/// The sizes in which a download goes on.
#[derive(Clone, Copy)]
pub(super) struct DownloadSizes {
    pub(super) chunk_bytes: usize,
    /// The length of a request if the log is followed.
    pub(super) stripe_bytes: u64,
    /// One stream is enough for the bytes beyond the ranges.
    pub(super) follows_on_one_stream: bool,
}

/// Consecutive bytes of one segment.
pub(super) struct Chunk {
    pub(super) segment: SegmentId,
    pub(super) at: u64,
    pub(super) bytes: StageBuf,
    /// The source shows all records that end in these bytes.
    pub(super) is_below_hwm: bool,
    /// The source's times, which come with the last chunk of each piece.
    pub(super) source_times: Option<SourceTimes>,
}

/// The requests of a download, which meet at pages. They are made one by one, because the lengths
/// come from a peer and may be huge.
pub(super) struct Requests {
    ranges: VecDeque<SegmentByteRange>,
    /// Where the requests go on after the ranges, if the log is followed.
    beyond: Option<LogPosition>,
}

impl Requests {
    pub(super) fn new(ranges: &[SegmentByteRange], follows: bool) -> Self {
        let last = ranges.last().filter(|_| follows);
        Self {
            ranges: ranges.iter().filter(|r| r.from < r.to).copied().collect(),
            beyond: last.map(|last| (last.segment, last.to)),
        }
    }

    pub(super) fn next(&mut self, stripe_bytes: u64) -> Option<SegmentByteRange> {
        let end_after =
            |from: u64, bytes: u64| from.saturating_add(bytes) / PAGE_BYTES * PAGE_BYTES;
        let Some(range) = self.ranges.front_mut() else {
            let (segment, from) = self.beyond?;
            let to = end_after(from, stripe_bytes).max(from);
            self.beyond = Some((segment, to));
            return Some(SegmentByteRange { segment, from, to });
        };
        // Behind one long request, the other stream would spend half of the bandwidth on bytes
        // beyond the pass.
        let bytes = self.beyond.map_or(COPY_REQUEST_MAX_BYTES, |_| stripe_bytes);
        let to = range.to.min(end_after(range.from, bytes).max(range.from));
        let request = SegmentByteRange { to, ..*range };
        range.from = to;
        if range.from == range.to {
            self.ranges.pop_front();
        }
        Some(request)
    }

    fn is_empty(&self) -> bool {
        self.ranges.is_empty() && self.beyond.is_none()
    }
}

/// The streams of a download, which take its requests in turn.
struct Lanes {
    source: DownloadSource,
    requests: Requests,
    streams: Vec<BulkStream>,
    /// A second connection would take the ranges longer than their bytes do.
    is_short: bool,
    /// The stream of each request that is not fully read, oldest first.
    asked: VecDeque<usize>,
    next_stream: usize,
    /// Why no more requests are made. It is returned after the answers to the earlier ones, which a
    /// source that has died may still have sent.
    request_error: Option<BulkError>,
}

impl Lanes {
    fn next_lane(&mut self, sizes: DownloadSizes) -> usize {
        let is_beyond = self.requests.ranges.is_empty();
        let is_one_enough = match self.requests.beyond {
            Some(_) => sizes.follows_on_one_stream && (is_beyond || self.is_short),
            None => self.is_short && self.streams.len() < STREAMS_PER_MOVE,
        };
        if is_one_enough {
            return 0;
        }
        self.next_stream += 1;
        (self.next_stream - 1) % STREAMS_PER_MOVE
    }

    /// Sends requests until the pipeline is full or none is left.
    async fn fill_pipeline(&mut self, sizes: DownloadSizes) -> Result<(), BulkError> {
        while self.asked.len() < STREAMS_PER_MOVE * COPY_PIPELINE_DEPTH && !self.requests.is_empty()
        {
            let lane = self.next_lane(sizes);
            let source = &self.source;
            let Some(range) = self.requests.next(sizes.stripe_bytes) else {
                break;
            };

            // The second stream connects while the first one's request is on its way.
            if lane == self.streams.len() {
                let stream = BulkStream::connect_secure(&source.addr, source.tls.as_ref()).await?;
                self.streams.push(stream);
            }

            let request = RangeRequest {
                segment: range.segment,
                from: range.from,
                len: range.to - range.from,
                ..source.template
            };
            self.streams[lane].request(request).await?;
            self.asked.push_back(lane);
        }
        Ok(())
    }

    /// Reads the next chunk from the stream with the oldest request; `None` at the download's end.
    async fn next(&mut self, sizes: DownloadSizes) -> Result<Option<Chunk>, BulkError> {
        loop {
            if self.request_error.is_none() {
                self.request_error = self.fill_pipeline(sizes).await.err();
            }

            let Some(stream) = self.asked.front().map(|lane| &mut self.streams[*lane]) else {
                return self.request_error.clone().map_or(Ok(None), Err);
            };
            let Some(piece) = stream.next_piece().await? else {
                return Ok(None);
            };

            // A long piece is cut at a page boundary, because an unaligned write needs exclusive
            // access to the file.
            let max_len = sizes.chunk_bytes - (piece.from % PAGE_BYTES) as usize;
            let len =
                usize::try_from(piece.len).map_or(max_len, |piece_len| piece_len.min(max_len));
            let mut bytes = StageBuf::new(len);
            let source_times = stream
                .read_piece_counting(bytes.as_mut(), &self.source.arriving_bytes)
                .await?;
            let is_request_complete = piece.rest == 0 && piece.len == len as u64;
            if is_request_complete {
                self.asked.pop_front();
            }

            // An empty piece yields no chunk, so the loop reads on.
            if len > 0 {
                return Ok(Some(Chunk {
                    segment: piece.segment,
                    at: piece.from,
                    bytes,
                    is_below_hwm: piece.is_below_hwm,
                    source_times,
                }));
            }
        }
    }
}

type NextChunk = Result<Option<Chunk>, BulkError>;

/// One download of some ranges, and of all that the source appends after them if it follows.
pub(super) struct Download {
    /// The streams, unless `reading` has them.
    lanes: Option<Box<Lanes>>,
    reading: Option<LocalBoxFuture<'static, (Box<Lanes>, NextChunk)>>,
    /// The end of the last chunk.
    position: Option<LogPosition>,
    pub(super) follows: bool,
    pub(super) is_throttled: bool,
    /// The token of the copy session.
    pub(super) bulk_token: u64,
}

impl Download {
    /// Prepares a download over `streams`, and makes further ones as needed.
    pub(super) fn new(
        source: DownloadSource,
        mut streams: Vec<BulkStream>,
        ranges: &[SegmentByteRange],
        follows: bool,
    ) -> Self {
        let follows = follows && !ranges.is_empty();
        streams.truncate(STREAMS_PER_MOVE);
        Self {
            reading: None,
            position: ranges.first().map(|first| (first.segment, first.from)),
            follows,
            is_throttled: !source.template.drain,
            bulk_token: source.template.token,
            lanes: Some(Box::new(Lanes {
                source,
                requests: Requests::new(ranges, follows),
                streams,
                is_short: range_bytes(ranges) <= COPY_REQUEST_MAX_BYTES,
                asked: VecDeque::new(),
                next_stream: 0,
                request_error: None,
            })),
        }
    }

    /// The next bytes; `None` at the end. Cancel-safe.
    pub(super) async fn next(&mut self, sizes: DownloadSizes) -> NextChunk {
        let reading = self.reading.get_or_insert_with(|| {
            let mut lanes = self.lanes.take().expect("no read is under way");
            let read = async move {
                let chunk = lanes.next(sizes).await;
                (lanes, chunk)
            };
            read.boxed_local()
        });
        let (lanes, chunk) = reading.await;
        self.lanes = Some(lanes);
        self.reading = None;
        if let Ok(Some(chunk)) = &chunk {
            self.position = Some((chunk.segment, chunk.at + chunk.bytes.len() as u64));
        }
        chunk
    }

    pub(super) fn has_reached(&self, position: LogPosition) -> bool {
        self.position >= Some(position)
    }

    /// Whether none of the ranges lies behind this download.
    pub(super) fn leads_to(&self, ranges: &[SegmentByteRange]) -> bool {
        ranges
            .first()
            .is_none_or(|first| self.position <= Some((first.segment, first.from)))
    }

    /// The streams, if another download can use them because all their answers were read.
    pub(super) fn into_idle_streams(self) -> Vec<BulkStream> {
        let is_idle = |lanes: &Lanes| {
            lanes.requests.is_empty() && lanes.asked.is_empty() && lanes.request_error.is_none()
        };
        let idle = self.lanes.filter(|lanes| is_idle(lanes));
        idle.map_or_else(Vec::new, |lanes| lanes.streams)
    }
}

/// Sums the ranges with saturation, because they come from a peer and may overflow.
pub(super) fn range_bytes(ranges: &[SegmentByteRange]) -> u64 {
    let lengths = ranges
        .iter()
        .map(|range| range.to.saturating_sub(range.from));
    lengths.fold(0, u64::saturating_add)
}
