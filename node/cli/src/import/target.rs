//! Writes imported records to one destination partition, without duplicates.
//!
//! The digests of a batch are saved before it is sent. When its answer is lost, or the command was
//! ended, the partition is searched for them, and only the records that are not there are sent
//! again.

use super::state::{ImportCheckpointFile, ImportSkipReason, PartitionImportCheckpoint};
use crate::connect::CliSession;
use crate::error::{CliError, CliResult};
use crate::records::clamp_time_to_retention;
use base64::prelude::{BASE64_STANDARD, Engine};
use narad_core::ids::{Offset, PartitionIndex};
use narad_wire::client::{Produced, ProducerOptions, Record};
use narad_wire::error::{ErrorCode, WireError, WireFault};
use narad_wire::limits::{BATCH_MAX_BYTES, PRODUCER_GIVE_UP_MS};
use narad_wire::view::TopicView;
use std::time::{Duration, Instant};

/// How long an unconfirmed batch may still take to arrive, for example through a node's ingress
/// WAL.
const ARRIVAL: Duration = Duration::from_secs(2);
/// Delay between polls of the partition, and between retries.
const PAUSE: Duration = Duration::from_millis(200);
/// How long a batch is retried: the producer's default.
const GIVE_UP: Duration = Duration::from_millis(PRODUCER_GIVE_UP_MS);
/// Digest length, enough to distinguish a batch's records from all others in a partition.
const DIGEST_BYTES: usize = 12;

/// A record that was read from the import's source and is to be stored at the destination.
pub(super) struct RecordToImport {
    /// The record's offset at the source.
    pub(super) offset: u64,
    pub(super) record: Record,
    pub(super) lost_key: bool,
}

pub(super) struct ImportPartitionWriter<'a> {
    pub(super) session: &'a CliSession,
    pub(super) topic: &'a TopicView,
    pub(super) index: u32,
    pub(super) state: &'a mut ImportCheckpointFile,
    pub(super) key: String,
    pub(super) position: PartitionImportCheckpoint,
    /// Records stored in this run.
    pub(super) stored: u64,
}

fn digest(record: &Record) -> String {
    let mut sum = aws_lc_rs::digest::Context::new(&aws_lc_rs::digest::SHA256);
    let key = record.key.as_deref().unwrap_or_default();
    sum.update(&record.time.0.to_le_bytes());
    sum.update(&(key.len() as u64).to_le_bytes());
    sum.update(key);
    sum.update(&record.value);
    BASE64_STANDARD.encode(&sum.finish().as_ref()[..DIGEST_BYTES])
}

