//! The movers: the executors that carry out the moves into this node. The first mover also assigns
//! the moves and deletes leftover staging directories.
//!
//! Invariants: each partition has at most one task, on one mover, driven by the applied metadata;
//! an installed copy whose ownership change is unknown (rule R3) is resolved before any other move
//! of its partition; no move begins until a read barrier has confirmed this start of the node.
//!
//! This crate may touch staged copies, the bulk channel and the source's node. It reaches shards
//! and the control core only by messages.

#[cfg(test)]
narad_wire::runtime_hooks!();

mod copy_session;
mod download;
mod events;
mod history;
mod idle_streams;
mod inbound;
mod interrupt;
mod janitor;
mod lease_updates;
mod limits;
mod measurements;
mod permit;
mod priority;
mod receive;
mod report_file;
mod reports;
pub mod rescue;
mod shell;
mod source;
mod staged_copy;
mod streams;
mod stuck;
mod summaries;
mod task;
mod throttle;
mod watchers;

use futures::future::{Either, select};
use inbound::InboundMoves;
use narad_base::context::NodeContext;
use narad_base::failpoint::sweep_speedup;
use narad_base::messages::MoverStatusRequest;
use narad_core::meta::MetaState;
use narad_core::moves::target::InboundMoveMachine;
use narad_core::moves::{CatchUpLimits, InstalledCopyAtStartup};
use narad_storage::{Options, StorageError, layout};
use narad_wire::pool::PeerPool;
use narad_wire::rpc::Endpoint;
use narad_wire::runtime::cold;
use priority::MoverThreadPriority;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};
use throttle::InboundCopyThrottle;
use tokio::sync::{mpsc, watch};

/// An error that keeps the mover from starting.
#[derive(Debug, thiserror::Error)]
pub enum MoverStartError {
    /// The data directory cannot be used.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

/// State shared by all move tasks on this executor.
pub(crate) struct PartitionMover {
    ctx: Arc<NodeContext>,
    index: usize,
    root: PathBuf,
    options: Options,
    pool: PeerPool,
    idle_streams: idle_streams::BulkConnectionPool,
    watchers: watchers::MoveMetadataWatchers,
    throttle: InboundCopyThrottle,
    priority: Rc<MoverThreadPriority>,
    inbound: Arc<InboundMoves>,
}

/// A mover whose executor has not started yet.
pub struct UnstartedMover {
    ctx: Arc<NodeContext>,
    index: usize,
    inbound: Arc<InboundMoves>,
    moves: mpsc::UnboundedReceiver<InboundMoveMachine>,
    /// The channel of status requests. Of the node's mover threads, only the first has it.
    requests: Option<mpsc::Receiver<MoverStatusRequest>>,
}

/// Creates the node's movers, the executors that copy partitions to this node.
pub fn create_movers(
    ctx: &Arc<NodeContext>,
    requests: mpsc::Receiver<MoverStatusRequest>,
) -> Vec<UnstartedMover> {
    let (inbound, queues) = InboundMoves::new(ctx.config.movers, ctx.pace.clone());
    let mut requests = Some(requests);
    let movers = queues
        .into_iter()
        .enumerate()
        .map(|(index, moves)| UnstartedMover {
            ctx: ctx.clone(),
            index,
            inbound: inbound.clone(),
            moves,
            requests: requests.take(),
        });
    movers.collect()
}

impl UnstartedMover {
    /// Runs the mover until the node stops. Its tasks are dropped with the executor: all state that
    /// matters is on disk or in the metadata.
    ///
    /// # Errors
    /// [`MoverStartError`] when the data directory cannot be read at the start.
    pub fn run(self) -> futures::future::LocalBoxFuture<'static, Result<(), MoverStartError>> {
        // A future without a box would be compiled in the crate that awaits it.
        Box::pin(self.run_until_stopped())
    }

    async fn run_until_stopped(mut self) -> Result<(), MoverStartError> {
        let ctx = self.ctx;
        let root = ctx.config.data_dir.clone();
        narad_storage::prepare_executor(&root).await?;

        let mover = Rc::new(PartitionMover {
            index: self.index,
            pool: ctx.new_peer_pool(Endpoint::Shard),
            idle_streams: Default::default(),
            watchers: Default::default(),
            root,
            options: Options {
                segment_bytes: ctx.config.storage.segment_bytes,
                ..Options::default()
            },
            throttle: InboundCopyThrottle::new(self.inbound.bucket.clone()),
            priority: Rc::new(MoverThreadPriority::new(ctx.pace.clone())),
            inbound: self.inbound,
            ctx,
        });

        let forwarding_mover = mover.clone();
        let _forwarding_task = cold::spawn(async move {
            forwarding_mover
                .watchers
                .forward_relevant_changes(forwarding_mover.ctx.meta.clone())
                .await
        });

        let run_moves = async {
            while let Some(machine) = self.moves.recv().await {
                mover.begin(machine);
            }
            Ok(())
        };
        let until_stop = async {
            // Only one mover has the requests, and that one also assigns the moves to all.
            match self.requests {
                Some(requests) => lead(&mover, requests).await,
                None => {
                    let _ = mover.ctx.stop.clone().wait_for(|stop| *stop).await;
                    Ok(())
                }
            }
        };

        let (result, _) = select(pin!(until_stop), pin!(run_moves))
            .await
            .factor_first();
        result
    }
}

