//! Salvage: sends the records left on a removed node's disk back to its cluster.
//!
//! A removed node cannot dispatch as a member any more, so this runs on its stopped disk, as a
//! client. The cluster's *farewell* confirms the removal, and says which topics still exist and
//! which records other owners already have. Those records are called *carried*, and are left out
//! unless the operator asks for them.
//!
//! Invariants: records are produced like any client's, to their original partition; a record is
//! marked as salvaged only after the cluster has confirmed it durable, or that its topic is
//! deleted; an interrupted salvage resumes from the disk, and may send some records twice.

mod farewell;
mod outcome;
mod sending;

pub use narad_base::context::SalvageScope;
pub use outcome::{SalvageError, SalvageReport};

use farewell::{Destination, Farewell};
use narad_base::data_dir::DataDir;
use narad_core::ids::{AttachEpoch, PartitionIndex, TopicId, WalSeq, WallMs};
use narad_core::meta::EpochEndCause;
use narad_mover::rescue;
use narad_shard::limits::{LOG_SCAN_BATCH_BYTES, LOG_SCAN_BATCH_RECORDS};
use narad_storage::{
    FoundStaging, Log, Options, Record, SalvageReader, Wal, WalEntry, WalOptions, layout,
};
use narad_wire::client::{Client, ClientOptions};
use narad_wire::credentials::Credentials;
use narad_wire::error::ErrorCode;
use narad_wire::runtime::Glommio;
use sending::Patience;
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;

/// What an operator asks of a salvage.
#[derive(Debug, Default)]
pub struct SalvageOptions {
    /// Also hand over what other owners should have.
    pub includes_carried: bool,
    /// Where the records of lost topics go.
    pub redirects: Vec<Redirect>,
}

/// Sends the records of a topic that a recovery has lost to an existing one.
#[derive(Clone, Debug)]
pub struct Redirect {
    /// The name that the salvage has reported.
    pub lost: String,
    /// The existing topic.
    pub topic: String,
}

/// Salvages the records on a stopped node's disk, on a new executor. `dir` is locked against other
/// writers. Blocks until the salvage has finished or failed. The caller shows the report, and then
/// asks [`SalvageReport::check_complete`].
///
/// # Errors
/// [`SalvageError`]; what was not handed over stays on the disk.
pub fn resend_removed_node_records(
    dir: &DataDir,
    servers: Vec<String>,
    credentials: Credentials,
    scope: SalvageScope,
    options: SalvageOptions,
) -> Result<SalvageReport, SalvageError> {
    let executor = glommio::LocalExecutorBuilder::new(glommio::Placement::Unbound)
        .name("salvage")
        .make()
        .map_err(|error| SalvageError::System(format!("io_uring cannot be used: {error}")))?;

    executor.run(async move {
        narad_storage::prepare_executor(dir.path()).await?;

        let salvage = Salvage {
            client: Client::secure(Glommio, ClientOptions::new(servers), credentials),
            dir,
            options,
            farewell: None,
            report: SalvageReport::default(),
        };
        salvage.run(scope).await
    })
}

/// The directories of all ingress WALs.
fn wal_dirs(root: &Path) -> io::Result<Vec<PathBuf>> {
    let shards = match std::fs::read_dir(root.join("shards")) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        shards => shards?,
    };

    let mut found = Vec::new();
    for shard in shards {
        let shard = shard?.path();
        if !shard.is_file() && shard.join("wal").try_exists()? {
            found.push(shard.join("wal"));
        }
    }
    found.sort();
    Ok(found)
}

struct Salvage<'a> {
    client: Client<Glommio>,
    dir: &'a DataDir,
    options: SalvageOptions,
    /// Fetched at its first use, so that an empty disk needs no cluster.
    farewell: Option<Rc<Farewell>>,
    report: SalvageReport,
}

/// Whether records may be marked as done on the disk.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Handed {
    Done,
    StillNeeded,
}

