//! A backup of a running node, in three steps. In a cluster, no node takes a step before all have
//! taken the previous one. `node/sim/src/backups.rs` checks why that loses no job.
//!
//! 1. Pin the logs and WALs, and save their *positions*: frontiers, journals, cursors and
//!    checkpoints. Records flow from WALs to partitions, to dead-letter topics and to children. A
//!    record that a saved position has passed is then inside a later cut of where it went.
//! 2. *Cut* the logs: note their durable ends.
//! 3. Cut the WALs, and copy everything. A partition drops a WAL's records below its mark, and that
//!    mark passes rerouted ones too. Their new entries are older, so this cut has them.

mod writer;

use super::Api;
use futures::future::try_join_all;
use narad_base::context::NodeContext;
use narad_base::messages::ShardAdminRequest;
use narad_base::messages::backup::PinnedShard;
use narad_base::{failpoint, faults};
use narad_core::access::Operation;
use narad_core::backup::{disconnected_topic, has_any_log_moved, has_ownership_changed};
use narad_core::meta::MetaState;
use narad_wire::client::BackupView;
use narad_wire::error::{ErrorCode, WireFault};
use std::cell::Cell;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use writer::BackupWriter;

/// How long a backup that has begun waits for a leader: many elections, or a link that flaps.
const LEADER_WAIT: Duration = Duration::from_secs(60);
const LEADER_RETRY: Duration = Duration::from_millis(200);

const TWO_STEPS_WARNING: &str = "the caller has not called cutLogs, so a backup of the whole cluster may lack \
    jobs that were on their way between nodes; take a new one with this release's narad backup";

/// A node's backup after its first step.
pub(crate) struct NodeBackupInProgress {
    api: Api,
    began: Arc<MetaState>,
    /// A step takes this out, so one that fails or is cancelled releases everything.
    progress: Cell<Option<Progress>>,
    /// Blocks moves until the caller drops the backup, after all nodes have finished.
    finished_shards: Cell<Vec<PinnedShard>>,
    _counted_as_running: Arc<()>,
}

struct Progress {
    shards: Vec<PinnedShard>,
    writer: BackupWriter,
    /// In a backup of all nodes, the metadata at the second step.
    cluster_at_cut: Option<Arc<MetaState>>,
}

fn moving() -> WireFault {
    WireFault::new(ErrorCode::Busy, "partitions of this node are moving")
        .hint("try again when narad cluster moves shows none")
        .retry_after_ms(500)
}

impl Api {
    /// The first step of a backup: blocks moves, and copies the positions into `dir`.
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

        let counted_as_running = ctx.running_backups.clone();
        let shards = try_join_all(ctx.shards.iter().map(async |shard| {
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
        let writer = BackupWriter::save_positions(from, to, &shards).await?;

        Ok(NodeBackupInProgress {
            api: self.clone(),
            began: metadata_at_start,
            progress: Cell::new(Some(Progress {
                shards,
                writer,
                cluster_at_cut: None,
            })),
            finished_shards: Cell::default(),
            _counted_as_running: counted_as_running,
        })
    }
}

async fn patient_barrier(ctx: &NodeContext) -> Result<(), WireFault> {
    let began = Instant::now();
    while let Err(error) = ctx.raft_read_barrier().await {
        if began.elapsed() > LEADER_WAIT || *ctx.stop.borrow() {
            return Err(error.into());
        }
        glommio::timer::sleep(LEADER_RETRY).await;
    }
    Ok(())
}

/// Fails if the metadata that was just copied may not fit the logs.
fn check_metadata(
    ctx: &NodeContext,
    began: &MetaState,
    cluster_at_cut: Option<&MetaState>,
) -> Result<(), WireFault> {
    let now = ctx.applied_metadata();
    let has_moved = has_ownership_changed(&ctx.id, began, &now)
        || cluster_at_cut.is_some_and(|at_cut| has_any_log_moved(at_cut, &now));

    let change = match disconnected_topic(began, &now) {
        Some(name) => format!("the topic {name} was deleted or has lost a child"),
        None if has_moved => "a partition has moved".into(),
        None => return Ok(()),
    };
    let message = format!("no backup was made: {change} meanwhile");
    Err(WireFault::new(ErrorCode::Refused, message).hint("take a new backup"))
}

impl NodeBackupInProgress {
    fn take_progress(&self) -> Result<Progress, WireFault> {
        self.progress
            .take()
            .ok_or_else(|| faults::invalid("this backup is over", "begin another"))
    }

    /// The second step of a backup. Repeating it changes nothing.
    pub(crate) async fn cut_logs(&self, is_whole_cluster: bool) -> Result<(), WireFault> {
        let _permit = self.api.enter(Operation::Order, "").await?;
        let ctx = self.api.ctx();
        let mut progress = self.take_progress()?;

        if !progress.writer.has_cut_logs() {
            failpoint::crash_or_pause_before_cutting_logs();
            patient_barrier(ctx).await?;
            progress.cluster_at_cut = is_whole_cluster.then(|| ctx.applied_metadata());
            progress.writer = progress.writer.cut_logs().await?;
        }
        self.progress.set(Some(progress));
        Ok(())
    }

    /// The third step of a backup: copies the metadata, the WALs and the logs, verifies the copy,
    /// and gives it its final name.
    pub(crate) async fn complete(&self) -> Result<BackupView, WireFault> {
        let _permit = self.api.enter(Operation::Order, "").await?;
        let ctx = self.api.shard().ctx.clone();
        let Progress {
            shards,
            mut writer,
            cluster_at_cut,
        } = self.take_progress()?;

        // The metadata must have every partition that had records when any log was cut.
        patient_barrier(&ctx).await?;

        let mut warnings = Vec::new();
        if !writer.has_cut_logs() {
            writer = writer.cut_logs().await?;
            if self.began.members.len() > 1 {
                tracing::warn!("{TWO_STEPS_WARNING}");
                warnings.push(TWO_STEPS_WARNING.to_owned());
            }
        }

        // Raft's log may have entries that are not applied yet, and a restore would apply them.
        let writer = writer.copy_metadata(ctx.config.data_dir.clone()).await?;
        patient_barrier(&ctx).await?;
        check_metadata(&ctx, &self.began, cluster_at_cut.as_deref())?;

        let view = writer.finish(warnings).await?;
        self.finished_shards.set(shards);
        Ok(view)
    }
}
