//! Opens, recovers and closes the ingress WALs of one shard, each with its dispatcher.
//!
//! A WAL that a disk error has stopped takes no records, but those that it holds are confirmed. So
//! its dispatcher goes on sending them until the WAL has been recovered from the disk. A send needs
//! no write: each entry was stored with its sender, and owners recognise a repeat by that. Reroutes
//! do write, and wait for the recovery. The recovered WAL inherits which entries are done.
//!
//! Invariants: WALs left behind by a run with more shards are adopted; a stopped WAL writes nothing
//! from before its recovery on; a WAL has one running dispatcher at most.

use crate::limits::{WAL_RECOVERY_INTERVAL_MS, WAL_SEGMENTS_MIN};
use crate::produce::dispatcher::IngressWalDispatcher;
use crate::{Shard, ShardError};
use narad_base::context::NodeContext;
use narad_base::metrics::ShardLabel;
use narad_core::defaults::WAL_DISK_MAX_PERCENT;
use narad_core::ids::{MonoMs, NodeId, ShardIndex, TopicId, WalSeq};
use narad_storage::{StorageError, Wal, WalOptions};
use narad_wire::runtime::{cold, tasks};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

/// The tasks that drain a shard's ingress WALs: first for its own WAL, then for those adopted from
/// shards that no longer exist.
pub struct IngressWalDispatchers {
    all: Vec<RefCell<RunningDispatcher>>,
    options: WalOptions,
    reroutes: Cell<u64>,
    /// Held during a recovery, so that a shutdown does not cancel one whose writes are in flight.
    recovery_lock: tokio::sync::Mutex<()>,
}

/// The dispatcher of one WAL, and its tasks while they run.
struct RunningDispatcher {
    dispatcher: Rc<IngressWalDispatcher>,
    dispatching: Option<tasks::Task<()>>,
    upkeep: Option<tasks::Task<()>>,
    /// The lost records of this opening of the WAL that the metrics have counted.
    counted_losses: u64,
    /// The records that were lost with missing segment files, by the evidence on the disk.
    missing_records: u64,
    /// Recovers the WAL after a disk error.
    supervisor: Option<tasks::Task<()>>,
}

fn wal_dir(root: &Path, index: u32) -> PathBuf {
    root.join("shards").join(index.to_string()).join("wal")
}

/// The size cap of one WAL: the node's cap divided among its shards.
fn cap_bytes(ctx: &NodeContext) -> u64 {
    let whole =
        ctx.config.storage.wal_cap_bytes.unwrap_or_else(|| {
            match nix::sys::statvfs::statvfs(&ctx.config.data_dir) {
                Ok(disk) => {
                    let bytes = disk.blocks() * disk.fragment_size();
                    bytes / 100 * WAL_DISK_MAX_PERCENT
                }
                Err(error) => {
                    tracing::warn!(
                        %error,
                        "failed to read the disk's size; the ingress WAL gets the default cap"
                    );
                    WalOptions::default().cap_bytes
                }
            }
        });
    whole / u64::from(ctx.config.shards.max(1))
}

/// Indexes of shards that no longer exist and left a WAL that this shard adopts.
fn orphans(root: &Path, shards: u32, index: ShardIndex) -> Result<Vec<u32>, ShardError> {
    let path = root.join("shards");
    let listing = match std::fs::read_dir(&path) {
        Ok(listing) => listing,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => {
            return Err(ShardError::Directory {
                path,
                message: error.to_string(),
            });
        }
    };
    let mut found: Vec<u32> = listing
        .filter_map(Result::ok)
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .filter(|old| *old >= shards && old % shards == index.0)
        .filter(|old| wal_dir(root, *old).exists())
        .collect();
    found.sort_unstable();
    Ok(found)
}

