//! Writes a backup's files, on threads of its own.
//!
//! A thread may hang at the destination for ever. So no shard touches the destination, and a thread
//! has only weak links to the shards: a backup that is dropped releases its pins at once.

use narad_base::data_dir::copying::DirectoryCopy;
use narad_base::data_dir::{VolatileStorageKind, contents};
use narad_base::faults;
use narad_base::messages::backup::{BackupAnswer, BackupRequest, LogCut, PinnedShard};
use narad_storage::backup::BackupFile;
use narad_storage::offline::{LogReport, verify};
use narad_wire::client::BackupView;
use narad_wire::error::{ErrorCode, WireFault};
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::sync::{mpsc, oneshot};

const THREAD_NAME: &str = "backup";
/// How often a backup looks whether the previous one is out of its way.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The number of abandoned backups whose files are being removed.
static REMOVALS: AtomicUsize = AtomicUsize::new(0);
/// The second since 1970 in which the latest backup ended.
static LAST_END_S: AtomicU64 = AtomicU64::new(0);

/// Tells a thread whether its caller still waits.
type IsWanted<'a> = &'a dyn Fn() -> bool;

fn failed(error: impl std::fmt::Display) -> WireFault {
    WireFault::new(ErrorCode::Refused, format!("no backup was made: {error}"))
        .hint("name a new directory on a disk with room, which the node's user may write (under systemd: ReadWritePaths=)")
}

fn start_thread(work: Box<dyn FnOnce() + Send>) -> io::Result<()> {
    let thread = thread::Builder::new().name(THREAD_NAME.into()).spawn(|| {
        narad_storage::unpin_thread();
        work();
    });
    thread.map(drop)
}

async fn on_thread<T: Send + 'static>(
    work: impl FnOnce(IsWanted<'_>) -> Result<T, WireFault> + Send + 'static,
) -> Result<T, WireFault> {
    let (answer, done) = oneshot::channel();
    let work = move || {
        let outcome = work(&|| !answer.is_closed());
        let _ = answer.send(outcome);
    };

    start_thread(Box::new(work)).map_err(failed)?;
    done.await.map_err(|_| faults::shutting_down())?
}

#[derive(Clone)]
struct ShardLink(mpsc::WeakSender<BackupRequest>);

impl ShardLink {
    /// Blocks until the shard has answered.
    fn ask<T>(
        &self,
        request: impl FnOnce(BackupAnswer<T>) -> BackupRequest,
    ) -> Result<T, WireFault> {
        let (answer, answered) = oneshot::channel();
        let requests = self.0.upgrade().ok_or_else(faults::shutting_down)?;
        let _ = requests.blocking_send(request(answer));
        answered
            .blocking_recv()
            .map_err(|_| faults::shutting_down())?
    }
}

/// An unfinished backup. Dropping it removes its files.
pub(super) struct BackupWriter {
    /// `None` only while the writer is dropped.
    copy: Option<DirectoryCopy>,
    shards: Vec<ShardLink>,
    /// The logs in the order of copying, once they are cut.
    logs: Option<Vec<(ShardLink, LogCut)>>,
}

impl Drop for BackupWriter {
    fn drop(&mut self) {
        // On a backup's thread, a failed step has removed its files by the time it is answered.
        if thread::current().name() == Some(THREAD_NAME) {
            return;
        }

        let copy = self.copy.take();
        let end_removal = || {
            REMOVALS.fetch_sub(1, Ordering::Relaxed);
        };
        REMOVALS.fetch_add(1, Ordering::Relaxed);
        let removal = move || {
            drop(copy);
            end_removal();
        };
        start_thread(Box::new(removal)).unwrap_or_else(|_| end_removal());
    }
}

impl BackupWriter {
    fn copy(&self) -> &DirectoryCopy {
        self.copy.as_ref().expect("the writer is not dropped")
    }

    fn add(&self, files: &[BackupFile], is_wanted: IsWanted<'_>) -> Result<(), WireFault> {
        files
            .iter()
            .try_for_each(|file| self.copy().add(file, is_wanted))
            .map_err(failed)
    }

    /// Begins a backup of the data directory `from`.
    pub(super) async fn save_positions(
        from: PathBuf,
        to: PathBuf,
        shards: &[PinnedShard],
    ) -> Result<Self, WireFault> {
        let dirs = Vec::from_iter(shards.iter().map(|shard| shard.dirs.clone()));
        let shards = shards
            .iter()
            .map(|shard| ShardLink(shard.requests.downgrade()))
            .collect();

        on_thread(move |is_wanted| {
            wait_for_previous_backup(&to, is_wanted);
            let copy = Some(begin_copy(&from, &to).map_err(failed)?);
            let writer = Self {
                copy,
                shards,
                logs: None,
            };

            // One log at a time, since each comes with open files.
            for (shard, dirs) in writer.shards.iter().zip(dirs) {
                for dir in dirs {
                    let files = shard.ask(|answer| BackupRequest::Positions { dir, answer })?;
                    writer.add(&files, is_wanted)?;
                }
            }
            Ok(writer)
        })
        .await
    }

    pub(super) const fn has_cut_logs(&self) -> bool {
        self.logs.is_some()
    }

