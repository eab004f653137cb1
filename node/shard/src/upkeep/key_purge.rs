//! Purges one key of a partition, in the [steps](narad_core::leases::KeyPurgeStep) that its lease
//! table plans.
//!
//! Invariants: a record ends only if the index or its own bytes say that it has the key; a purge
//! remembers how far it has come, so that its repeat gets further.

use crate::limits::{KEY_PURGE_STEP_BYTES, LOG_SCAN_BATCH_BYTES};
use crate::partition::Partition;
use narad_base::clock::mono_ms;
use narad_base::summaries::hash_key;
use narad_core::ids::{MonoMs, Offset};
use narad_core::leases::{KEY_PURGE_STEP_RECORDS, KeyPurgeStep, NEIGHBOUR_RECORDS, OffsetRange};
use narad_storage::StorageError;
use narad_wire::runtime::slices::give_way;
use std::rc::Rc;

/// What an operator has asked of one partition.
pub(super) struct KeyPurge<'a> {
    pub(super) key: &'a [u8],
    pub(super) end: Offset,
    pub(super) is_dry_run: bool,
    pub(super) deadline: MonoMs,
}

/// Why a purge has not reached the first unfinished record.
#[derive(Debug, thiserror::Error)]
pub(super) enum KeyPurgeStop {
    #[error("is changing its owner")]
    Moved,
    #[error(
        "has more records to look through than one purge has time for; the next one goes on from there"
    )]
    OutOfTime,
    #[error("has more records to look through than a dry run has time for")]
    DryRunOutOfTime,
    #[error(
        "has no memory to leave out more of the key's jobs; let workers finish those of other keys, or raise --memory"
    )]
    OutOfMemory,
    #[error("cannot be read: {0}")]
    Unreadable(#[from] StorageError),
}

impl Partition {
    /// Returns the number of the key's records that it has ended or counted, also if it has stopped
    /// early. The caller saves the change.
    pub(super) async fn purge_key(
        self: &Rc<Self>,
        purge: &KeyPurge<'_>,
    ) -> (u64, Result<(), KeyPurgeStop>) {
        let mut cursor = purge.end;
        let mut record_count = 0;
        let result = self
            .purge_steps(purge, &mut cursor, &mut record_count)
            .await;

        // Also if this partition is done: a repeat for another one's sake shares its time with it.
        if !purge.is_dry_run {
            let purged = OffsetRange {
                from: cursor,
                to: purge.end,
            };
            self.delivery.note_purged(hash_key(purge.key), purged);
        }
        (record_count, result)
    }

    /// Lowers `cursor` as it goes. From there to the purge's end, no job has the key any more.
    async fn purge_steps(
        self: &Rc<Self>,
        purge: &KeyPurge<'_>,
        cursor: &mut Offset,
        record_count: &mut u64,
    ) -> Result<(), KeyPurgeStop> {
        let hash = hash_key(purge.key);
        // Nothing is known yet of the size of the records.
        let mut step_records = 4;

        loop {
            // The table that a reopened partition leaves behind knows none of its records.
            if !self.accepts_operator_commands() {
                return Err(KeyPurgeStop::Moved);
            }

            *cursor = self.delivery.skip_purged(hash, *cursor);
            let step = self
                .leases
                .borrow()
                .next_key_purge_step(hash, *cursor, step_records);
            let Some(mut step) = step else {
                return Ok(());
            };

            let read_bytes = self.find_key_among_unknown(&mut step, purge.key).await?;
            *record_count += match purge.is_dry_run {
                true => step.found.len() as u64,
                false => self.end_found(&step).await?,
            };
            *cursor = step.offsets.from;

            let fitting = step_records * KEY_PURGE_STEP_BYTES as u64 / read_bytes.max(1);
            step_records = fitting.clamp(1, KEY_PURGE_STEP_RECORDS.min(4 * step_records));
            give_way().await;
            if mono_ms() >= purge.deadline {
                return Err(match purge.is_dry_run {
                    true => KeyPurgeStop::DryRunOutOfTime,
                    false => KeyPurgeStop::OutOfTime,
                });
            }
        }
    }

    /// Reads the records whose keys the index does not know, and returns their bytes. A damaged one
    /// is left alone: it is never delivered anyway.
    async fn find_key_among_unknown(
        &self,
        step: &mut KeyPurgeStep,
        key: &[u8],
    ) -> Result<u64, StorageError> {
        let are_neighbours = |one: &Offset, next: &Offset| next.0 - one.0 <= NEIGHBOUR_RECORDS;
        let mut read_bytes = 0;

        for unknown in step.unknown.chunk_by(are_neighbours) {
            let end = unknown[unknown.len() - 1].plus(1);
            let mut next = unknown[0];

            while next < end.min(self.log.hwm()) {
                let count = (end.0 - next.0) as usize;
                let batch = self
                    .read_for_delivery(next, count, LOG_SCAN_BATCH_BYTES)
                    .await?;
                next = batch.next;

                for (offset, record) in &batch.records {
                    read_bytes += record.bytes() as u64;
                    if record.get().key == Some(key) && unknown.binary_search(offset).is_ok() {
                        step.found.push(*offset);
                    }
                }
            }
        }
        Ok(read_bytes)
    }

    async fn end_found(self: &Rc<Self>, step: &KeyPurgeStep) -> Result<u64, KeyPurgeStop> {
        if step.found.is_empty() {
            return Ok(0);
        } else if !self.has_room_for_gaps() {
            return Err(KeyPurgeStop::OutOfMemory);
        }

        // Wait for dead letters in flight, which would otherwise arrive after the purge has
        // returned.
        let dead_letter_guard = self.delivery.dead_letter_lock().lock().await;
        let record_count = match self.accepts_operator_commands() {
            true => self.leases.borrow_mut().purge_found(step),
            false => None,
        };
        drop(dead_letter_guard);

        self.on_lease_table_changed();
        record_count.ok_or(KeyPurgeStop::Moved)
    }
}