impl IngressWalDispatchers {
    /// Opens the shard's own WAL and the WALs that it adopts.
    pub async fn open(ctx: &Arc<NodeContext>, index: ShardIndex) -> Result<Self, ShardError> {
        let root = &ctx.config.data_dir;
        let mut options = WalOptions {
            cap_bytes: cap_bytes(ctx),
            ..WalOptions::default()
        };
        options.log.max_record_bytes = narad_core::defaults::STORED_RECORD_MAX_BYTES;
        options.log.segment_bytes = options
            .log
            .segment_bytes
            .min(options.cap_bytes / WAL_SEGMENTS_MIN);

        let mut indexes = vec![index.0];
        indexes.extend(orphans(root, ctx.config.shards.max(1), index)?);

        let mut dispatchers = Vec::new();
        for (position, wal_index) in indexes.into_iter().enumerate() {
            let dir = wal_dir(root, wal_index);
            let wal = open_wal(&dir, &options).await?;
            let pending = wal.pending();
            let is_adopted = position > 0;
            if is_adopted {
                tracing::info!(shard = %index, of = wal_index, records = pending.records, "the WAL of a shard that is gone is adopted");
            } else {
                tracing::info!(shard = %index, records = pending.records, cap_bytes = options.cap_bytes, "ingress WAL opened");
            }
            dispatchers.push(RefCell::new(RunningDispatcher::new(ctx, wal)));
        }

        Ok(Self {
            all: dispatchers,
            options,
            reroutes: Cell::new(0),
            recovery_lock: tokio::sync::Mutex::default(),
        })
    }

    /// Starts each WAL's dispatcher and supervisor.
    pub fn start(&self, shard: &Rc<Shard>) {
        for at in 0..self.all.len() {
            self.all[at].borrow_mut().start(shard);
            let shard = shard.clone();
            let supervisor =
                cold::spawn(async move { shard.dispatchers.supervise(at, &shard).await });
            self.all[at].borrow_mut().supervisor = Some(supervisor);
        }
    }

    /// Reopens a WAL whenever a disk error has stopped it.
    async fn supervise(&self, wal_index: usize, shard: &Rc<Shard>) {
        let mut logged_reason = String::new();
        self.count_missing_records(wal_index).await;

        loop {
            glommio::timer::sleep(Duration::from_millis(WAL_RECOVERY_INTERVAL_MS)).await;

            // An operator clears the metric by deleting the evidence.
            if self.all[wal_index].borrow().missing_records > 0 {
                self.count_missing_records(wal_index).await;
            }

            let dispatcher = self.all[wal_index].borrow().dispatcher.clone();
            let Some(reason) = dispatcher.wal.failed() else {
                continue;
            };

            // Each cause is logged as an error once, not at every attempt.
            if logged_reason != reason {
                tracing::error!(
                    dir = %dispatcher.wal.dir().display(), reason,
                    "an ingress WAL has stopped after a failure; recovering it from the disk"
                );
            }

            let _recovering = self.recovery_lock.lock().await;
            match self.reopen(&self.all[wal_index], &shard.ctx).await {
                Ok(()) => {
                    self.all[wal_index].borrow_mut().start(shard);
                    logged_reason.clear();
                    self.count_missing_records(wal_index).await;
                }
                Err(error) => {
                    let error = error.to_string();
                    if logged_reason == reason {
                        tracing::debug!(error, "the ingress WAL cannot be recovered yet");
                    } else {
                        tracing::error!(
                            error,
                            "failed to recover the ingress WAL; retrying. Free disk space, or \
                             replace the disk"
                        );
                    }
                    logged_reason = reason;
                }
            }
        }
    }

    async fn count_missing_records(&self, wal_index: usize) {
        let wal = self.all[wal_index].borrow().dispatcher.wal.clone();

        // After an error the earlier count stands. A failing disk is reported by its writers.
        if let Ok(records) = wal.count_missing_records().await {
            self.all[wal_index].borrow_mut().missing_records = records;
        }
    }

