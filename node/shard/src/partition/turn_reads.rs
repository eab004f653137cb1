//! Reads the records of a fair topic, whose turns scatter them over the log.
//!
//! A read fetches and verifies whole frames, which is far more than one small job. So the other
//! jobs of those frames are [kept](super::kept_records) for their turns. Memory does not suffice
//! for all of a large backlog, and jobs whose turns are far away would fill it. So each key keeps
//! only its next jobs, as many as its share of the room allows.
//!
//! Invariants: a failure is ignored here, since the ordinary read of the reserved record meets it
//! again, and reports it. Only reserved records are kept beyond the room, and only until their
//! consume ends.

use super::Partition;
use super::kept_records::COPY_OVERHEAD_BYTES;
use crate::limits::{
    KEPT_RECORDS_MAX_BYTES, TURN_LOOKAHEAD_RECORDS, TURN_READ_BYTES, TURN_READS_MAX,
    TURN_READS_MAX_BYTES, TURNS_IN_LOG_ORDER_MIN,
};
use futures::stream::{FuturesUnordered, StreamExt};
use narad_base::failpoint;
use narad_core::ids::Offset;
use narad_core::leases::OffsetRange;
use narad_storage::{ReadBatch, Span, StorageError};
use std::pin::pin;

/// A span to read, and the records to keep of it, in offset order.
struct TurnRead {
    span: Span,
    needed: Vec<Offset>,
    /// The whole backlog fits in the room.
    is_memory_ample: bool,
}

const fn record_count(range: OffsetRange) -> u64 {
    range.to.0 - range.from.0
}

impl Partition {
    /// Reads the front of the first of a consume's reserved ranges, which is not kept. The reads
    /// for the next ranges go to the disk with it.
    pub(crate) async fn read_for_turn(
        &self,
        runs: &[OffsetRange],
        max_bytes: usize,
    ) -> Result<ReadBatch, StorageError> {
        let kept = &self.delivery.kept;
        let run = runs[0];

        let reads = self.plan_turn_reads(runs).await;
        let mut reads = FuturesUnordered::from_iter(reads.into_iter().map(|read| self.keep(read)));
        while reads.next().await.is_some() {}
        if let Some(batch) = kept.take_front(run, max_bytes) {
            return Ok(batch);
        }

        let count = usize::try_from(record_count(run)).unwrap_or(usize::MAX);
        let batch = self.read_for_delivery(run.from, count, max_bytes).await?;
        kept.drop_range(OffsetRange {
            from: run.from,
            to: batch.next.min(run.to),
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

    fn free_kept_bytes(&self) -> u64 {
        let below_max_bytes =
            KEPT_RECORDS_MAX_BYTES.saturating_sub(self.delivery.kept.memory_bytes());
        below_max_bytes.min(self.free_bytes_for_kept_records())
    }

    /// Plans none unless the first reserved record is worth one.
    async fn plan_turn_reads(&self, runs: &[OffsetRange]) -> Vec<TurnRead> {
        let mut reads = Vec::<TurnRead>::new();
        if self.delivery.read_failures().has_consumer_error() {
            return reads;
        }

        self.charge_memory(&self.leases.borrow());
        let mut free_bytes = self.free_kept_bytes();
        let room_bytes = self.delivery.kept.memory_bytes() + free_bytes;
        let mut planned_bytes = 0;

        let is_scattered = |run: &&OffsetRange| record_count(**run) < TURNS_IN_LOG_ORDER_MIN;
        let scattered = runs.iter().take_while(is_scattered);
        let offsets = scattered.flat_map(|run| run.from.0..run.to.0).map(Offset);
        for offset in offsets.take(TURN_LOOKAHEAD_RECORDS) {
            let is_planned = |read: &TurnRead| read.needed.binary_search(&offset).is_ok();
            if reads.iter().any(is_planned) || self.delivery.kept.contains(offset) {
                continue;
            }

            let Some(span) = self.log.span_around(offset).await else {
                break;
            };
            let Some(read) = self.plan_read_of(span, room_bytes, &mut free_bytes) else {
                break;
            };
            reads.push(read);

            planned_bytes += span.bytes();
            if reads.len() == TURN_READS_MAX || planned_bytes >= TURN_READS_MAX_BYTES {
                break;
            }
        }
        reads
    }

    /// Chooses the records to keep of a span, and takes their size from `free_bytes`. Returns
    /// `None` if they are too few to be worth the read.
    fn plan_read_of(&self, span: Span, room_bytes: u64, free_bytes: &mut u64) -> Option<TurnRead> {
        let table = self.leases.borrow();
        let record_bytes = span.bytes() / record_count(span.offsets()).max(1);
        let kept_record_bytes = record_bytes + COPY_OVERHEAD_BYTES;

        // Each turn frees a record, so a key holds half of its share on average. The last quarter
        // of the room is handed out ever more sparingly: once it is full, each job takes a read.
        let shared_bytes = 2 * room_bytes.min(4 * *free_bytes);
        let share_bytes = shared_bytes / table.index_size().ready_key_count.max(1) as u64;
        let turns = usize::try_from(share_bytes / kept_record_bytes).unwrap_or(usize::MAX);

        let mut needed = table.offsets_needed_soon(span.offsets(), turns);
        match free_bytes.checked_sub(needed.len() as u64 * kept_record_bytes) {
            Some(left_bytes) => *free_bytes = left_bytes,
            None => needed = table.offsets_needed_soon(span.offsets(), 0),
        }

        let worth_bytes = needed.len() as u64 * (record_bytes + TURN_READ_BYTES);
        (span.bytes() <= worth_bytes).then_some(TurnRead {
            span,
            needed,
            is_memory_ample: table.index_size().record_count * kept_record_bytes <= room_bytes,
        })
    }

    async fn keep(&self, read: TurnRead) {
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
