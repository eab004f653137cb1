//! A shard's part in a backup. While the backup runs, no segment of its logs is deleted and no copy
//! session opens.

use crate::Shard;
use crate::partition::Partition;
use narad_base::faults;
use narad_base::messages::{BackupLogPin, ReplySender, SegmentFileList};
use narad_core::ids::Offset;
use narad_core::reclaim::partition_log_was_created;
use narad_wire::error::{ErrorCode, WireFault};
use std::rc::Rc;
use tokio::sync::{mpsc, oneshot};

pub(crate) fn backup_running_error() -> WireFault {
    WireFault::new(ErrorCode::Busy, "the owner is making a backup")
        .hint("the move begins when that is done")
        .retry_after_ms(1_000)
}

/// A guard that keeps a shard's lease journal files in place while a backup copies them.
struct JournalPin<'a>(&'a Shard);

impl<'a> JournalPin<'a> {
    fn new(shard: &'a Shard) -> Self {
        shard.upkeep.journal_pins.update(|count| count + 1);
        Self(shard)
    }
}

impl Drop for JournalPin<'_> {
    fn drop(&mut self) {
        self.0.upkeep.journal_pins.update(|count| count - 1);
    }
}

impl Shard {
    /// Answers with a [`BackupLogPin`], and keeps the logs pinned until that is dropped.
    pub(crate) async fn pin_logs_for_backup(
        &self,
        answer: ReplySender<Result<BackupLogPin, WireFault>>,
    ) {
        self.upkeep.backups.update(|count| count + 1);
        self.run_hold(answer).await;
        self.upkeep.backups.update(|count| count - 1);
    }

    /// Every partition with a log that this shard owns. Fails if one of them is not open.
    fn owned_logs(&self) -> Result<Vec<Rc<Partition>>, WireFault> {
        let state = self.ctx.applied_metadata();
        state
            .partitions_owned_by(&self.ctx.id)
            .filter(|(key, now)| self.hashes_to_this_shard(*key) && partition_log_was_created(now))
            .map(|(key, _)| self.get_open_partition(key))
            .collect()
    }

    /// Keeps this shard's logs and WALs from deleting files during a backup, and lists their files
    /// on request. Ends when the backup drops its handles.
    async fn run_hold(&self, answer: ReplySender<Result<BackupLogPin, WireFault>>) {
        // A backup has only served logs and WALs.
        if self.has_unsalvaged_records() {
            let _ = answer.send(Err(faults::salvage_running()));
            return;
        }

        let partitions = match self.owned_logs() {
            Ok(partitions) => partitions,
            Err(fault) => {
                let _ = answer.send(Err(fault));
                return;
            }
        };

        let mut pins: Vec<_> = partitions
            .iter()
            .map(|partition| partition.log.pin(partition.log.start()))
            .collect();
        let mut journal_pin = Some(JournalPin::new(self));

        for partition in &partitions {
            let save = async {
                self.save_leases(partition, usize::MAX).await?;
                // Also persist the log's start, which retention may have advanced and not written
                // yet.
                if partition.log.start() > Offset(0) {
                    partition.log.persist_meta().await?;
                }
                Ok::<_, narad_storage::StorageError>(())
            };
            if let Err(error) = save.await {
                let _ = answer.send(Err(faults::internal("backup", error)));
                return;
            }
        }

        let dispatchers = self.dispatchers.active_dispatchers();
        let mut wal_delete_locks = Vec::new();
        for dispatcher in &dispatchers {
            wal_delete_locks.push(dispatcher.delete_lock.lock().await);
        }

        let dirs = partitions
            .iter()
            .map(|partition| partition.log.dir().to_owned())
            .chain(dispatchers.iter().map(|dispatcher| dispatcher.wal.dir()))
            .collect();
        let (list_files, mut listing_requests) = mpsc::channel(1);
        let (wal_guard, wals_copied) = oneshot::channel();
        let _ = answer.send(Ok(BackupLogPin {
            dirs,
            list_files,
            wal_guard,
        }));

        let listings = async {
            while let Some(answer) = listing_requests.recv().await {
                // A backup copies the lease journals before it lists the log segments.
                journal_pin.take();

                // A WAL that failed and was reopened has a new dispatcher, whose lock is not held.
                let are_wals_unchanged = self
                    .dispatchers
                    .active_dispatchers()
                    .iter()
                    .zip(&dispatchers)
                    .all(|(current, held)| Rc::ptr_eq(current, held));
                let logs = if are_wals_unchanged {
                    self.owned_logs()
                } else {
                    Err(faults::wal_recovering("it failed during the backup"))
                };

                let _ = answer.send(logs.map(|logs| {
                    pins.extend(
                        logs.iter()
                            .map(|partition| partition.log.pin(partition.log.start())),
                    );
                    let wal_files: SegmentFileList = dispatchers
                        .iter()
                        .flat_map(|dispatcher| dispatcher.wal.durable_files())
                        .collect();
                    let log_files = logs
                        .iter()
                        .flat_map(|partition| partition.log.durable_files())
                        .collect();
                    [wal_files, log_files]
                }));
            }
        };

        // The WALs are released as soon as they are copied; the logs stay pinned while listings may
        // come.
        futures::join!(listings, async {
            let _ = wals_copied.await;
            drop(wal_delete_locks);
        });
    }
}
