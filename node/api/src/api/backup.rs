//! A backup of a running node, in two steps.
//!
//! Records flow between logs: from WALs to partitions, to dead-letter topics and to children. So
//! every node first saves its positions (frontiers, cursors, WAL checkpoints), and only then does
//! any node cut its logs. A record that a saved position has passed is then inside the cut of the
//! log that it went to.

use super::Api;
use futures::future::try_join_all;
use narad_base::data_dir::VolatileStorageKind;
use narad_base::data_dir::copying::DirectoryCopy;
use narad_base::faults;
use narad_base::messages::ShardAdminRequest;
use narad_base::messages::{BackupLogPin, SegmentFileList};
use narad_core::access::Operation;
use narad_core::ids::NodeId;
use narad_core::meta::MetaState;
use narad_wire::client::BackupView;
use narad_wire::error::{ErrorCode, WireFault};
use std::cell::{Cell, RefCell};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::sync::oneshot;

/// A node's backup after its first step: ack frontiers, cursors and WAL checkpoints are saved, the
/// logs not yet.
pub(crate) struct NodeBackupInProgress {
    api: Api,
    began: Arc<MetaState>,
    parts: Cell<Option<(DirectoryCopy, Vec<BackupLogPin>)>>,
    /// Guards that block partition moves until the caller drops the backup, after all nodes have
    /// finished.
    holds: RefCell<Vec<Box<dyn std::any::Any>>>,
}

/// Runs blocking file work on its own thread. The work can check whether its caller still waits.
async fn on_thread<T: Send + 'static>(
    work: impl FnOnce(&dyn Fn() -> bool) -> io::Result<T> + Send + 'static,
) -> Result<T, WireFault> {
    let failed = |error: io::Error| {
        WireFault::new(ErrorCode::Refused, format!("no backup was made: {error}"))
            .hint("name a new directory on a disk with room, which the node's user may write (under systemd: ReadWritePaths=)")
    };
    let (answer, done) = oneshot::channel();
    std::thread::Builder::new()
        .name("backup".into())
        .spawn(move || {
            narad_storage::unpin_thread();
            let outcome = work(&|| !answer.is_closed());
            let _ = answer.send(outcome);
        })
        .map_err(failed)?;
    done.await
        .map_err(|_| faults::shutting_down())?
        .map_err(failed)
}

fn check_place(dir: &Path) -> io::Result<()> {
    match VolatileStorageKind::detect(dir).filter(|danger| danger.is_unfit_for_backup()) {
        Some(danger) => Err(io::Error::other(format!("{} is {danger}", dir.display()))),
        None => Ok(()),
    }
}

/// Whether `node` has got or lost a partition. The first step of a backup has saved nothing of the
/// former, and the second finds no log of the latter.
fn has_ownership_changed(node: &NodeId, before: &MetaState, now: &MetaState) -> bool {
    now.assignments().any(|(key, assignment)| {
        let earlier = before.assignment(key);
        let first_epoch = earlier.map_or(assignment.born, |earlier| earlier.epoch);
        let was_owner = earlier.is_some_and(|earlier| earlier.owner == *node);

        first_epoch != assignment.epoch && (was_owner || assignment.owner == *node)
    })
}

fn moving() -> WireFault {
    WireFault::new(ErrorCode::Busy, "partitions of this node are moving")
        .hint("try again when narad cluster moves shows none")
        .retry_after_ms(500)
}