impl ImportPartitionWriter<'_> {
    pub(super) fn save_checkpoint(&mut self) -> CliResult {
        self.state
            .save_partition_checkpoint(&self.key, &self.position)
    }

    /// Stores at most one call's worth of records, and saves the position.
    pub(super) async fn store_batch(&mut self, mut batch: Vec<RecordToImport>) -> CliResult {
        let deadline = Instant::now() + GIVE_UP;
        while !batch.is_empty() {
            for item in &mut batch {
                let record = std::mem::replace(&mut item.record, Record::new([]));
                item.record = clamp_time_to_retention(record, self.topic);
                self.position.sent.insert(item.offset, digest(&item.record));
                self.position.missing.remove(&item.offset);
                if item.lost_key {
                    self.position
                        .missing
                        .insert(item.offset, ImportSkipReason::Key);
                }
            }

            // Save before sending, so that a run that ends here knows which records to look for.
            self.save_checkpoint()?;
            let failure = self.send(&batch).await?;
            let Some(error) = failure else {
                // All of the batch is stored.
                break;
            };
            self.save_checkpoint()?;
            if !error.is_transient() || Instant::now() >= deadline {
                return Err(error.into());
            }

            // Only the records that are known not to have arrived are sent again.
            tokio::time::sleep(PAUSE).await;
            self.stored += self.resolve_unconfirmed_records().await?;
            let missing = &self.position.missing;
            batch.retain(|item| missing.get(&item.offset) == Some(&ImportSkipReason::NotStored));
        }
        self.save_checkpoint()
    }

    /// Sends the batch once, and removes records with a known outcome from the unconfirmed set
    /// `sent`. Returns one of the failures.
    async fn send(&mut self, batch: &[RecordToImport]) -> CliResult<Option<WireError>> {
        let options = ProducerOptions {
            batch_bytes: BATCH_MAX_BYTES,
            // The batch goes out in one produce request at the flush, which keeps its records in
            // order.
            linger: GIVE_UP,
            // Disable the producer's retries, which would resend without checking for duplicates.
            give_up: Duration::ZERO,
            ..ProducerOptions::default()
        };
        let producer = self.session.producer(&self.topic.name, options);

        let mut receipts = Vec::new();
        let partition = Some(PartitionIndex(self.index));
        for item in batch {
            receipts.push(producer.send(item.record.clone(), partition).await?);
        }
        producer.flush().await;

        let position = &mut self.position;
        let mut failure = None;
        for (item, receipt) in batch.iter().zip(receipts) {
            match receipt.await {
                Ok(stored) => {
                    position.end_here = match stored.place {
                        Produced::Committed { offset, .. } => offset.0 + 1,
                        Produced::Accepted => position.end_here + 1,
                    };
                    self.stored += 1;
                }
                Err(error) if error.outcome_unknown() => {
                    // The record stays in `sent`, so the partition will be searched for it.
                    failure = Some(error);
                    continue;
                }
                Err(error) => {
                    position
                        .missing
                        .insert(item.offset, ImportSkipReason::NotStored);
                    failure = Some(error);
                }
            }
            position.sent.remove(&item.offset);
        }
        Ok(failure)
    }

    /// Finds out which of the `sent` records have arrived, and returns how many.
    pub(super) async fn resolve_unconfirmed_records(&mut self) -> CliResult<u64> {
        let unconfirmed_count = self.position.sent.len();
        let deadline = Instant::now() + GIVE_UP;
        let mut first_search = None;
        // A record counts as lost when searches have missed it for `ARRIVAL`. A failed search
        // starts that time anew.
        while !self.position.sent.is_empty() {
            match self.look().await {
                Ok(()) => {
                    let searching_since = first_search.get_or_insert_with(Instant::now);
                    if searching_since.elapsed() >= ARRIVAL {
                        break;
                    }
                }
                Err(error) if error.is_transient() && Instant::now() < deadline => {
                    first_search = None
                }
                Err(error) => {
                    let mut error = CliError::from(error);
                    error.message = format!(
                        "cannot see which records of an unanswered batch are here: {}",
                        error.message
                    );
                    return Err(error);
                }
            }
            tokio::time::sleep(PAUSE).await;
        }

        let lost_records = std::mem::take(&mut self.position.sent);
        let arrived_count = unconfirmed_count - lost_records.len();
        let lost_records = lost_records
            .into_keys()
            .map(|offset| (offset, ImportSkipReason::NotStored));
        self.position.missing.extend(lost_records);
        Ok(arrived_count as u64)
    }

    /// Searches the destination partition, and removes the records found there from the unconfirmed
    /// set `sent`.
    async fn look(&mut self) -> Result<(), WireError> {
        let name = &self.topic.name;
        let position = &mut self.position;
        let topic = self.session.describe_topic(name).await?;
        let partition = topic.partitions.get(self.index as usize);
        let end = partition
            .filter(|partition| partition.known)
            .map(|partition| partition.hwm);
        let end = end.ok_or_else(|| WireFault::new(ErrorCode::Unavailable, "the owner is away"))?;
        if end <= position.end_here {
            return Ok(());
        }

        let index = PartitionIndex(self.index);
        let from = Offset(position.end_here);
        let mut replay = self.session.replay(name, index, from, Some(Offset(end)));
        while !position.sent.is_empty() {
            let batch = match replay.next().await {
                Ok(Some(batch)) => batch,
                Ok(None) => break,
                // A record that can no longer be found is sent again.
                Err(error) if error.is_replay_gap() => continue,
                Err(error) => return Err(error),
            };
            for replayed in batch.records {
                let digest = digest(&replayed.record);
                if let Some((&offset, _)) = position
                    .sent
                    .iter()
                    .find(|(_, sent_digest)| **sent_digest == digest)
                {
                    position.sent.remove(&offset);
                }
            }
        }
        position.end_here = replay.position().0;
        Ok(())
    }
}
