//! Puts the records that only an old or a rescued copy holds into the ingress WAL.
//!
//! An *old* copy is a log that this node once owned. After a forced promotion, it may end with
//! confirmed records that never reached the new owner. That tail is usually short, so its salvage
//! keeps its progress in memory.
//!
//! A *rescued* copy is what a move had brought here before its source lost the records. It can hold
//! a whole backlog, so its salvage waits for room in the WAL, and saves its progress on the disk.
//!
//! Invariants: a salvage leaves no gap, and resumes where it was interrupted; ordered records and
//! those with dedup ids keep their partition; a copy with damage is kept for the operator.

use crate::limits::{
    LOG_SCAN_BATCH_BYTES, LOG_SCAN_BATCH_RECORDS, WAL_DRAIN_POLL_MS, WAL_DRAIN_TIMEOUT_MS,
};
use crate::{Shard, sleep_ms};
use narad_base::clock::mono_ms;
use narad_base::failpoint::{self, steps};
use narad_core::ids::{CopyId, PartitionKey};
use narad_core::meta::EpochEndCause;
use narad_core::overload::WriteKind;
use narad_core::reclaim::{PartitionCopyStatus, classify_partition_copy};
use narad_storage::{FoundStaging, Log, Record, SalvageReader, StorageError, WalEntry, layout};

