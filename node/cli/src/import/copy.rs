//! Imports one partition in order: first the records that earlier runs skipped, then the new ones.

use super::ImportArgs;
use super::message::{DecodedSourceRecord, ImportedPayloadFidelity};
use super::owners::{ImportReadRoute, ImportSourceOwners};
use super::report::ImportReport;
use super::source::{
    CONCURRENT_IMPORT_READS, ImportReadOutcome, ImportSourceClient, ImportSourcePartition,
    ImportSourceTopic,
};
use super::state::ImportSkipReason;
use super::target::{ImportPartitionWriter, RecordToImport};
use crate::error::{CliError, CliResult};
use crate::terminal::output::ProgressDisplay;
use futures::StreamExt;
use narad_core::defaults::RECORD_MAX_BYTES;
use narad_core::ids::WallMs;
use narad_core::plural::count_with_noun;
use narad_wire::limits::BATCH_MAX_BYTES;

/// Records imported between two checkpoints. They are held in memory together.
const STEP_RECORDS: usize = 128;
/// Most skipped records per partition. Each is saved and listed, and this many indicate a common
/// cause.
const MISSING_MAX: usize = 10_000;
/// How often a batch is read again because the source partition changed its owner during the read.
const MOVES_MAX: usize = 4;

pub(super) struct PartitionImport<'a> {
    pub(super) args: &'a ImportArgs,
    pub(super) from: &'a ImportSourceClient,
    pub(super) owners: &'a mut ImportSourceOwners,
    pub(super) topic: &'a ImportSourceTopic,
    pub(super) partition: &'a ImportSourcePartition,
    pub(super) target: ImportPartitionWriter<'a>,
    pub(super) report: &'a mut ImportReport,
    pub(super) progress: &'a ProgressDisplay,
}

/// Whether a key looks like one that the source server generates for records without a key.
fn looks_generated(key: &[u8]) -> bool {
    key.strip_prefix(b"key-").is_some_and(|counter| {
        let is_base36 = |byte: &u8| byte.is_ascii_digit() || byte.is_ascii_lowercase();
        (1..=13).contains(&counter.len()) && counter.iter().all(is_base36)
    })
}