    /// Recovers a stopped WAL from the disk, and gives it a new dispatcher for the caller to start.
    /// After an error the old dispatcher still runs.
    async fn reopen(
        &self,
        running: &RefCell<RunningDispatcher>,
        ctx: &NodeContext,
    ) -> Result<(), StorageError> {
        let old = running.borrow().dispatcher.clone();

        // Closing waits for writes in flight. Its error is expected, since the WAL has failed.
        if let Err(error) = old.close_wal().await {
            tracing::debug!(%error, "the stopped WAL did not close cleanly");
        }
        let wal = open_wal(&old.wal.dir(), &self.options).await?;

        // A batch that ends after this is sent again, and its owner drops the duplicates.
        stop_tasks(running).await;
        wal.inherit_done(&old.wal);
        tracing::warn!(dir = %wal.dir().display(), records = wal.pending().records, "the ingress WAL is open again");

        let mut running = running.borrow_mut();
        running.dispatcher = IngressWalDispatcher::new(ctx, wal);
        running.dispatcher.request_checkpoint();
        running.counted_losses = 0;
        Ok(())
    }

    /// Stops the dispatchers and closes the WALs.
    pub async fn close(&self, ctx: &NodeContext) {
        let _no_recovery = self.recovery_lock.lock().await;

        for running in &self.all {
            // Stop the supervisor first, or it could restart the other tasks.
            let supervisor = running.borrow_mut().supervisor.take();
            if let Some(supervisor) = supervisor {
                supervisor.cancel().await;
            }
            stop_tasks(running).await;

            // The disk may work again, and only a recovered WAL saves which entries are done.
            let has_stopped = running.borrow().dispatcher.wal.failed().is_some();
            if has_stopped && let Err(error) = self.reopen(running, ctx).await {
                tracing::debug!(%error, "the ingress WAL cannot be recovered yet");
            }

            let dispatcher = running.borrow().dispatcher.clone();
            if let Err(error) = dispatcher.close_wal().await {
                tracing::warn!(
                    %error,
                    "failed to close an ingress WAL cleanly; the next start recovers it"
                );
            }
        }
    }

    /// The current dispatcher of each ingress WAL. Recovery from a disk error replaces a
    /// dispatcher.
    pub(crate) fn active_dispatchers(&self) -> Vec<Rc<IngressWalDispatcher>> {
        self.all
            .iter()
            .map(|running| running.borrow().dispatcher.clone())
            .collect()
    }

    /// The shard's own ingress WAL. Recovery from a disk error replaces it.
    pub(crate) fn own_wal(&self) -> Wal {
        self.all[0].borrow().dispatcher.wal.clone()
    }

    /// The owners whose records fill their room in the shard's own WAL, each with those bytes.
    pub(crate) fn owners_without_room(&self) -> BTreeMap<NodeId, u64> {
        let dispatcher = &self.all[0].borrow().dispatcher;
        let free_bytes = dispatcher
            .wal
            .cap_bytes()
            .saturating_sub(dispatcher.wal.used_bytes());
        dispatcher.machine.borrow().owners_without_room(free_bytes)
    }

    /// Reports that records from sequence `first` on, accepted at `at`, are durable in the shard's
    /// own WAL.
    pub(crate) fn record_wal_append(&self, first: WalSeq, at: MonoMs) {
        self.all[0].borrow().dispatcher.record_wal_append(first, at);
    }

    /// Reports that rerouted records were appended to the shard's own WAL.
    pub(crate) fn record_reroute(&self) {
        self.reroutes.update(|count| count + 1);
        self.all[0].borrow().dispatcher.notify_appended();
    }

    /// The number of reroutes into the shard's own WAL so far.
    pub(crate) fn reroute_count(&self) -> u64 {
        self.reroutes.get()
    }

    /// Wakes the dispatchers, because records may be waiting for a change of owner.
    pub(crate) fn notify_metadata_changed(&self) {
        for running in &self.all {
            running.borrow().dispatcher.notify_metadata_changed();
        }
    }

    /// Counts, for each dead node, the records in all WALs that wait for it and cannot be rerouted.
    pub(crate) fn records_waiting_for_dead_owners(&self) -> BTreeMap<NodeId, u64> {
        let mut all = BTreeMap::new();
        for dispatcher in self.active_dispatchers() {
            for (owner, records) in dispatcher
                .machine
                .borrow()
                .records_waiting_for_dead_owners()
            {
                *all.entry(owner).or_default() += records;
            }
        }
        all
    }

