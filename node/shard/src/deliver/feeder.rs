//! Copies one partition into one child topic: the I/O layer around [`narad_core::fanout`].
//!
//! Invariants: the cursor moves only after a whole batch is durable in the child; no batch begins
//! during a freeze, so a capture knows the stream of every record that was sent; an idle feeder
//! sets no timer.

use crate::Shard;
use crate::limits::{
    DELAYED_FANOUT_CLOCK_CHECK_MS, DELAYED_FANOUT_LINGER_MS, FANOUT_BATCH_BYTES,
    FANOUT_BATCH_RECORDS_MAX, FANOUT_BATCH_RECORDS_MIN, FANOUT_CONCURRENT_SENDS_MAX,
    FANOUT_LINGER_MS, RECONCILE_RETRY_MS,
};
use crate::partition::Partition;
use crate::partition::feeders::ChildFeederProgress;
use futures::{StreamExt, future::select, stream};
use glommio::timer::sleep;
use narad_base::clock::wall_ms;
use narad_base::faults;
use narad_core::backoff::Doubling;
use narad_core::fanout::{self, Cursor, DelaySchedule, PartitionMapping};
use narad_core::ids::{CopyId, Offset, PartitionKey, StreamId, WallMs};
use narad_core::meta::AttachedChildTopic;
use narad_core::record::Extras;
use narad_storage::{StorageError, StoredRecord};
use narad_wire::error::WireError;
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;

