//! A shard's part in a backup: it pins its logs and WALs, and names their files at each step.
//!
//! Invariants: a log deletes nothing from before its positions are saved until it is copied, or the
//! backup fails; no copy session opens until the backup ends; a dropped backup holds nothing.

use crate::Shard;
use crate::partition::Partition;
use narad_base::faults;
use narad_base::messages::ReplySender;
use narad_base::messages::backup::{BackupRequest, LogCut, PinnedShard, WalCuts};
use narad_core::reclaim::partition_log_was_created;
use narad_storage::Wal;
use narad_storage::backup::{BackupFile, BackupPin};
use narad_wire::error::{ErrorCode, WireFault};
use narad_wire::runtime::slices::give_way;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use tokio::sync::mpsc;

pub(crate) fn backup_running_error() -> WireFault {
    WireFault::new(ErrorCode::Busy, "the owner is making a backup")
        .hint("the move begins when that is done")
        .retry_after_ms(1_000)
}

/// What one backup holds on one shard.
#[derive(Default)]
pub(super) struct ShardBackup {
    /// The logs and WALs that are not copied yet, by directory.
    held: RefCell<BTreeMap<PathBuf, Rc<Held>>>,
    are_logs_cut: Cell<bool>,
}

struct Held {
    /// Taken at the start, since a deleted topic has no name.
    name: String,
    pin: BackupPin,
    source: Source,
}

enum Source {
    Partition {
        partition: Rc<Partition>,
        /// That of its feeders when it was pinned.
        detour_count: u64,
    },
    Wal(Wal),
}

impl Held {
    fn check(&self) -> Result<(), WireFault> {
        if self.pin.is_held() {
            return Ok(());
        }

        let message = format!(
            "no backup was made: {} was closed before it was copied",
            self.name
        );
        let hint = "its topic was deleted, its disk has failed, or the node is stopping; take a new backup";
        Err(WireFault::new(ErrorCode::Refused, message).hint(hint))
    }

    fn cut(&self, is_deleting: bool) -> Result<LogCut, WireFault> {
        self.check()?;
        Ok(LogCut {
            dir: self.pin.dir().to_owned(),
            files: self.pin.cut(),
            is_deleting,
        })
    }
}

impl ShardBackup {
    /// A log that was opened again keeps its lost pin, which fails the backup.
    fn hold(&self, name: String, pin: BackupPin, source: Source) {
        let mut held = self.held.borrow_mut();
        held.entry(pin.dir().to_owned())
            .or_insert(Rc::new(Held { name, pin, source }));
    }

    fn hold_partition(&self, partition: &Rc<Partition>) {
        let source = Source::Partition {
            partition: partition.clone(),
            detour_count: partition.feeders.detour_count(),
        };
        let name = format!("partition {}", partition.label());
        self.hold(name, partition.log.pin_for_backup(), source);
    }

    fn all(&self) -> Vec<Rc<Held>> {
        self.held.borrow().values().cloned().collect()
    }

    async fn positions(&self, shard: &Shard, dir: &Path) -> Result<Vec<BackupFile>, WireFault> {
        let held = self.held.borrow()[dir].clone();
        let files = match &held.source {
            Source::Wal(wal) => wal.positions(&held.pin).await,
            Source::Partition { partition, .. } => {
                match shard.save_leases(partition, usize::MAX).await {
                    Ok(_) => held.pin.positions().await,
                    Err(error) => Err(error),
                }
            }
        };

        held.check()?;
        files.map_err(|error| faults::internal("backup", error))
    }

    async fn cut_logs(&self, shard: &Shard) -> Result<Vec<LogCut>, WireFault> {
        shard.check_logs_are_open()?;
        self.are_logs_cut.set(true);
        let state = shard.ctx.applied_metadata();

        let mut cuts = Vec::new();
        for held in self.all() {
            if let Source::Partition { partition, .. } = &held.source {
                let is_deleting = state
                    .topics
                    .get(&partition.key().topic)
                    .is_some_and(|topic| {
                        let settings = &topic.settings;
                        settings.delete_acked
                            || settings.retention_bytes.is_some()
                            || settings.retention_ms.is_some()
                    });
                cuts.push(held.cut(is_deleting)?);
                give_way().await;
            }
        }
        Ok(cuts)
    }