    pub(super) async fn cut_logs(mut self) -> Result<Self, WireFault> {
        on_thread(move |_| {
            let mut logs = Vec::new();
            for shard in &self.shards {
                let cuts = shard.ask(|answer| BackupRequest::CutLogs { answer })?;
                logs.extend(cuts.into_iter().map(|cut| (shard.clone(), cut)));
            }

            // A small queue must not fill up while it waits behind a large history.
            logs.sort_by_cached_key(|(_, cut)| {
                let bytes: u64 = cut.files.iter().map(BackupFile::bytes).sum();
                (!cut.is_deleting, bytes)
            });
            self.logs = Some(logs);
            Ok(self)
        })
        .await
    }

    pub(super) async fn copy_metadata(self, root: PathBuf) -> Result<Self, WireFault> {
        on_thread(move |_| {
            let is_of_node = |name: &str| name.ends_with(".json");
            let is_of_raft = |name: &str| name != "spare" && !name.ends_with(".tmp");

            // `node.json` comes second, so that it names any finalisation that was applied.
            self.copy()
                .copy_files_when_stable(&root.join("raft"), is_of_raft)
                .map_err(failed)?;
            self.copy()
                .copy_files_when_stable(&root, is_of_node)
                .map_err(failed)?;
            Ok(self)
        })
        .await
    }

    /// Cuts the WALs, copies all records, verifies them, and gives the backup its name.
    pub(super) async fn finish(mut self, warnings: Vec<String>) -> Result<BackupView, WireFault> {
        on_thread(move |is_wanted| {
            self.copy_records(is_wanted)?;
            self.verify_and_rename(warnings, is_wanted).map_err(failed)
        })
        .await
    }

    fn copy_records(&mut self, is_wanted: IsWanted<'_>) -> Result<(), WireFault> {
        // The WALs come first, because a full one refuses jobs of every topic.
        let mut cuts = Vec::new();
        for shard in &self.shards {
            let found = shard.ask(|answer| BackupRequest::CutWals { answer })?;
            self.add(&found.corrected, is_wanted)?;
            cuts.extend(found.wals.into_iter().map(|cut| (shard.clone(), cut)));
        }
        cuts.extend(self.logs.take().expect("logs are cut before WALs"));

        let files = cuts.iter().flat_map(|(_, cut)| &cut.files);
        self.copy()
            .check_free_space(files.map(BackupFile::bytes))
            .map_err(failed)?;

        for (shard, LogCut { dir, files, .. }) in cuts {
            // A lost pin explains a missing file, so its error goes first.
            let copied = self.add(&files, is_wanted);
            shard.ask(|answer| BackupRequest::Release { dir, answer })?;
            copied?;
        }
        Ok(())
    }

    fn verify_and_rename(
        &self,
        mut warnings: Vec<String>,
        is_wanted: IsWanted<'_>,
    ) -> io::Result<BackupView> {
        let partial = &self.copy().partial;
        let logs = verify(partial).map_err(io::Error::other)?.logs;
        logs.iter().try_for_each(touch_if_damaged)?;
        contents::save_backup_totals(partial).map_err(io::Error::other)?;

        let volatility = VolatileStorageKind::detect(partial);
        warnings.extend(volatility.map(|kind| format!("the backup is {kind}")));
        if !is_wanted() {
            return Err(io::ErrorKind::Interrupted.into());
        }
        LAST_END_S.store(second_of(SystemTime::now()), Ordering::Relaxed);
        self.copy().sync_and_rename()?;

        let damaged = logs.iter().filter_map(|log| {
            let place = log.path.strip_prefix(partial).ok()?.display();
            Some(format!("{place}: {}", log.problems.first()?))
        });
        Ok(BackupView {
            records: logs.iter().map(|log| log.records).sum(),
            bytes: logs.iter().map(|log| log.bytes).sum(),
            damaged: damaged.collect(),
            warning: warnings.join("; "),
        })
    }
}

fn second_of(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs()
}

fn wait_for_previous_backup(to: &Path, is_wanted: IsWanted<'_>) {
    // The command begins again under the same name when another node was busy.
    let is_being_removed =
        || REMOVALS.load(Ordering::Relaxed) > 0 && to.with_added_extension("partial").exists();

    // rsync compares whole seconds, and a meta file always has the same size. The times of files
    // lag behind the clock by up to a tick of the kernel.
    let is_same_second = || {
        let now = SystemTime::now();
        [now - POLL_INTERVAL, now]
            .map(second_of)
            .contains(&LAST_END_S.load(Ordering::Relaxed))
    };

    while is_wanted() && (is_being_removed() || is_same_second()) {
        thread::sleep(POLL_INTERVAL);
    }
}

fn begin_copy(from: &Path, to: &Path) -> io::Result<DirectoryCopy> {
    match VolatileStorageKind::detect(to).filter(|danger| danger.is_unfit_for_backup()) {
        Some(danger) => Err(io::Error::other(format!("{} is {danger}", to.display()))),
        None => DirectoryCopy::begin(from, to),
    }
}

/// Damage changes bytes but no time, so the files of such a log must not look like last night's.
fn touch_if_damaged(log: &LogReport) -> io::Result<()> {
    if log.problems.is_empty() {
        return Ok(());
    }

    for file in log.path.read_dir()? {
        // A file system that refuses this has not taken the old time either.
        let _ = File::open(file?.path())?.set_modified(SystemTime::now());
    }
    Ok(())
}
