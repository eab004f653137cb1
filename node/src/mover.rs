//! The mover: the executor that carries out every move into this node.
//!
//! Invariants: each partition has at most one task, driven by the applied metadata; an installed
//! copy whose flip is unknown (rule R3) is resolved before any other move of its partition; no move
//! begins until a barrier has confirmed this start of the node.

mod history;
mod interrupt;
mod janitor;
mod limits;
mod permit;
mod priority;
mod receive;
mod report_file;
mod shell;
mod source;
mod task;
mod throttle;

use crate::context::NodeContext;
use crate::messages::MoverRequest;
use futures::future::{Either, select};
use history::History;
use narad_core::ids::PartitionKey;
use narad_core::meta::MetaState;
use narad_core::moves::target::TargetMove;
use narad_core::moves::{CatchUpLimits, FoundInstalled};
use narad_storage::{Options, StorageError, layout};
use narad_wire::pool::PeerPool;
use narad_wire::rpc::Endpoint;
use narad_wire::view::MoveView;
use priority::CopyPriority;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};
use task::RunningMove;
use throttle::Throttle;
use tokio::sync::{Notify, Semaphore, mpsc, watch};

/// An error that keeps the mover from starting.
#[derive(Debug, thiserror::Error)]
pub enum MoverError {
    /// The data directory cannot be used.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

/// State shared by all move tasks on this executor.
pub(crate) struct Mover {
    ctx: Arc<NodeContext>,
    root: PathBuf,
    options: Options,
    pool: PeerPool,
    throttle: Throttle,
    priority: Rc<CopyPriority>,
    /// Limits concurrent handoffs; see [`permit`].
    handoff_permits: Arc<Semaphore>,
    running: RefCell<BTreeMap<PartitionKey, Rc<RunningMove>>>,
    history: RefCell<History>,
    /// Installed copies, found at startup, whose flip is unknown and whose task has not begun.
    unresolved_installs: RefCell<Vec<FoundInstalled>>,
    /// Partitions whose move ran out of space. The janitor deletes their staging without the usual
    /// delay.
    out_of_space: RefCell<BTreeSet<PartitionKey>>,
    ended: Notify,
}

/// Runs the mover until the node stops.
///
/// # Errors
/// [`MoverError`] when the data directory cannot be read at the start.
pub async fn run(
    ctx: Arc<NodeContext>,
    mut requests: mpsc::Receiver<MoverRequest>,
) -> Result<(), MoverError> {
    let root = ctx.config.data_dir.clone();
    narad_storage::prepare_executor(&root).await?;
    let options = Options {
        segment_bytes: ctx.config.storage.segment_bytes,
        ..Options::default()
    };
    let found = find_installed(&root).await?;
    let mover = Rc::new(Mover {
        pool: ctx.peer_pool(Endpoint::Shard),
        root,
        options,
        throttle: Throttle::new(ctx.pace.clone()),
        priority: Rc::new(CopyPriority::new(ctx.pace.clone())),
        handoff_permits: Arc::new(Semaphore::new(limits::HANDOFF_PERMITS)),
        running: RefCell::default(),
        history: RefCell::default(),
        unresolved_installs: RefCell::new(found),
        out_of_space: RefCell::default(),
        ended: Notify::new(),
        ctx,
    });
    let mut meta = mover.ctx.meta.clone();
    let mut confirmed = mover.ctx.confirmed.clone();
    let mut stop = mover.ctx.stop.clone();
    let mut swept = Instant::now();
    let mut share = narad_core::meta::Share::default();
    loop {
        if *stop.borrow_and_update() || stop.has_changed().is_err() {
            break;
        }
        if *confirmed.borrow_and_update() {
            // The clone needs its own statement: the lock is held until the statement ends, spawned
            // tasks run immediately, and a second read behind a waiting writer deadlocks.
            let state = meta.borrow_and_update().clone();
            share.follow(&mover.ctx.id, &state);
            mover.reconcile(&state, &share.inbound);
            if swept.elapsed() >= Duration::from_millis(limits::JANITOR_MS) {
                swept = Instant::now();
                mover.clone().sweep();
            }
        }
        let changed = async {
            let (meta, confirmed) = (
                pin!(next_value(&mut meta)),
                pin!(next_value(&mut confirmed)),
            );
            let (stop, ended) = (pin!(stop.changed()), pin!(mover.ended.notified()));
            let janitor = pin!(glommio::timer::sleep(Duration::from_millis(
                limits::JANITOR_MS
            )));
            select(
                select(meta, confirmed),
                select(select(stop, ended), janitor),
            )
            .await;
        };
        match select(pin!(changed), pin!(requests.recv())).await {
            Either::Left(((), _)) => {}
            Either::Right((Some(MoverRequest::Moves { answer }), _)) => {
                let _ = answer.send((mover.views(), mover.history.borrow().all()));
            }
            Either::Right((None, _)) => break,
        }
    }
    // Tasks are dropped with the executor. All state that matters is on disk or in the metadata.
    Ok(())
}

/// Waits for a new value. Pends forever once the sender is gone, because shutdown has its own
/// channel.
async fn next_value<T>(values: &mut watch::Receiver<T>) {
    if values.changed().await.is_err() {
        std::future::pending::<()>().await;
    }
}

/// Finds the copies that still carry an install mark.
async fn find_installed(root: &Path) -> Result<Vec<FoundInstalled>, StorageError> {
    layout::finish_deletions(root).await?;
    let mut out = Vec::new();
    for copy in layout::scan(root).await?.copies {
        let Some(mark) = copy.install else {
            continue;
        };
        out.push(FoundInstalled {
            copy: copy.copy,
            mark,
            end: copy.end,
            hwm: copy.hwm,
        });
    }
    Ok(out)
}

impl Mover {
    /// Starts a task for each unresolved install, and for each inbound move that has none.
    fn reconcile(self: &Rc<Self>, state: &MetaState, inbound: &BTreeSet<PartitionKey>) {
        for found in self.unresolved_installs.take() {
            let assignment = state.assignment(found.copy.key);
            let id = self.ctx.id.clone();
            let worker = TargetMove::found_installed(id, found, state.applied, assignment)
                .with_limits(self.limits());
            self.begin(worker);
        }
        for (key, assignment) in inbound
            .iter()
            .filter_map(|key| Some((*key, state.assignment(*key)?)))
        {
            let Some(target) = &assignment.target else {
                continue;
            };
            if self.running.borrow().contains_key(&key) {
                continue;
            }
            if self.running.borrow().len() >= self.ctx.config.moves.max_in {
                // Reconciliation runs again when a running move ends.
                break;
            }
            let id = self.ctx.id.clone();
            let worker = TargetMove::new(id, key, target.move_id, state.applied, assignment)
                .with_limits(self.limits());
            self.begin(worker);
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

    fn begin(self: &Rc<Self>, worker: TargetMove) {
        let key = worker.key();
        let running = Rc::new(RunningMove {
            view: RefCell::default(),
        });
        self.running.borrow_mut().insert(key, running.clone());
        let mover = self.clone();
        glommio::spawn_local(async move {
            task::run(mover.clone(), worker, running).await;
            mover.running.borrow_mut().remove(&key);
            mover.ended.notify_one();
        })
        .detach();
    }

    fn views(&self) -> Vec<MoveView> {
        let running = self.running.borrow();
        running.values().map(|r| r.view.borrow().clone()).collect()
    }
}