    fn cut_wals(&self) -> Result<WalCuts, WireFault> {
        let mut cuts = WalCuts::default();
        for held in self.all() {
            match &held.source {
                Source::Wal(_) => cuts.wals.push(held.cut(true)?),
                // A child's partition may have been cut with a mark above a record that went to
                // another one. After a restore it would drop that record, unless the stream is new.
                Source::Partition {
                    partition,
                    detour_count,
                } if partition.feeders.detour_count() != *detour_count => {
                    cuts.corrected.extend(held.pin.meta_without_streams());
                }
                Source::Partition { .. } => {}
            }
        }
        Ok(cuts)
    }

    fn release(&self, dir: &Path) -> Result<(), WireFault> {
        let held = self.held.borrow_mut().remove(dir);
        held.expect("a log is released once").check()
    }

    async fn answer(&self, shard: &Shard, request: BackupRequest) {
        // Nobody takes the answer if the backup has been dropped.
        match request {
            BackupRequest::Positions { dir, answer } => {
                let _ = answer.send(self.positions(shard, &dir).await);
            }
            BackupRequest::CutLogs { answer } => {
                let _ = answer.send(self.cut_logs(shard).await);
            }
            BackupRequest::CutWals { answer } => {
                let _ = answer.send(self.cut_wals());
            }
            BackupRequest::Release { dir, answer } => {
                let _ = answer.send(self.release(&dir));
            }
        }
    }
}

impl Shard {
    /// Answers with a [`PinnedShard`], and serves its requests until it is dropped.
    pub(crate) async fn pin_logs_for_backup(
        &self,
        answer: ReplySender<Result<PinnedShard, WireFault>>,
    ) {
        let backup = Rc::<ShardBackup>::default();
        self.upkeep.backups.borrow_mut().push(backup.clone());

        let (requests, mut received) = mpsc::channel(1);
        let dirs = self.pin_all(&backup).await;
        let _ = answer.send(dirs.map(|dirs| PinnedShard { dirs, requests }));
        while let Some(request) = received.recv().await {
            backup.answer(self, request).await;
        }

        self.upkeep
            .backups
            .borrow_mut()
            .retain(|other| !Rc::ptr_eq(other, &backup));
    }

    /// An earlier job may pass through a new log, and leave a mark there that drops its copy in a
    /// WAL's backup. So that log must not delete the job either.
    pub(crate) fn pin_new_log_for_backups(&self, partition: &Rc<Partition>) {
        let backups = self.upkeep.backups.borrow();
        for backup in backups.iter().filter(|backup| !backup.are_logs_cut.get()) {
            backup.hold_partition(partition);
        }
    }

    /// Returns the directories of the pinned logs and WALs.
    async fn pin_all(&self, backup: &ShardBackup) -> Result<Vec<PathBuf>, WireFault> {
        // A backup has only served logs and WALs.
        if self.has_unsalvaged_records() {
            return Err(faults::salvage_running());
        }
        self.check_logs_are_open()?;

        for partition in self.all_open_partitions() {
            if !partition.has_moved_or_been_deleted() {
                backup.hold_partition(&partition);
            }
        }
        for dispatcher in self.dispatchers.active_dispatchers() {
            let wal = dispatcher.wal.clone();
            let pin = wal.pin_for_backup().await;
            backup.hold("an ingress WAL".into(), pin, Source::Wal(wal));
        }
        Ok(backup.held.borrow().keys().cloned().collect())
    }

    fn check_logs_are_open(&self) -> Result<(), WireFault> {
        let state = self.ctx.applied_metadata();
        state
            .partitions_owned_by(&self.ctx.id)
            .filter(|(key, now)| self.is_shard_of(*key) && partition_log_was_created(now))
            .try_for_each(|(key, _)| self.get_open_partition(key).map(drop))
    }
}