impl PartitionImport<'_> {
    /// Copies the records up to the partition's end at the source, and saves the position at each
    /// step.
    pub(super) async fn copy_records(&mut self) -> CliResult {
        self.partition.check_available()?;

        // An earlier run has left records of which it does not know whether they arrived.
        if !self.target.position.sent.is_empty() {
            self.target.resolve_unconfirmed_records().await?;
            self.target.save_checkpoint()?;
        }

        let oldest = self.partition.oldest_offset;
        let end = self.partition.high_watermark;
        let position = &mut self.target.position;
        if position.next > end {
            let why = format!(
                "it ends at {end}, before the saved position {}",
                position.next
            );
            return Err(CliError {
                hint: "if the partition's owner is starting, import again later; if the source has lost records, \
                       import this topic with another --state, which adds all its records again"
                    .into(),
                ..self.from.request_error(why)
            });
        }

        position.end_there = end;
        self.report.gone += oldest.saturating_sub(position.next);
        position.next = position.next.max(oldest);

        // A record that has only lost its key is stored, so it is not tried again.
        let retry_offsets: Vec<u64> = position
            .missing
            .iter()
            .filter(|(_, why)| **why != ImportSkipReason::Key)
            .map(|(offset, _)| *offset)
            .collect();
        let mut offsets = retry_offsets
            .into_iter()
            .chain(position.next..end)
            .peekable();
        let mut owner = self.partition.owner_node.clone();

        while offsets.peek().is_some() {
            let step_offsets: Vec<u64> = offsets.by_ref().take(STEP_RECORDS).collect();
            let (reads, read_outcome) = self.read(&step_offsets, &mut owner).await?;
            self.store(step_offsets.into_iter().zip(reads)).await?;
            // What was read before an error is stored first.
            read_outcome?;

            let position = &self.target.position;
            // Earlier skips are all tried again before their number can end the import.
            if position.missing.len() > MISSING_MAX && offsets.peek() >= Some(&position.next) {
                return Err(CliError::new(
                    "incomplete",
                    format!("more than {MISSING_MAX} of its records were skipped"),
                    "remove their cause, and run the same command again",
                ));
            }

            self.progress.set_message(format!(
                "{}/{}: {} of {end}; {} in total",
                self.target.topic.name,
                self.partition.index,
                position.next,
                count_with_noun(
                    self.report.records + self.target.stored,
                    "record",
                    "records"
                )
            ));
        }
        Ok(())
    }

    /// Reads source records from the front of the offset list. Also returns the error that stopped
    /// the reading, if any.
    async fn read(
        &mut self,
        offsets: &[u64],
        owner: &mut String,
    ) -> CliResult<(Vec<ImportReadOutcome>, CliResult)> {
        let is_json = |read: &ImportReadOutcome| match read {
            ImportReadOutcome::Found(record) => record.form == ImportedPayloadFidelity::Json,
            ImportReadOutcome::Gone | ImportReadOutcome::Failed => false,
        };

        for _ in 0..MOVES_MAX {
            let route = self.owners.route_to_owner(owner, self.topic).await?;
            let source = match &route {
                ImportReadRoute::Owner(source) => source,
                ImportReadRoute::Alone | ImportReadRoute::Forwarded(_) => self.from,
            };
            let (mut reads, mut outcome) = self.read_at(source, offsets).await;

            match route {
                ImportReadRoute::Alone => {}
                // A former owner forwards requests silently, so check that the owner is unchanged.
                ImportReadRoute::Owner(_) => {
                    let mut moved_partitions = self
                        .from
                        .fetch_topic(&self.topic.name)
                        .await?
                        .partition_stats;
                    moved_partitions.retain(|stats| {
                        stats.index == self.partition.index && stats.owner_node != *owner
                    });
                    if let Some(moved_partition) = moved_partitions.pop() {
                        // An empty owner would otherwise pass for a source of one node.
                        moved_partition.check_available()?;
                        *owner = moved_partition.owner_node;
                        continue;
                    }
                }
                ImportReadRoute::Forwarded(_) if self.args.allow_rewritten_json => {
                    self.report.rewritten += reads.iter().filter(|read| is_json(read)).count();
                }
                // A forwarding node rewrites JSON, so the read ends before the first such payload.
                ImportReadRoute::Forwarded(why) => {
                    if let Some(first_json) = reads.iter().position(is_json) {
                        reads.truncate(first_json);
                        outcome = Err(CliError::new(
                            "source",
                            format!(
                                "only the owner {owner:?} gives JSON unchanged, and it cannot be read: {why}"
                            ),
                            "name its URL with --from-node ID=URL, or say --allow-rewritten-json",
                        ));
                    }
                }
            }
            return Ok((reads, outcome));
        }
        Err(self.from.request_error("the partition keeps moving"))
    }

    async fn read_at(
        &self,
        source: &ImportSourceClient,
        step: &[u64],
    ) -> (Vec<ImportReadOutcome>, CliResult) {
        let name = &self.topic.name;
        let index = self.partition.index;
        let mut answers = futures::stream::iter(step)
            .map(|&offset| source.fetch_record(name, index, offset, self.args.json_strings))
            .buffered(CONCURRENT_IMPORT_READS);
        let mut reads = Vec::new();
        while let Some(answer) = answers.next().await {
            match answer {
                Ok(read) => reads.push(read),
                Err(error) => return (reads, Err(error)),
            }
        }
        (reads, Ok(()))
    }

    async fn store(&mut self, reads: impl Iterator<Item = (u64, ImportReadOutcome)>) -> CliResult {
        let mut batch = Vec::new();
        let mut bytes = 0;
        for (offset, read) in reads {
            if let Some(item) = self.admit(offset, read) {
                if bytes + item.record.bytes() > BATCH_MAX_BYTES {
                    self.target.store_batch(std::mem::take(&mut batch)).await?;
                    bytes = 0;
                }
                bytes += item.record.bytes();
                batch.push(item);
            }
            self.target.position.next = self.target.position.next.max(offset + 1);
        }
        self.target.store_batch(batch).await
    }

    /// Converts a source record for storing, or records in the position why it is skipped.
    fn admit(&mut self, offset: u64, read: ImportReadOutcome) -> Option<RecordToImport> {
        let missing = &mut self.target.position.missing;
        let DecodedSourceRecord { mut record, form } = match read {
            ImportReadOutcome::Found(message) => message,
            ImportReadOutcome::Failed => {
                missing.insert(offset, ImportSkipReason::Unreadable);
                return None;
            }
            ImportReadOutcome::Gone => {
                self.report.skipped_and_gone += usize::from(missing.remove(&offset).is_some());
                self.report.gone += 1;
                return None;
            }
        };

        // The source server has the same record size limit, but does not count the key.
        let record_max_bytes = RECORD_MAX_BYTES as usize;
        let lost_key = record.bytes() > record_max_bytes
            && record.key.take_if(|key| looks_generated(key)).is_some();
        let limit = match self.target.topic.settings.max_record_bytes {
            0 => record_max_bytes,
            limit => limit as usize,
        };
        if record.bytes() > limit {
            missing.insert(offset, ImportSkipReason::TooLarge);
            return None;
        }

        // A node refuses a timestamp far in the future. It would replace a timestamp of 0, which
        // would change the record's digest.
        let now = narad_text::wall_clock::wall_ms();
        if record.time == WallMs(0) || record.time > now {
            record.time = now;
        }

        self.report.ambiguous += usize::from(form == ImportedPayloadFidelity::Ambiguous);
        Some(RecordToImport {
            offset,
            record,
            lost_key,
        })
    }
}