/// Why a salvage has to be resumed later.
#[derive(Debug, thiserror::Error)]
pub(super) enum SalvageError {
    #[error("{0}")]
    Storage(#[from] StorageError),
    #[error("its records cannot be put into the ingress WAL yet: {0}")]
    Wal(#[from] narad_storage::AppendError),
    #[error("the ingress WAL is half full, and keeps the rest of its room for producers")]
    NoSpareRoom,
    #[error("it cannot be confirmed with the leader: {0}")]
    Unconfirmed(#[from] narad_base::messages::ProposeError),
    #[error("{}", steps::INJECTED_FAILURE_MESSAGE)]
    Failpoint,
}

impl Shard {
    /// Whether this shard has records that are neither in a served log nor in its WAL yet.
    pub(crate) fn has_unsalvaged_records(&self) -> bool {
        let state = self.ctx.applied_metadata();
        let salvaged = self.moves.salvaged.borrow();

        // A salvage counts only for the end that it was made for. If a later owner is forgotten,
        // the end changes, and more of the copy's records are needed.
        let is_unsalvaged = |copy: &CopyId| {
            let status = classify_partition_copy(&self.ctx.id, &state, *copy, None);
            matches!(status, PartitionCopyStatus::Ended(ended) if salvaged.get(copy) != Some(&ended.end))
        };

        self.awaits_rescue(|_| true) || self.logs.copies.borrow().keys().any(is_unsalvaged)
    }

    /// Whether staged records of a `wanted` partition may still come into this shard's WAL.
    pub(crate) fn awaits_rescue(&self, wanted: impl Fn(PartitionKey) -> bool) -> bool {
        let state = self.ctx.applied_metadata();
        self.ctx
            .rescues
            .any(&state, |key| self.is_shard_of(key) && wanted(key))
    }

    /// Salvages a copy whose epoch has ended. Only a restart of the node repeats records.
    pub(super) async fn salvage_old_copy(
        &self,
        copy: CopyId,
        end: EpochEndCause,
    ) -> Result<(), SalvageError> {
        if self.moves.handed_over.borrow().get(&copy) == Some(&end) {
            return Ok(());
        }

        let (log, report) = Log::open(&self.root, copy, &self.options).await?;
        log.restore_acked().await;

        tracing::info!(%copy, ?end, ?report, "salvage of an ended copy begins");
        let outcome = self.drain_old_copy(&log, end).await;
        close(log).await;

        let records = outcome?;
        tracing::info!(%copy, records, "salvage done: the records are in the ingress WAL");
        Ok(())
    }

    async fn drain_old_copy(&self, log: &Log, end: EpochEndCause) -> Result<usize, SalvageError> {
        let copy = log.copy();
        let mut reader = self.begin_salvage(log, end).await?;

        // An interrupted salvage resumes where it stopped, unless the epoch's end has changed.
        let interrupted = self.moves.salvage_at.borrow().get(&copy).copied();
        if let Some((_, offset)) = interrupted.filter(|(earlier_end, _)| *earlier_end == end) {
            reader.advance_to(offset);
        }

        let mut saved_count = 0;
        while let Some(batch) = reader
            .read(LOG_SCAN_BATCH_RECORDS, LOG_SCAN_BATCH_BYTES)
            .await?
        {
            if batch.damaged > 0 {
                tracing::error!(
                    %copy, skipped = batch.damaged,
                    "failed to salvage corrupt records; skipping them and keeping the copy"
                );
                self.moves.damaged.borrow_mut().insert(copy);
            }

            // The position advances only after the WAL has made the records durable.
            saved_count += self.put_salvaged_into_wal(copy.key, batch.records).await?;
            reader.advance_to(batch.next);
            self.moves
                .salvage_at
                .borrow_mut()
                .insert(copy, (end, batch.next));
        }
        Ok(saved_count)
    }

    /// Salvages a rescued copy, and deletes it. A crash repeats at most one batch.
    pub(super) async fn salvage_rescued_copy(
        &self,
        rescued: &FoundStaging,
        has_standby: bool,
    ) -> Result<(), SalvageError> {
        let key = rescued.key;
        if steps::should_fail_move_source("salvage_rescued", key).await {
            return Err(SalvageError::Failpoint);
        }

        // The copy is deleted below, unread if its topic is gone. Nothing is destroyed on a local
        // view, so the leader confirms the metadata first.
        let barrier = self.ctx.raft_read_barrier().await?;
        if !self.ctx.applied_metadata().is_topic_deleted(key.topic) {
            let log = Log::open_rescued(rescued, &self.options).await?;

            // The standby table followed the owner's acks during the move. It may know later ones
            // than the copy's files do, and each of those saves a duplicate.
            match self.forgotten_owners_leases(key).filter(|_| has_standby) {
                Some(table) => log.restore_acked_with(table).await,
                None => log.restore_acked().await,
            }

            let outcome = self.drain_rescued_copy(&log).await;
            let has_damage = log.has_salvage_damage().await;
            close(log).await;

            let records = outcome?;
            tracing::warn!(
                %key, records,
                "salvaged records that a move had copied before its source lost them"
            );

            failpoint::crash_or_pause_before_end_of_rescue();
            if has_damage? {
                let kept = layout::keep_for_operator(&self.root, rescued).await?;
                tracing::error!(
                    %key, kept = %kept.display(),
                    "failed to salvage damaged records of an unfinished move; they are lost \
                     unless producers send them again. Their files are kept; check this node's \
                     disk"
                );
                return Ok(());
            }
        }
        Ok(barrier.delete_rescued_copy(&self.root, rescued).await?)
    }

    async fn drain_rescued_copy(&self, log: &Log) -> Result<usize, SalvageError> {
        let mut reader = self.begin_salvage(log, EpochEndCause::Forgotten).await?;
        let mut saved_count = 0;

        while let Some(batch) = reader
            .read(LOG_SCAN_BATCH_RECORDS, LOG_SCAN_BATCH_BYTES)
            .await?
        {
            // This is saved before the progress. A resumed salvage would not meet the damage again,
            // and would delete the copy.
            if batch.damaged > 0 {
                log.note_salvage_damage().await?;
            }

            self.wait_for_spare_wal_room().await?;
            saved_count += self
                .put_salvaged_into_wal(log.copy().key, batch.records)
                .await?;
            reader.advance_to(batch.next);
            reader.save_progress().await?;
        }
        Ok(saved_count)
    }

    /// A rescued backlog may be far larger than the WAL, which must go on taking new records.
    async fn wait_for_spare_wal_room(&self) -> Result<(), SalvageError> {
        let deadline = mono_ms().plus_ms(WAL_DRAIN_TIMEOUT_MS);
        while !self.wal().has_spare_room(0) {
            if mono_ms() >= deadline {
                return Err(SalvageError::NoSpareRoom);
            }
            sleep_ms(WAL_DRAIN_POLL_MS).await;
        }
        Ok(())
    }

    async fn begin_salvage(
        &self,
        log: &Log,
        end: EpochEndCause,
    ) -> Result<SalvageReader, StorageError> {
        let key = log.copy().key;
        let state = self.ctx.applied_metadata();

        // A record that is acked here may not have reached a child topic yet. Children are fed from
        // their parent's log, so it has to be stored there again.
        let children = state.child_topics(key.topic).iter();
        let children =
            children.map(|child| (child.topic, child.epoch, child.earliest_record_time()));
        log.unack_for_children(children).await?;

        SalvageReader::new(log, end, self.is_ordered(key)).await
    }

    fn is_ordered(&self, key: PartitionKey) -> bool {
        let state = self.ctx.applied_metadata();
        state
            .topics
            .get(&key.topic)
            .is_some_and(|topic| topic.settings.ordered)
    }

    /// Returns the number of records, once they are durable.
    async fn put_salvaged_into_wal(
        &self,
        key: PartitionKey,
        records: Vec<Record>,
    ) -> Result<usize, SalvageError> {
        let count = records.len();
        let is_ordered = self.is_ordered(key);
        let state = self.applied_metadata();
        let topic = state.topics.get(&key.topic);
        let has_key_bound = topic.is_some_and(|topic| topic.settings.key_max_leases.is_some());

        // In another partition, a record would leave its key's order or bound, or its id would not
        // be recognised. Any other record may be rerouted if the owner is away.
        let entries = records.into_iter().map(|record| WalEntry {
            topic: key.topic,
            partition: key.partition,
            pinned: is_ordered
                || (has_key_bound && record.key.is_some())
                || record.extras.as_ref().has_dedup_id(),
            record: record.salvaged(is_ordered),
        });
        if count > 0 {
            self.put_into_wal(entries.collect(), WriteKind::Confirmed)
                .await?;
        }
        Ok(count)
    }
}

async fn close(log: Log) {
    let key = log.copy().key;
    if let Err(error) = log.close().await {
        tracing::warn!(%key, %error, "failed to close a log after its salvage; no action is needed");
    }
}
