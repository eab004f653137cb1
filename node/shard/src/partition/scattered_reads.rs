//! Reads records for consumers and for the dead-letter topic, in whichever order they leave.
//!
//! Retries, delayed jobs and the jobs of ordered and fair topics are scattered over the log. A read
//! fetches and verifies whole frames, which is far more than one small job. So several spans are
//! read at once, and their other jobs are [kept](super::kept_records). Memory may not suffice for a
//! whole backlog, so only those are kept that the lease table needs soon.
//!
//! Invariants: a plain backlog and a lone retry cause no read of a span. The failure of such a read
//! is ignored, since the ordinary read of the reserved record meets it again, and reports it. Only
//! reserved records are kept beyond the room, and only until their consume ends.

use super::Partition;
use super::kept_records::COPY_OVERHEAD_BYTES;
use crate::limits::{
    IN_LOG_ORDER_MIN_RECORDS, KEPT_RECORDS_MAX_BYTES, SHORT_SPAN_BYTES, SPAN_LOOKAHEAD_RECORDS,
    SPAN_READS_MAX, SPAN_READS_MAX_BYTES,
};
use futures::stream::{FuturesUnordered, StreamExt};
use narad_base::failpoint;
use narad_core::ids::{MonoMs, Offset};
use narad_core::leases::{Horizon, LeaseTable, OffsetRange};
use narad_storage::limits::PIECE_BYTES;
use narad_storage::{ReadBatch, Span, StorageError};
use std::pin::pin;

/// A span to read, and the records to keep of it, in offset order.
struct SpanRead {
    span: Span,
    needed: Vec<Offset>,
    /// The ordinary reads that those records would take.
    saved_reads: usize,
    /// The whole backlog fits in the room.
    is_memory_ample: bool,
}

/// Divides the room for kept records among the spans that are read together.
struct Planner {
    horizon: Horizon,
    free_bytes: u64,
    is_memory_ample: bool,
    now: MonoMs,
}

fn mean_record_bytes(span: Span) -> u64 {
    span.bytes() / span.offsets().records().max(1)
}

impl Planner {
    /// The records of the `first` span stand for all, when the room is counted in jobs.
    fn new(partition: &Partition, first: Span, now: MonoMs) -> Self {
        let table = partition.leases.borrow();
        partition.charge_memory(&table);
        let free_bytes = partition.free_kept_bytes();
        let room_bytes = partition.delivery.kept.memory_bytes() + free_bytes;
        let job_bytes = mean_record_bytes(first) + COPY_OVERHEAD_BYTES;

        // Each delivery frees a record, so a span holds half of its share on average. The last
        // quarter of the room is handed out ever more sparingly: once it is full, each job takes a
        // read.
        let shared_bytes = 2 * room_bytes.min(4 * free_bytes);
        let job_count = usize::try_from(shared_bytes / job_bytes).unwrap_or(usize::MAX);

        let backlog_count = table.index_size().record_count + table.tracked_job_count() as u64;
        Self {
            horizon: table.horizon(job_count, now),
            free_bytes,
            is_memory_ample: backlog_count * job_bytes <= room_bytes,
            now,
        }
    }

    /// Chooses the records to keep of a span. Returns `None` if they are too few to be worth it.
    fn plan(&mut self, table: &LeaseTable, span: Span) -> Option<SpanRead> {
        let record_bytes = mean_record_bytes(span);
        let job_bytes = record_bytes + COPY_OVERHEAD_BYTES;

        let mut needed = table.scattered_reservations(span.offsets(), self.now);
        let mut saved_reads = OffsetRange::from_sorted_offsets(needed.iter().copied()).len();

        let later = table.offsets_needed_soon(span.offsets(), self.horizon);
        let wanted_bytes = (needed.len() + later.len()) as u64 * job_bytes;
        if wanted_bytes <= self.free_bytes {
            self.free_bytes -= wanted_bytes;
            saved_reads += later.len();
            needed.extend(later);
            needed.sort();
        }

        // An ordinary read takes a piece of a frame, or the whole frame if its records are larger.
        let piece_bytes = PIECE_BYTES as u64;
        let worth_bytes = SHORT_SPAN_BYTES + saved_reads as u64 * (record_bytes + piece_bytes);
        let is_worth = span.bytes() <= worth_bytes || record_bytes > piece_bytes;
        is_worth.then_some(SpanRead {
            span,
            needed,
            saved_reads,
            is_memory_ample: self.is_memory_ample,
        })
    }
}