/// Why copying a batch to a child topic has to be retried.
#[derive(Debug, thiserror::Error)]
enum FeedError {
    #[error("{0}")]
    Disk(#[from] StorageError),
    #[error("{0}")]
    Call(#[from] WireError),
    #[error("no owner of the child is alive")]
    NoOwner,
    #[error("the clock has leapt")]
    Clock,
}

enum NextStep {
    Continue,
    Linger,
    WaitUntil(WallMs),
}

struct Feeder {
    shard: Rc<Shard>,
    partition: Rc<Partition>,
    child: Arc<AttachedChildTopic>,
    progress: Rc<ChildFeederProgress>,
    child_permits: Rc<Semaphore>,
    stream: StreamId,
    schedule: DelaySchedule,
    /// How many records to read for the child topic's next batch. Small while most of them could
    /// not be sent yet.
    read_records: usize,
}

/// Copies the partition's records to one child topic until the partition's log has stopped, and
/// the child has all of it.
pub(super) async fn copy_to_child_topic(
    shard: Rc<Shard>,
    partition: Rc<Partition>,
    child: Arc<AttachedChildTopic>,
    progress: Rc<ChildFeederProgress>,
) {
    let mut feeder = Feeder {
        child_permits: shard.deliver.feed_permits.for_child(child.topic),
        shard,
        partition,
        child,
        progress,
        stream: StreamId(rand::random()),
        schedule: DelaySchedule::default(),
        read_records: FANOUT_BATCH_RECORDS_MIN,
    };

    let backoff = Doubling::from_ms(FANOUT_LINGER_MS, RECONCILE_RETRY_MS);
    let mut failures = 0;
    let mut searched_at = Instant::now();
    let delay_ms = feeder.child.delay_ms;
    feeder
        .progress
        .due_below
        .set((delay_ms > 0).then_some(Offset(0)));

    while !feeder.has_drained_stopped_log() {
        let outcome = feeder.batch().await;
        failures = if outcome.is_ok() { 0 } else { failures + 1 };

        // The child topic's cursor marks the end of the records whose delay has passed, unless
        // copying lags behind.
        let is_behind = matches!(outcome, Ok(NextStep::Continue) | Err(_));
        if delay_ms > 0
            && is_behind
            && searched_at.elapsed() > Duration::from_millis(RECONCILE_RETRY_MS)
        {
            let due_if_stored_before = WallMs(wall_ms().0.saturating_sub(delay_ms));
            if let Ok(end) = feeder
                .partition
                .log
                .stored_since(due_if_stored_before)
                .await
            {
                feeder.progress.due_below.set(Some(end));
            }
            searched_at = Instant::now();
        }

        match outcome {
            Ok(NextStep::Continue) => {}
            Ok(NextStep::Linger) => sleep(Duration::from_millis(FANOUT_LINGER_MS)).await,
            Ok(NextStep::WaitUntil(due)) => feeder.wait_until(due).await,
            Err(why) => {
                tracing::debug!(copy = %feeder.partition.copy, child = %feeder.child.topic, %why, "a batch for a child is tried again");
                feeder.read_records = FANOUT_BATCH_RECORDS_MIN;
                sleep(backoff.wait(failures)).await;
            }
        }
    }
}

impl Feeder {
    fn has_drained_stopped_log(&self) -> bool {
        let log = &self.partition.log;
        let is_at_end = |cursor: Cursor| cursor.next >= log.hwm();

        log.failed().is_some() && log.cursor(self.child.epoch).is_some_and(is_at_end)
    }

    /// Waits until a record is ready to copy at the child topic's cursor or the log has stopped,
    /// and returns the cursor.
    async fn pending(&self) -> Result<Cursor, StorageError> {
        let log = &self.partition.log;
        let child = &self.child;
        let mut cursor = match log.cursor(child.epoch) {
            Some(cursor) => cursor,
            None => Cursor::new(
                child.topic,
                child.epoch,
                log.stored_since(child.earliest_record_time()).await?,
            ),
        };

        // For a child that begins at the log's start, records deleted before its first batch do not
        // count as dropped.
        if child.begins.is_empty() && cursor.stream_end == Offset(0) {
            cursor.next = cursor.next.max(log.start());
        }

        // Skip the records that were deleted before they could be copied.
        let dropped = log.start().0.saturating_sub(cursor.next.0);
        let cursor = self.advance(cursor, cursor.next.max(log.start()), dropped);

        if cursor.next >= log.hwm() {
            self.progress.due.set(None);
        }
        log.wait_past(cursor.next).await;
        Ok(cursor)
    }

    /// Copies the next batch of due records to the child topic, and advances the cursor past them.
    async fn batch(&mut self) -> Result<NextStep, FeedError> {
        let cursor = self.pending().await?;
        let _feed_permits = (
            self.child_permits.acquire().await,
            self.shard.deliver.feed_permits.all.acquire().await,
        );
        let partition = &self.partition;
        let is_delayed = self.child.delay_ms > 0;
        partition.check_append_allowed().map_err(WireError::Fault)?;

        let hwm = partition.log.hwm();
        let cursor = cursor.for_batch(self.stream, hwm);
        partition.log.set_cursor(cursor);
        let read = partition
            .read_for_delivery(cursor.next, self.read_records, FANOUT_BATCH_BYTES)
            .await;
        let mut read =
            read.inspect_err(|error| partition.record_read_failure(cursor.next, error))?;
        read.records
            .retain(|(offset, _)| *offset < cursor.stream_end);

        let now = wall_ms();
        let mut due_time = |(offset, record): &(Offset, StoredRecord)| {
            self.schedule
                .record_due_time(&self.child, *offset, record.stored(), hwm, now)
        };
        self.progress
            .due
            .set(read.records.first().map(&mut due_time));
        if is_delayed && self.shard.ctx.clock.now().is_none() {
            return Err(FeedError::Clock);
        }

        // Copying stops at the first record whose delay has not passed.
        let due_count = read
            .records
            .iter()
            .take_while(|record| !is_delayed || due_time(record) <= now)
            .count();
        let read_end = read.next.min(cursor.stream_end);
        let (next, step) = match read.records.get(due_count) {
            Some(first_not_due) => (
                first_not_due.0,
                NextStep::WaitUntil(due_time(first_not_due)),
            ),
            None if read_end < hwm => (read_end, NextStep::Continue),
            None => (read_end, NextStep::Linger),
        };
        self.send(&cursor, &read.records[..due_count]).await?;

        // Records that compaction removed before copying to the child topic began do not count as
        // dropped.
        let expected_count = read.stored_within(narad_core::leases::OffsetRange {
            from: cursor.next,
            to: next,
        });
        self.advance(
            cursor,
            next,
            expected_count.saturating_sub(due_count as u64),
        );

        // For a delayed child the next read is sized by what was due, since records that are not
        // due are read in vain.
        self.read_records = if is_delayed {
            (4 * due_count).clamp(FANOUT_BATCH_RECORDS_MIN, FANOUT_BATCH_RECORDS_MAX)
        } else {
            FANOUT_BATCH_RECORDS_MAX
        };
        Ok(step)
    }

    /// Writes the parent's records durably to the child topic.
    async fn send(
        &self,
        cursor: &Cursor,
        records: &[(Offset, StoredRecord)],
    ) -> Result<(), FeedError> {
        let state = self.shard.ctx.applied_metadata();
        let parent_key = self.partition.key();
        let topic_by_id = |id| {
            state
                .topics
                .get(&id)
                .ok_or_else(|| WireError::Fault(faults::partition_topic_deleted(parent_key)))
        };
        let child = topic_by_id(cursor.child)?;

        let mapping = PartitionMapping {
            from: parent_key.partition,
            parent_partitions: topic_by_id(parent_key.topic)?.partitions.len() as u32,
            child_partitions: child.partitions.len() as u32,
        };
        let mut parts: BTreeMap<_, Vec<_>> = BTreeMap::new();

        // Strip the dedup ids: the parent has deduplicated already, and a child with a longer
        // window would drop valid records.
        let without_ids: BTreeMap<Offset, Extras> = records
            .iter()
            .map(|(offset, record)| (*offset, record.get().extras))
            .filter(|(_, extras)| extras.has_dedup_id())
            .map(|(offset, extras)| (offset, extras.without_dedup_id()))
            .collect();

        for (offset, record) in records {
            let mut record = record.get();
            record.extras = without_ids
                .get(offset)
                .map_or(record.extras, Extras::as_ref);
            parts
                .entry(mapping.child_partition(*offset, record.key))
                .or_default()
                .push((fanout::dedup_sequence_for_offset(*offset), record));
        }

        let sends = stream::iter(parts).map(async |(home, part)| {
            let partition =
                fanout::live_child_partition(&state, child, home).ok_or(FeedError::NoOwner)?;
            let assignment = &child.partitions[partition.0 as usize];
            let copy = CopyId {
                key: PartitionKey {
                    topic: child.id,
                    partition,
                },
                epoch: assignment.epoch,
            };

            // A backup may begin or end during the send, and has to notice it in both cases.
            let sender = mapping.dedup_sender_id(cursor, home);
            self.partition.feeders.count_detour(partition != home);
            let sent = self
                .shard
                .append_at_owner(&assignment.owner, copy, sender, &part)
                .await;
            self.partition.feeders.count_detour(partition != home);

            sent?;
            Ok(())
        });

        // Every send runs to its end, and the first error is returned.
        sends
            .buffer_unordered(FANOUT_CONCURRENT_SENDS_MAX)
            .fold(Ok(()), async |outcome, result| outcome.and(result))
            .await
    }

    /// Advances the child topic's cursor to `next`. `dropped` counts the skipped records, which the
    /// child never gets.
    fn advance(&self, cursor: Cursor, next: Offset, dropped: u64) -> Cursor {
        let ctx = &self.shard.ctx;
        if dropped > 0
            && let state = ctx.applied_metadata()
            && let Some(child) = state.topics.get(&cursor.child)
            && let Some(parent) = &child.parent
        {
            let is_named = ctx.config.metrics_topics > 0;
            ctx.metrics
                .children
                .count_dropped(&state, is_named, child.id, dropped);

            let dropped_before = self.progress.dropped.get();
            self.progress.dropped.set(dropped_before + dropped);
            // Only the first loss is logged.
            if dropped_before == 0 {
                tracing::warn!(
                    copy = %self.partition.copy, %parent, child = %child.name, dropped,
                    "a child loses records: retention deleted them on a full disk, or they are \
                     damaged. This is logged once; narad topic children counts further losses"
                );
            }
        }

        let cursor = Cursor { next, ..cursor };
        self.partition.log.set_cursor(cursor);
        self.partition.request_meta_save();
        cursor
    }

    async fn wait_until(&self, due: WallMs) {
        self.progress.due.set(Some(due));
        let time = async {
            while let left_ms @ 1.. = due.0.saturating_sub(wall_ms().0) {
                sleep(Duration::from_millis(
                    left_ms.min(DELAYED_FANOUT_CLOCK_CHECK_MS),
                ))
                .await;
            }
            sleep(Duration::from_millis(DELAYED_FANOUT_LINGER_MS)).await;
        };
        select(pin!(time), pin!(self.progress.retained.notified())).await;
    }
}