impl Salvage<'_> {
    async fn run(mut self, scope: SalvageScope) -> Result<SalvageReport, SalvageError> {
        let root = self.dir.path();

        // A mistyped redirect must fail before any record is sent.
        if !self.options.redirects.is_empty() {
            self.farewell().await?.check_redirects()?;
        }

        let wal_dirs = wal_dirs(root).map_err(|error| {
            SalvageError::System(format!("the ingress WALs cannot be listed: {error}"))
        })?;
        for dir in wal_dirs {
            self.salvage_wal(&dir).await?;
        }

        if scope == SalvageScope::Everything {
            let found = layout::scan(root).await?;
            for staging in &found.stagings {
                self.rescue_if_needed(staging).await?;
            }
            for copy in found.copies {
                let (log, _) = Log::open(root, copy.copy, &Options::default()).await?;
                self.salvage_log(log).await?;
            }
        }

        // This comes last, so that it includes the stagings that were rescued above.
        for rescued in layout::scan_rescued(root).await? {
            let log = Log::open_rescued(&rescued, &Options::default()).await?;
            self.salvage_log(log).await?;
        }

        Ok(self.report)
    }

    /// If one topic refuses a record, the salvage goes on with the other logs.
    fn defer_refusal(&mut self, outcome: Result<(), SalvageError>) -> Result<(), SalvageError> {
        if let Err(refusal @ SalvageError::Refused { .. }) = outcome {
            self.report.refusal = Some(refusal);
            return Ok(());
        }
        outcome
    }

    async fn farewell(&mut self) -> Result<Rc<Farewell>, SalvageError> {
        if let Some(farewell) = &self.farewell {
            return Ok(farewell.clone());
        }

        let farewell = Farewell::fetch(&self.client, self.dir, &self.options.redirects).await?;
        Ok(self.farewell.insert(Rc::new(farewell)).clone())
    }

    async fn salvage_wal(&mut self, dir: &Path) -> Result<(), SalvageError> {
        let (wal, _) = Wal::open(dir, &WalOptions::default()).await?;
        let outcome = self.drain_wal(&wal).await;

        // Damage is known only after the WAL has been read.
        self.report.damaged += wal.pending().lost;
        // Close even after a failure, so that salvaged records are not sent again.
        wal.close().await?;
        self.defer_refusal(outcome)
    }

    /// Hands a WAL's undelivered records to the cluster, and marks them done.
    async fn drain_wal(&mut self, wal: &Wal) -> Result<(), SalvageError> {
        let mut from = WalSeq(1);

        loop {
            let batch = wal
                .read(from, LOG_SCAN_BATCH_RECORDS, LOG_SCAN_BATCH_BYTES)
                .await?;
            let Some((last, _)) = batch.last() else {
                return Ok(());
            };
            from = WalSeq(last.0 + 1);

            // A WAL mixes all topics, but a produce has one topic and names at most one partition.
            let mut groups: BTreeMap<_, Vec<(WalSeq, WalEntry)>> = BTreeMap::new();
            for (seq, entry) in batch {
                // Unless the entry is pinned to its partition, the cluster may choose another one.
                let named = entry.pinned.then_some(entry.partition);
                groups
                    .entry((entry.topic, named))
                    .or_default()
                    .push((seq, entry));
            }

            for ((topic, named), group) in groups {
                let (seqs, entries): (Vec<WalSeq>, Vec<WalEntry>) = group.into_iter().unzip();
                let records = entries.into_iter().map(|entry| entry.record);
                let handed = self.hand_over(topic, named, records.collect()).await?;

                if handed == Handed::Done {
                    wal.done(&seqs);
                }
            }
        }
    }

    /// Rescues a partial copy whose source was forgotten too.
    async fn rescue_if_needed(&mut self, staging: &FoundStaging) -> Result<(), SalvageError> {
        if layout::segments_in(staging).await?.is_empty() {
            return Ok(());
        }

        let rebirth = self.farewell().await?.facts.rebirth(staging.key);
        if self.options.includes_carried || rescue::is_orphaned(staging, rebirth).await? {
            rescue::rescue_ended_move(self.dir.path(), staging).await?;
        } else {
            self.report.partial_copies += 1;
        }
        Ok(())
    }

    async fn salvage_log(&mut self, log: Log) -> Result<(), SalvageError> {
        let outcome = self.drain_log(&log).await;
        log.close().await?;
        self.defer_refusal(outcome)
    }

    /// Hands a log's unacked records to the cluster, with those that a child topic still lacks.
    async fn drain_log(&mut self, log: &Log) -> Result<(), SalvageError> {
        if log.start() >= log.hwm() {
            return Ok(());
        }

        let key = log.copy().key;
        let mut reader = self.begin_reading(log).await?;
        self.report.carried += reader.carried_count();

        let mut is_all_done = true;
        while let Some(batch) = reader
            .read(LOG_SCAN_BATCH_RECORDS, LOG_SCAN_BATCH_BYTES)
            .await?
        {
            self.report.damaged += batch.damaged;
            let handed = self
                .hand_over(key.topic, Some(key.partition), batch.records)
                .await?;
            is_all_done &= handed == Handed::Done;

            // Saved progress covers every earlier batch, so none is saved once a batch has had to
            // stay. The rest is still read, for the counts in the report.
            reader.advance_to(batch.next);
            if is_all_done && let Err(error) = reader.save_progress().await {
                tracing::warn!(
                    %key, %error,
                    "failed to save the salvage's progress; another salvage would send these \
                     records again"
                );
            }
        }
        Ok(())
    }

    async fn begin_reading(&mut self, log: &Log) -> Result<SalvageReader, SalvageError> {
        let farewell = self.farewell().await?;
        let copy = log.copy();
        log.restore_acked().await;

        // The order and the children of a redirect's target say nothing about this log.
        let mut is_ordered = false;
        if let Destination::Topic(topic) = farewell.destination(copy.key.topic)
            && topic.id == copy.key.topic.0
        {
            is_ordered = topic.settings.ordered;
            let children = topic.children.iter().map(|child| {
                (
                    TopicId(child.id),
                    AttachEpoch(child.epoch),
                    WallMs(child.owed_since_ms),
                )
            });
            log.unack_for_children(children).await?;
        }

        // A forgotten copy has no salvage point, so all its unacked records are read.
        let end = match self.options.includes_carried {
            true => EpochEndCause::Forgotten,
            false => farewell.facts.end_of(copy),
        };
        Ok(SalvageReader::new(log, end, is_ordered).await?)
    }

    /// Produces records to their topic's destination, and counts them in the report.
    async fn hand_over(
        &mut self,
        topic: TopicId,
        named: Option<PartitionIndex>,
        mut records: Vec<Record>,
    ) -> Result<Handed, SalvageError> {
        let count = records.len() as u64;
        let patience = Patience::new();

        if let Destination::Topic(view) = self.farewell().await?.destination(topic) {
            let marked = records
                .into_iter()
                .map(|record| record.salvaged(view.settings.ordered));
            records = marked.collect();
        }

        // Each attempt leaves only the unconfirmed records. The destination is looked up every
        // time, because the topic may be deleted meanwhile.
        while !records.is_empty() {
            let farewell = self.farewell().await?;
            let view = match farewell.destination(topic) {
                Destination::Topic(view) => view,
                Destination::Deleted => {
                    self.report.unwanted += count;
                    return Ok(Handed::Done);
                }
                Destination::Lost(name) => {
                    *self.report.lost_topics.entry(name).or_default() += count;
                    return Ok(Handed::StillNeeded);
                }
            };

            // Another topic has other partitions.
            let named = named.filter(|_| view.id == topic.0);
            if let Some(error) = sending::produce(&self.client, view, named, &mut records).await? {
                // That node may have stale metadata, so a leader is asked about the topic.
                if error.code() == Some(ErrorCode::UnknownTopic) {
                    self.farewell = None;
                }
                patience.pause(error).await?;
            }
        }

        self.report.records += count;
        Ok(Handed::Done)
    }
}
