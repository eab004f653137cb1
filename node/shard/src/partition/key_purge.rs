//! One turn of a key's purge in a partition, in the [steps](narad_core::leases::KeyPurgeStep) that
//! its lease table plans.
//!
//! Invariants: a record ends only if the index or its own bytes say that it has the key; a turn
//! holds one batch of records at a time.

use super::Partition;
use crate::limits::{KEY_PURGE_STEP_BYTES, KEY_PURGE_TURN_MS, LOG_SCAN_BATCH_BYTES};
use narad_base::clock::mono_ms;
use narad_base::summaries::hash_key;
use narad_core::budget::GapShortage;
use narad_core::defaults::GAPS_MAX;
use narad_core::ids::Offset;
use narad_core::leases::{
    KEY_PURGE_STEP_RECORDS, KeyHash, KeyPurgeStep, NEIGHBOUR_RECORDS, OffsetRange, PassStop,
    PurgeTurn,
};
use narad_storage::StorageError;
use narad_wire::runtime::slices::give_way;
use std::rc::Rc;

/// The records in a turn's first step, when nothing is known of their size.
const FIRST_STEP_RECORDS: u64 = 4;

/// What a turn is to do.
#[derive(Clone, Copy)]
pub(crate) struct KeyPurge {
    pub(crate) key: KeyHash,
    pub(crate) offsets: OffsetRange,
    pub(crate) is_dry_run: bool,
}

fn out_of_memory(shortage: GapShortage) -> PassStop {
    let remedy = match shortage {
        GapShortage::Node => "let workers finish those of other keys, or raise --memory".into(),
        GapShortage::Partition => format!(
            "let workers finish those of other keys, since a partition keeps at most {GAPS_MAX} gaps"
        ),
    };
    PassStop::Failed(format!(
        "has no memory to leave out more of the key's jobs; {remedy}"
    ))
}

impl Partition {
    /// Ends or counts the key's records from the end of the offsets down, until the turn's time is
    /// up. The caller saves the change.
    pub(crate) async fn purge_key(self: &Rc<Self>, purge: KeyPurge) -> PurgeTurn {
        let mut turn = PurgeTurn {
            covered: OffsetRange {
                from: purge.offsets.to,
                to: purge.offsets.to,
            },
            record_count: 0,
            stop: None,
        };

        turn.stop = self.purge_steps(purge, &mut turn).await.err();
        turn
    }

    async fn purge_steps(
        self: &Rc<Self>,
        purge: KeyPurge,
        turn: &mut PurgeTurn,
    ) -> Result<(), PassStop> {
        let deadline = mono_ms().plus_ms(KEY_PURGE_TURN_MS);
        let mut step_records = FIRST_STEP_RECORDS;

        loop {
            // The table that a reopened partition leaves behind knows none of its records.
            if !self.accepts_operator_commands() {
                return Err(PassStop::Moved);
            }

            let cursor = turn.covered.from;
            let step = self
                .leases
                .borrow()
                .next_key_purge_step(purge.key, cursor, step_records);
            let Some(mut step) = step else {
                turn.covered.from = Offset(0);
                return Ok(());
            };

            let read = self.find_key_among_unknown(&mut step, purge.key).await;
            let read_bytes = read.map_err(|error| match self.is_closed() {
                true => PassStop::Moved,
                false => PassStop::Failed(format!("cannot be read: {error}")),
            })?;
            turn.record_count += match purge.is_dry_run {
                true => step.found.len() as u64,
                false => self.end_found(&step).await?,
            };
            turn.covered.from = step.offsets.from;

            give_way().await;
            if turn.covered.from <= purge.offsets.from || mono_ms() >= deadline {
                return Ok(());
            }

            let fitting = step_records * KEY_PURGE_STEP_BYTES as u64 / read_bytes.max(1);
            step_records = fitting.clamp(1, KEY_PURGE_STEP_RECORDS.min(4 * step_records));
        }
    }

    /// Reads the records whose keys the index does not know, and returns their bytes. A damaged one
    /// is left alone: it is never delivered anyway.
    async fn find_key_among_unknown(
        &self,
        step: &mut KeyPurgeStep,
        key: KeyHash,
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
                    let has_key = record.get().key.map(hash_key) == Some(key);
                    if has_key && unknown.binary_search(offset).is_ok() {
                        step.found.push(*offset);
                    }
                }
            }
        }
        Ok(read_bytes)
    }

    async fn end_found(self: &Rc<Self>, step: &KeyPurgeStep) -> Result<u64, PassStop> {
        if step.found.is_empty() {
            return Ok(0);
        }

        // Wait for dead letters in flight, which would otherwise arrive after the purge has
        // returned.
        let _dead_letter_guard = self.delivery.dead_letter_lock().lock().await;
        if !self.accepts_operator_commands() {
            return Err(PassStop::Moved);
        }

        let added_count = self.leases.borrow().gaps_added_by(step);
        if let Some(shortage) = self.gap_shortage(added_count) {
            return Err(out_of_memory(shortage));
        }

        let record_count = self.change_leases().table().purge_found(step);
        record_count.ok_or(PassStop::Moved)
    }
}