    /// Counts the records in all WALs, of one topic or of each.
    pub(crate) fn waiting_records(&self, only: Option<TopicId>) -> BTreeMap<TopicId, u64> {
        let mut all = BTreeMap::new();
        for dispatcher in self.active_dispatchers() {
            for (topic, records) in dispatcher.machine.borrow().waiting_records(only) {
                *all.entry(topic).or_default() += records;
            }
        }
        all
    }

    /// Publishes the size of all WALs, and counts the records that they have lost to damage.
    pub(crate) fn update_metrics(&self, ctx: &NodeContext, shard: ShardIndex) {
        let metrics = &ctx.metrics;
        let mut used_bytes = 0;
        let mut missing_records: u64 = 0;

        for running in &self.all {
            let mut running = running.borrow_mut();
            used_bytes += running.dispatcher.wal.used_bytes();
            missing_records = missing_records.saturating_add(running.missing_records);

            let lost_count = running.dispatcher.wal.pending().lost;
            metrics
                .skipped_records
                .inc_by(lost_count - running.counted_losses);
            running.counted_losses = lost_count;
        }

        let label = ShardLabel { shard: shard.0 };
        let gauge = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
        metrics
            .wal_bytes
            .get_or_create(&label)
            .set(gauge(used_bytes));
        metrics
            .wal_cap_bytes
            .get_or_create(&label)
            .set(gauge(self.options.cap_bytes));
        metrics
            .wal_lost_records
            .get_or_create(&label)
            .set(gauge(missing_records));
    }

    /// Undispatched records in all WALs.
    pub(crate) fn undispatched_record_count(&self) -> u64 {
        let pending =
            |running: &RefCell<RunningDispatcher>| running.borrow().dispatcher.wal.pending();
        self.all
            .iter()
            .map(|running| pending(running).records)
            .sum()
    }
}

/// Stops a dispatcher's tasks, if they run.
async fn stop_tasks(running: &RefCell<RunningDispatcher>) {
    let dispatcher = running.borrow().dispatcher.clone();
    let dispatching = running.borrow_mut().dispatching.take();
    if let Some(task) = dispatching {
        dispatcher.finish_open_batches().await;
        task.cancel().await;
    }

    // The lock comes first, so that no reroute, checkpoint or compaction is left halfway.
    let _no_writes = dispatcher.write_lock.write().await;
    let upkeep = running.borrow_mut().upkeep.take();
    if let Some(task) = upkeep {
        task.cancel().await;
    }
}

/// Opens a WAL and logs any damage.
async fn open_wal(dir: &Path, options: &WalOptions) -> Result<Wal, StorageError> {
    let (wal, recovery) = Wal::open(dir, options).await?;
    for missing in &recovery.report.missing {
        tracing::error!(
            dir = %dir.display(), file = missing.name, records_at_most = missing.records,
            "a segment file of the ingress WAL is missing: its confirmed jobs that had not reached their partitions are lost"
        );
    }
    if !recovery.report.damage.is_empty() {
        tracing::error!(
            dir = %dir.display(), ?recovery,
            "the ingress WAL failed its integrity check; continuing with its intact records. narad \
             verify lists what is lost"
        );
    }
    if wal.cap_bytes() > options.cap_bytes {
        tracing::warn!(dir = %dir.display(), bytes = wal.used_bytes(), cap_bytes = options.cap_bytes, "the ingress WAL is full, and may exceed its cap until its backlog is delivered");
    }
    Ok(wal)
}

impl RunningDispatcher {
    fn new(ctx: &NodeContext, wal: Wal) -> Self {
        Self {
            dispatcher: IngressWalDispatcher::new(ctx, wal),
            dispatching: None,
            upkeep: None,
            counted_losses: 0,
            missing_records: 0,
            supervisor: None,
        }
    }

    fn start(&mut self, shard: &Rc<Shard>) {
        let dispatcher = &self.dispatcher;
        self.dispatching = Some(cold::spawn(dispatcher.clone().run(shard.clone())));
        self.upkeep = Some(cold::spawn(dispatcher.clone().run_upkeep()));
    }
}