/// Assigns the metadata's inbound moves to the movers, and answers status requests.
async fn lead(
    mover: &Rc<PartitionMover>,
    mut requests: mpsc::Receiver<MoverStatusRequest>,
) -> Result<(), MoverStartError> {
    // Partition copies that were installed before the restart, with an unknown ownership change and
    // no task yet.
    let mut unresolved = find_installed(&mover.root).await?;
    let mut meta = mover.ctx.meta.clone();
    let mut confirmed = mover.ctx.confirmed.clone();
    let mut stop = mover.ctx.stop.clone();
    let sweep_interval =
        Duration::from_millis(limits::STAGING_CLEANUP_INTERVAL_MS / sweep_speedup());
    let mut swept_at = Instant::now();
    let _rescues = cold::spawn(mover.clone().run_rescues());
    let _deletions = cold::spawn(finish_deletions(mover.root.clone()));

    loop {
        if *stop.borrow_and_update() || stop.has_changed().is_err() {
            break;
        }

        // Before the first read barrier, the metadata may be stale.
        if *confirmed.borrow_and_update() {
            // The clone needs its own statement: the lock is held until the statement ends, spawned
            // tasks run immediately, and a second read behind a waiting writer deadlocks.
            let state = meta.borrow_and_update().clone();
            mover.reconcile(&state, std::mem::take(&mut unresolved));
            mover.wake_rescues(&state);
            if swept_at.elapsed() >= sweep_interval {
                swept_at = Instant::now();
                mover.clone().delete_unused_staging();
            }
        }

        let any_change = async {
            let meta = pin!(next_value(&mut meta));
            let confirmed = pin!(next_value(&mut confirmed));
            let stop = pin!(stop.changed());
            let slot_freed = pin!(mover.inbound.slot_freed.notified());
            let sweep_timer = pin!(glommio::timer::sleep(sweep_interval));
            select(
                select(meta, confirmed),
                select(select(stop, slot_freed), sweep_timer),
            )
            .await;
        };

        match select(pin!(any_change), pin!(requests.recv())).await {
            Either::Left(((), _)) => {}
            Either::Right((Some(MoverStatusRequest::Moves { answer }), _)) => {
                let _ = answer.send(mover.inbound.running_and_finished_views());
            }
            Either::Right((None, _)) => break,
        }
    }
    Ok(())
}

/// Deleting a large copy takes minutes, so no move waits for this.
async fn finish_deletions(root: PathBuf) {
    if let Err(error) = layout::finish_deletions(&root).await {
        tracing::warn!(
            %error,
            "failed to delete an old partition copy; retrying at the next start"
        );
    }
}

/// Waits for a new value. Pends forever once the sender is gone, because shutdown has its own
/// channel.
async fn next_value<T>(values: &mut watch::Receiver<T>) {
    if values.changed().await.is_err() {
        std::future::pending::<()>().await;
    }
}

/// Finds the partition copies on disk whose marker file shows that a move installed them and has
/// not finished.
async fn find_installed(root: &Path) -> Result<Vec<InstalledCopyAtStartup>, StorageError> {
    let mut out = Vec::new();
    for copy in layout::scan(root).await?.copies {
        let Some(mark) = copy.install else {
            continue;
        };
        out.push(InstalledCopyAtStartup {
            copy: copy.copy,
            mark,
            end: copy.end,
            hwm: copy.hwm,
        });
    }
    Ok(out)
}

impl PartitionMover {
    /// Starts a task for each inbound move without one, and for each installed copy whose ownership
    /// change is unknown.
    fn reconcile(&self, state: &MetaState, unresolved: Vec<InstalledCopyAtStartup>) {
        let parts_per_slot = self.ctx.config.moves.small_per_slot;
        for installed_copy in unresolved {
            let assignment = state.assignment(installed_copy.copy.key);
            let id = self.ctx.id.clone();
            let machine = InboundMoveMachine::resume_from_installed_copy(
                id,
                installed_copy,
                state.applied,
                assignment,
            )
            .with_catch_up_limits(self.limits());
            self.inbound.assign_to_mover(machine, parts_per_slot);
        }

        for (key, assignment) in state.moving_partitions() {
            let target = assignment.target.as_ref();
            let Some(target) = target.filter(|target| target.node == self.ctx.id) else {
                continue;
            };
            if self.inbound.lock().running.contains_key(&key) {
                continue;
            }

            // The leader has already checked a planned move's size against the concurrency limit.
            // This node learns the size only from the source.
            let parts = if target.manual { parts_per_slot } else { 1 };
            let stuck = &self.ctx.stuck_moves;
            if self.inbound.used_concurrency(parts_per_slot, stuck) + parts
                > self.ctx.config.moves.max_in * parts_per_slot
            {
                // The limit on concurrent moves is reached. The rest are tried again when a running
                // move ends or gets stuck.
                break;
            }

            let id = self.ctx.id.clone();
            let machine =
                InboundMoveMachine::new(id, key, target.move_id, state.applied, assignment)
                    .with_catch_up_limits(self.limits());
            self.inbound.assign_to_mover(machine, parts);
        }
    }

    fn limits(&self) -> CatchUpLimits {
        let moves = &self.ctx.config.moves;
        CatchUpLimits {
            freeze_budget_ms: moves.freeze_budget_ms,
            lag_bound_max_bytes: moves.lag_bound_max_bytes,
            passes_max: moves.passes_max,
        }
    }

    fn begin(self: &Rc<Self>, worker: InboundMoveMachine) {
        let key = worker.partition_key();
        let mover = self.clone();
        cold::spawn(async move {
            task::run_inbound_move(mover.clone(), worker).await;
            mover.watchers.unwatch_partition(key);
            mover.inbound.remove_ended_move(key);
        })
        .detach();
    }
}
