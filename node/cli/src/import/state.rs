//! The checkpoint file from which an import resumes.

use crate::error::{CliError, CliResult};
use crate::files::{cannot_write_error, replace_atomically};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};

/// Why a source record is missing or incomplete at the destination.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum ImportSkipReason {
    /// The record was sent and did not arrive.
    NotStored,
    /// The source returns an error for the record.
    Unreadable,
    /// Key and payload exceed the topic's limit.
    TooLarge,
    /// The record was imported without its key, which looks auto-generated and would have exceeded
    /// the size limit.
    Key,
}

/// The import progress of one partition. Every offset before `next` is imported, deleted at the
/// source, `missing` or `sent`.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct PartitionImportCheckpoint {
    #[serde(skip)]
    pub(super) next: u64,
    /// The source topic's creation time, which distinguishes it from an earlier topic of that name.
    pub(super) created_at: u64,
    /// The lowest destination offset that the next record can get.
    pub(super) end_here: u64,
    /// The partition's end at the source, as last seen.
    pub(super) end_there: u64,
    /// The source has deleted the topic, and an import has already reported the records that were
    /// never copied.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) abandoned: bool,
    /// The state file has only `next` for this partition, as early releases wrote it.
    #[serde(skip)]
    pub(super) bare: bool,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) missing: BTreeMap<u64, ImportSkipReason>,
    /// Digests of the records whose outcome is unknown.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) sent: BTreeMap<u64, String>,
}

impl PartitionImportCheckpoint {
    /// The number of source records that are not known to be imported.
    pub(super) fn remaining_records(&self) -> u64 {
        let skipped = self
            .missing
            .values()
            .filter(|why| **why != ImportSkipReason::Key);
        let unread = self.end_there.saturating_sub(self.next);
        unread.saturating_add((skipped.count() + self.sent.len()) as u64)
    }

    /// Whether this position belongs to the source's topic that was created at that time. A topic
    /// that was recreated has other records at the same offsets.
    pub(super) fn is_for_topic_created_at(&self, created_at: u64) -> bool {
        [0, created_at].contains(&self.created_at)
    }
}

/// A partition whose topic the source has deleted before all records were imported.
pub(super) struct AbandonedPartitionImport {
    pub(super) topic: String,
    pub(super) index: u32,
    pub(super) records: u64,
}

/// The state file's key for a partition of the source topic `there` and the destination topic's
/// incarnation.
pub(super) fn import_checkpoint_key(there: &str, incarnation: u64, index: u32) -> String {
    format!("{there}@{incarnation}/{index}")
}

fn parse_key(key: &str) -> Option<(&str, u64, u32)> {
    let (there, rest) = key.rsplit_once('@')?;
    let (incarnation, index) = rest.split_once('/')?;
    Some((there, incarnation.parse().ok()?, index.parse().ok()?))
}

#[derive(Default, Serialize, Deserialize)]
struct Saved {
    from: String,
    /// The identity of the cluster that has the records; 0: not known. Topics of two clusters can
    /// have equal incarnations.
    #[serde(default)]
    cluster: u64,
    /// The next offset by `TOPIC@INCARNATION/PARTITION`, so that a recreated destination topic is
    /// imported again.
    next: BTreeMap<String, u64>,
    /// The complete import checkpoint of each partition, with the same keys as `next`.
    #[serde(default)]
    partitions: BTreeMap<String, PartitionImportCheckpoint>,
    /// Maps source topic names to destination names.
    #[serde(default)]
    renamed: BTreeMap<String, String>,
}

pub(super) struct ImportCheckpointFile {
    path: PathBuf,
    directory: File,
    saved: Saved,
    /// An exclusive lock: two imports that shared a checkpoint file would store every record twice.
    _lock: File,
}