impl Partition {
    /// Reads the front of the first of some ranges that were reserved at `now`. If that is
    /// scattered, the reads for the next ranges go to the disk with it.
    pub(crate) async fn read_reserved(
        &self,
        ranges: &[OffsetRange],
        max_bytes: usize,
        now: MonoMs,
    ) -> Result<ReadBatch, StorageError> {
        let kept = &self.delivery.kept;
        let range = ranges[0];

        if !kept.contains(range.from) && self.is_scattered(range, now) {
            // Boxed, so that the future of a plain read stays small.
            Box::pin(self.read_spans(ranges, now)).await;
        }
        if let Some(batch) = kept.take_front(range, max_bytes) {
            return Ok(batch);
        }

        let count = usize::try_from(range.records()).unwrap_or(usize::MAX);
        let batch = self.read_for_delivery(range.from, count, max_bytes).await?;
        kept.drop_range(OffsetRange {
            from: range.from,
            to: batch.next.min(range.to),
        });
        Ok(batch)
    }

    /// Call for reserved records that their consume has not taken.
    pub(crate) fn drop_kept_if_out_of_room(&self, range: OffsetRange) {
        let kept = &self.delivery.kept;
        if kept.memory_bytes() > 0 && self.free_kept_bytes() == 0 {
            kept.drop_range(range);
        }
    }

    /// Frees the kept records of the spans from which none has left since the last call. Their
    /// consumers have gone, or their keys are stuck.
    pub(crate) fn drop_idle_kept_records(&self) {
        if self.delivery.kept.memory_bytes() > 0 {
            self.delivery.kept.drop_idle();
            self.charge_memory(&self.leases.borrow());
        }
    }

    fn free_kept_bytes(&self) -> u64 {
        let below_max_bytes =
            KEPT_RECORDS_MAX_BYTES.saturating_sub(self.delivery.kept.memory_bytes());
        below_max_bytes.min(self.free_bytes_for_kept_records())
    }

    fn is_scattered(&self, range: OffsetRange, now: MonoMs) -> bool {
        range.records() < IN_LOG_ORDER_MIN_RECORDS
            && self.leases.borrow().is_scattered(range.from, now)
    }

    async fn read_spans(&self, ranges: &[OffsetRange], now: MonoMs) {
        if self.delivery.read_failures().has_consumer_error() {
            return;
        }

        let reads = self.plan_span_reads(ranges, now).await;
        let saved_reads: usize = reads.iter().map(|read| read.saved_reads).sum();
        if saved_reads > 1 {
            let reads = FuturesUnordered::from_iter(reads.into_iter().map(|read| self.keep(read)));
            reads.count().await;
        }
    }

    /// Plans none unless the first record is worth one.
    async fn plan_span_reads(&self, ranges: &[OffsetRange], now: MonoMs) -> Vec<SpanRead> {
        let mut reads = Vec::<SpanRead>::new();
        let mut planner = None;
        let mut planned_bytes = 0;

        let next_ranges = ranges.iter().take(SPAN_LOOKAHEAD_RECORDS);
        let scattered = next_ranges.filter(|range| self.is_scattered(**range, now));
        let offsets = scattered
            .flat_map(|range| range.from.0..range.to.0)
            .map(Offset);
        for offset in offsets.take(SPAN_LOOKAHEAD_RECORDS) {
            let has_offset = |read: &SpanRead| read.needed.binary_search(&offset).is_ok();
            if reads.iter().any(has_offset) || self.delivery.kept.contains(offset) {
                continue;
            }

            let Some(span) = self.log.span_around(offset).await else {
                break;
            };
            let planner = planner.get_or_insert_with(|| Planner::new(self, span, now));
            let read = planner.plan(&self.leases.borrow(), span);
            // A dead letter is not reserved, so it is left out if there is no room.
            let Some(read) = read.filter(has_offset) else {
                break;
            };
            reads.push(read);

            planned_bytes += span.bytes();
            if reads.len() == SPAN_READS_MAX || planned_bytes >= SPAN_READS_MAX_BYTES {
                break;
            }
        }
        reads
    }

    async fn keep(&self, read: SpanRead) {
        let span = read.span;
        let Ok(mut records) = failpoint::hold_read(pin!(self.log.read_span(span))).await else {
            return;
        };

        let kept = &self.delivery.kept;
        let mut needed = read.needed.into_iter().peekable();
        records.retain(|(offset, _)| {
            while needed.next_if(|earlier| earlier < offset).is_some() {}
            needed.peek() == Some(offset) || kept.contains(*offset)
        });
        kept.replace(span.offsets(), records, read.is_memory_ample);
    }
}