impl Api {
    /// The first step of a backup: blocks moves, and copies the ack frontiers, cursors and WAL
    /// checkpoints into `dir`.
    pub(crate) async fn begin_backup(&self, dir: &Path) -> Result<NodeBackupInProgress, WireFault> {
        let _permit = self.enter(Operation::Order, "").await?;
        let ctx = self.ctx();

        if !dir.is_absolute() {
            return Err(faults::invalid(
                "the directory is not an absolute path",
                "name it as on the node's machine",
            ));
        }
        if ctx.disk_watch.is_hung() {
            let fault = WireFault::new(ErrorCode::Refused, "this node's disk hangs");
            return Err(fault.hint("back up each of the others with --node ID"));
        }

        let metadata_without_moves = || {
            let state = ctx.applied_metadata();
            (!state.moves_delay_backup_of(&ctx.id))
                .then_some(state)
                .ok_or_else(moving)
        };

        ctx.raft_read_barrier().await?;
        metadata_without_moves()?;

        let pins = try_join_all(ctx.shards.iter().map(async |shard| {
            shard
                .send_and_await_reply(|answer| ShardAdminRequest::PinForBackup { answer })
                .await?
        }))
        .await?;
        // A move may have opened its copy session before the backup blocked moves.
        let metadata_at_start = metadata_without_moves()?;

        self.audit(serde_json::json!({ "command": "backup", "dir": dir }));
        let from = ctx.config.data_dir.clone();
        let to = dir.join(ctx.id.as_str());
        let dirs: Vec<PathBuf> = pins.iter().flat_map(|pin| pin.dirs.clone()).collect();

        let copy = on_thread(move |_| {
            check_place(&to)?;
            let copy = DirectoryCopy::begin(&from, &to)?;
            // A path with `..` after a new directory can be resolved only now that the directory
            // exists.
            check_place(&copy.partial)?;

            for dir in dirs {
                copy.copy_files_when_stable(&dir, |name| {
                    ["meta", "acked", "segments.list", "identity", "rerouted"].contains(&name)
                        || narad_storage::format::journal::FILES.contains(&name)
                })?;
            }
            Ok(copy)
        })
        .await?;

        Ok(NodeBackupInProgress {
            api: self.clone(),
            began: metadata_at_start,
            parts: Cell::new(Some((copy, pins))),
            holds: RefCell::default(),
        })
    }
}

impl NodeBackupInProgress {
    /// The second step of a backup: copies the metadata, the WALs and the logs, verifies the copy,
    /// and gives it its final name.
    pub(crate) async fn complete(&self) -> Result<BackupView, WireFault> {
        let _permit = self.api.enter(Operation::Order, "").await?;
        let ctx = self.api.shard().ctx.clone();
        let (copy, pins) = self
            .parts
            .take()
            .ok_or_else(|| faults::invalid("this backup is over", "begin another"))?;

        // The backed-up metadata must include every topic that got records before any node saved
        // its positions.
        ctx.raft_read_barrier().await?;

        let mut wals = SegmentFileList::new();
        let mut logs = SegmentFileList::new();
        let mut wal_holds = Vec::new();
        for pin in pins {
            let (answer, file_lists) = oneshot::channel();
            let _ = pin.list_files.send(answer).await;
            let [wal_files, log_files] =
                file_lists.await.map_err(|_| faults::shutting_down())??;
            wals.extend(wal_files);
            logs.extend(log_files);
            wal_holds.push(pin.wal_guard);
            self.holds.borrow_mut().push(Box::new(pin.list_files));
        }

        let metadata_at_start = self.began.clone();
        on_thread(move |is_caller_waiting| {
            let root = &ctx.config.data_dir;
            copy.check_free_space(wals.iter().chain(&logs).map(|(_, bytes)| *bytes))?;

            copy.copy_files_when_stable(root, |name| name.ends_with(".json"))?;
            copy.copy_files_when_stable(&root.join("raft"), |name| {
                name != "spare" && !name.ends_with(".tmp")
            })?;

            if has_ownership_changed(&ctx.id, &metadata_at_start, &ctx.applied_metadata()) {
                return Err(io::Error::other(
                    "a partition has moved here or away meanwhile; try again",
                ));
            }

            // The WALs come first, so that they are released before the long copy of the logs.
            wals.iter()
                .try_for_each(|(path, bytes)| copy.copy_file(path, *bytes, is_caller_waiting))?;
            drop(wal_holds);
            logs.iter()
                .try_for_each(|(path, bytes)| copy.copy_file(path, *bytes, is_caller_waiting))?;

            let logs = narad_storage::offline::verify(&copy.partial)
                .map_err(io::Error::other)?
                .logs;
            narad_base::data_dir::contents::save_backup_totals(&copy.partial)
                .map_err(io::Error::other)?;

            let volatility = VolatileStorageKind::detect(&copy.partial);
            copy.sync_and_rename()?;

            let damaged = logs.iter().filter_map(|log| {
                Some(format!(
                    "{}: {}",
                    log.path.strip_prefix(&copy.partial).ok()?.display(),
                    log.problems.first()?
                ))
            });
            Ok(BackupView {
                records: logs.iter().map(|log| log.records).sum(),
                bytes: logs.iter().map(|log| log.bytes).sum(),
                damaged: damaged.collect(),
                warning: volatility.map_or_else(String::new, |volatility| {
                    format!("the backup is {volatility}")
                }),
            })
        })
        .await
    }
}