impl ImportCheckpointFile {
    /// Locks and reads the checkpoint file of an import from the URL `from`. Without one, the
    /// import starts afresh.
    pub(super) fn open(path: &Path, from: &str) -> CliResult<Self> {
        let file_error = |why: String| {
            CliError::new(
                "file",
                format!("{}: {why}", path.display()),
                "correct it, or name another --state",
            )
        };

        let (directory, lock) = beside(path).map_err(|error| cannot_write_error(path, &error))?;
        // If the file system does not support locks, the import continues without one.
        if let Err(TryLockError::WouldBlock) = lock.try_lock() {
            let message = format!("another import uses {}", path.display());
            return Err(CliError::new("file", message, "wait until it ends"));
        }

        let saved: Saved = match std::fs::read_to_string(path) {
            Ok(text) => serde_json::from_str(text.trim_start_matches('\u{feff}'))
                .map_err(|why| file_error(why.to_string()))?,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Saved {
                from: from.into(),
                ..Saved::default()
            },
            Err(error) => return Err(CliError::file_access(path, &error)),
        };
        if saved.from != from {
            let why = format!("it belongs to an import from {:?}", saved.from);
            return Err(file_error(why));
        }

        Ok(Self {
            path: path.to_owned(),
            directory,
            saved,
            _lock: lock,
        })
    }

    /// Refuses a destination cluster other than the one that the checkpoints are for. Starting over
    /// would lose the checkpoints, and would import everything into a restored cluster a second
    /// time.
    pub(super) fn bind_to_cluster(&mut self, cluster: u64) -> CliResult {
        if cluster == 0 {
            return Ok(());
        }
        if ![0, cluster].contains(&self.saved.cluster) && !self.saved.next.is_empty() {
            return Err(CliError::new(
                "file",
                format!(
                    "{}: it belongs to an import into another cluster, or into one that was wiped since",
                    self.path.display()
                ),
                "check --server, or name another --state to import all records into this cluster",
            ));
        }
        self.saved.cluster = cluster;
        Ok(())
    }

    /// Returns the partly imported partitions for which `is_deleted` holds, given the source
    /// topic's name and the destination topic's id. Only one run reports each, since no later run
    /// could complete it.
    pub(super) fn abandon_deleted_partitions(
        &mut self,
        is_deleted: impl Fn(&str, u64, &PartitionImportCheckpoint) -> bool,
    ) -> Vec<AbandonedPartitionImport> {
        let mut all = Vec::new();
        for (key, position) in &mut self.saved.partitions {
            position.next = self.saved.next.get(key).copied().unwrap_or_default();
            if let Some((there, incarnation, index)) = parse_key(key)
                && !position.abandoned
                && is_deleted(there, incarnation, position)
                && position.remaining_records() > 0
            {
                position.abandoned = true;
                all.push(AbandonedPartitionImport {
                    topic: there.into(),
                    index,
                    records: position.remaining_records(),
                });
            }
        }
        all
    }

    pub(super) fn set_destination_name(&mut self, there: &str, here: &str) {
        self.saved.renamed.insert(there.into(), here.into());
    }

    pub(super) fn destination_name(&self, there: &str) -> String {
        let renamed = self.saved.renamed.get(there);
        renamed.map_or(there, String::as_str).into()
    }

    pub(super) fn partition_checkpoint(&self, key: &str) -> Option<PartitionImportCheckpoint> {
        Some(PartitionImportCheckpoint {
            next: *self.saved.next.get(key)?,
            bare: !self.saved.partitions.contains_key(key),
            ..self.saved.partitions.get(key).cloned().unwrap_or_default()
        })
    }

    pub(super) fn save_partition_checkpoint(
        &mut self,
        key: &str,
        position: &PartitionImportCheckpoint,
    ) -> CliResult {
        self.saved.next.insert(key.into(), position.next);
        self.saved.partitions.insert(key.into(), position.clone());
        self.save()
    }

    /// Writes and syncs the state file. A stale file after a power cut would cause duplicate
    /// imports.
    pub(super) fn save(&self) -> CliResult {
        let text = serde_json::to_string_pretty(&self.saved)?;
        replace_atomically(&self.path, &text, 0o644)?;
        let synced = self.directory.sync_all();
        synced.map_err(|error| cannot_write_error(&self.path, &error))
    }
}

/// Opens the checkpoint file's directory and a separate lock file. The checkpoint file is replaced
/// on save, so it cannot hold a lock.
fn beside(path: &Path) -> std::io::Result<(File, File)> {
    let path = std::path::absolute(path)?;
    let directory = path.parent().unwrap_or(&path);
    std::fs::create_dir_all(directory)?;
    let lock = path.with_added_extension("lock");
    let lock = File::options().append(true).create(true).open(lock)?;
    Ok((File::open(directory)?, lock))
}
