//! Starts and stops a node's executors (control core, shards and movers) in the right order.
//!
//! Invariants: the main thread gets an event when any executor ends; every wait has a timeout.

use super::ServeError;
use narad_base::config::Config;
use narad_base::context::{
    ExecutorRequestSender, MoveLeaseExpiry, NodeContext, PendingSalvage, StoredClusterId,
};
use narad_base::data_dir::{BoundTcpListeners, DataDir};
use narad_base::disk_gate::DiskGate;
use narad_base::disk_watch::DiskWatch;
use narad_base::limits;
use narad_base::messages::{
    ControlPlaneRequest, MoverStatusRequest, ShardAdminRequest, ShardRequest,
};
use narad_base::metrics::Metrics;
use narad_base::pace::SharedCopyThrottleState;
use narad_base::process::cpus::CpuAssignments;
use narad_base::process::executors::{self, ExecutorMain, ExecutorWorkload};
use narad_base::process::memlock::MemlockBudget;
use narad_base::process::notify;
use narad_base::security::TlsAndLoginState;
use narad_base::security::accounts::{AccountGuard, CheckedKernel};
use narad_control as control;
use narad_control::ControlCoreChannels;
use narad_core::ids::NodeIncarnation;
use narad_core::meta::MetaState;
use narad_core::shard_table::ShardTable;
use narad_wire::bulk::{BulkOptions, BulkServer, CopyPath, SessionTable};
use nix::sys::signal::Signal;
use std::future::Future;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, oneshot, watch};

/// An event that wakes the main thread.
pub(super) enum MainThreadEvent {
    /// The operator wants the process to stop.
    Signal(Signal),
    /// An executor has ended.
    Ended {
        /// The executor thread that ended.
        part: ExecutorRole,
        /// The executor's error, if it failed.
        error: Option<String>,
    },
}

/// Identifies one of the node's executor threads by its role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ExecutorRole {
    Control,
    Mover(usize),
    Shard(usize),
}

impl std::fmt::Display for ExecutorRole {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Control => f.write_str("control core"),
            Self::Mover(0) => f.write_str("mover"),
            Self::Mover(index) => write!(f, "mover {index}"),
            Self::Shard(index) => write!(f, "shard {index}"),
        }
    }
}

/// What keeps strangers out of a node, before its threads run.
pub(super) struct Defences {
    pub(super) logins: TlsAndLoginState,
    pub(super) kernel: Option<CheckedKernel>,
}

impl Defences {
    fn start(
        self,
        metrics: &Metrics,
    ) -> Result<(TlsAndLoginState, Option<Arc<AccountGuard>>), ServeError> {
        let expiry = metrics.access.certificate_expiry.clone();
        let watching = self.logins.watch_certificates(expiry);
        watching.map_err(|error| ServeError::System {
            action: "watch the certificates",
            message: error.to_string(),
        })?;

        let guard = self.kernel.map(CheckedKernel::start_guard).transpose();
        let guard = guard.map_err(|error| ServeError::System {
            action: "start the thread that looks up accounts",
            message: error.to_string(),
        })?;
        Ok((self.logins, guard))
    }
}

/// The node's running executors and its bulk server.
pub(super) struct NodeExecutors {
    stop: watch::Sender<bool>,
    stop_control: watch::Sender<bool>,
    bulk: Option<Arc<BulkServer>>,
    /// The executor threads for shards and partition moves that are still running.
    data: Vec<ExecutorRole>,
    /// Whether the executor thread for Raft and cluster control is still running.
    control_runs: bool,
    /// Reserves this node's CPUs, so that other nodes on the machine do not pin to them.
    _placements: CpuAssignments,
    ctx: Arc<NodeContext>,
}

impl NodeExecutors {
    /// Starts the bulk server, the control core, the shards and the movers.
    pub(super) fn start(
        config: Config,
        defences: Defences,
        dir: &DataDir,
        listeners: BoundTcpListeners,
        memory: MemlockBudget,
        meta: watch::Sender<Arc<MetaState>>,
        events: &Sender<MainThreadEvent>,
    ) -> Result<Self, ServeError> {
        narad_wire::runtime::barrier::before_sleep(narad_storage::wake_copies);
        if let Err(error) = narad_storage::share_disk(dir.path()) {
            tracing::info!(%error, "copies let only this node's own durable writes go first, not those of others on its disk");
        }

        let placements =
            CpuAssignments::choose_and_claim(&config.cpus, config.node_id.as_str(), config.shards);

        let (stop, stop_receiver) = watch::channel(false);
        let (stop_control, control_stop_receiver) = watch::channel(false);
        let (confirmed, confirmed_receiver) = watch::channel(false);
        let (control_handle, requests) =
            ExecutorRequestSender::channel(limits::CONTROL_CHANNEL_CAPACITY);
        let (shards, shard_receivers): (Vec<_>, Vec<_>) = (0..config.shards)
            .map(|_| ExecutorRequestSender::<ShardRequest>::channel(limits::SHARD_CHANNEL_CAPACITY))
            .unzip();
        let (mover, mover_receiver) =
            ExecutorRequestSender::<MoverStatusRequest>::channel(limits::MOVER_CHANNEL_CAPACITY);

        let sessions = Arc::new(SessionTable::new());
        let pace = Arc::<SharedCopyThrottleState>::default();
        let metrics = Metrics::new();
        let (security, accounts) = defences.start(&metrics)?;
        let disk_watch = DiskWatch::start(&config).map_err(|error| ServeError::System {
            action: "watch the disk",
            message: error.to_string(),
        })?;

        let ctx = Arc::new(NodeContext {
            unkeyed_rotations: Default::default(),
            shard_table: ShardTable::new(config.node_id.clone(), config.shards).into(),
            boards: Default::default(),
            watches: Default::default(),
            rescues: Default::default(),
            stuck_moves: Default::default(),
            suspects: Default::default(),
            id: config.node_id.clone(),
            incarnation: NodeIncarnation(rand::random_range(1..limits::JSON_SAFE_INTEGER_LIMIT)),
            disk: dir.disk_id(),
            restored: dir.is_restored_copy(),
            first_release: dir.first_release(),
            disk_warning: narad_base::data_dir::disk_warning(&config.data_dir),
            disk_watch,
            disk_gate: Arc::new(DiskGate::new(pace.clone())),
            running_backups: Arc::default(),
            cluster: StoredClusterId::new(dir.cluster_id()),
            config,
            meta: meta.subscribe(),
            confirmed: confirmed_receiver,
            lease: MoveLeaseExpiry::default(),
            steered: Default::default(),
            clock: Default::default(),
            full_of_delays: Default::default(),
            control: control_handle,
            shards,
            mover,
            sessions,
            metrics,
            security,
            accounts,
            pace,
            stop: stop_receiver,
            closing: false.into(),
            is_leading: watch::Sender::new(false),
            close_connections: watch::Sender::new(false),
            pending_salvage: std::sync::OnceLock::new(),
        });

        let bulk = Arc::new(start_bulk(&ctx, listeners.bulk)?);
        let control_channels = ControlCoreChannels {
            meta,
            confirmed,
            bulk: bulk.clone(),
            requests,
            stop: control_stop_receiver,
        };
        spawn(
            events,
            ExecutorRole::Control,
            placements.control_thread_cpu(),
            memory,
            {
                let ctx = ctx.clone();
                move || control::run_control_core(ctx, control_channels)
            },
        )?;

        let data = start_shards_and_movers(
            &ctx,
            &placements,
            memory,
            shard_receivers,
            mover_receiver,
            listeners.http,
            events,
        )?;

        Ok(Self {
            stop,
            stop_control,
            bulk: Some(bulk),
            data,
            control_runs: true,
            _placements: placements,
            ctx,
        })
    }

    /// The salvage to run after shutdown, if the node has been removed from the cluster.
    pub(super) fn salvage_after_removal(&self) -> Option<PendingSalvage> {
        self.ctx.pending_salvage.get().cloned()
    }

    pub(super) fn announce_ready(&self, when_ready: fn(&Config)) {
        announce_ready(self.ctx.clone(), when_ready);
    }

    /// Records that an executor has ended.
    pub(super) fn mark_executor_ended(&mut self, part: ExecutorRole) {
        self.control_runs &= part != ExecutorRole::Control;
        self.data.retain(|other| *other != part);
    }

    /// Shuts the node down: transfers leadership, then stops the shards and movers, Raft, and the
    /// bulk server.
    pub(super) fn stop(
        &mut self,
        events: &Receiver<MainThreadEvent>,
        until: Instant,
        timeout: Duration,
    ) -> Result<(), ServeError> {
        notify::send_state_to_systemd(notify::SystemdServiceState::Stopping, "stopping cleanly");
        self.finish_produce(timeout);
        self.hand_over(until);
        self.say_goodbye(timeout);

        self.stop.send_replace(true);
        while !self.data.is_empty() || self.control_runs {
            // The control core stops last, since shards and movers need Raft until they have ended.
            if self.data.is_empty() {
                self.stop_control.send_replace(true);
            }
            match events.recv_timeout(until.saturating_duration_since(Instant::now())) {
                Ok(MainThreadEvent::Signal(_)) => {}
                Ok(MainThreadEvent::Ended { part, error }) => {
                    if let Some(message) = error {
                        tracing::error!(
                            part = part.to_string(),
                            message,
                            "a part of the node failed while stopping; the shutdown continues"
                        );
                    }
                    self.mark_executor_ended(part);
                }
                Err(RecvTimeoutError::Disconnected) => break,
                Err(RecvTimeoutError::Timeout) => {
                    let late_part = self.data.first().unwrap_or(&ExecutorRole::Control);
                    return Err(ServeError::StopTimeout {
                        part: late_part.to_string(),
                        after_ms: u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX),
                    });
                }
            }
        }

        // The control core has ended, so this drops the bulk server's last handle and stops its
        // threads.
        self.bulk = None;
        tracing::debug!(node = %self.ctx.id, "all parts have ended");
        Ok(())
    }
}

impl NodeExecutors {
    /// Answers the produce calls that have begun, and refuses new ones. A cut connection would
    /// leave their outcome unknown.
    fn finish_produce(&self, timeout: Duration) {
        self.ctx
            .closing
            .store(true, std::sync::atomic::Ordering::Relaxed);
        if self.ctx.metrics.produced_bytes.get() == 0 {
            return;
        }
        let finished = async {
            tokio::time::sleep(Duration::from_millis(limits::SHUTDOWN_REDIRECT_MS)).await;
            for shard in &self.ctx.shards {
                while shard
                    .send_and_await_reply(|answer| ShardAdminRequest::Summary { answer })
                    .await
                    .is_ok_and(|now| now.producing)
                {
                    tokio::time::sleep(Duration::from_millis(limits::READINESS_POLL_INTERVAL_MS))
                        .await;
                }
            }
        };
        let most = Duration::from_millis(limits::SHUTDOWN_CALL_WAIT_MS).min(timeout / 4);
        let _ = block_on(async { tokio::time::timeout(most, finished).await });
    }

    /// Lets every connection answer its calls. A Cap'n Proto client is then told that none of its
    /// unanswered calls was started.
    fn say_goodbye(&self, timeout: Duration) {
        self.ctx.close_connections.send_replace(true);
        let most = Duration::from_millis(limits::SHUTDOWN_CALL_WAIT_MS).min(timeout / 4);
        let _ = block_on(async {
            tokio::time::timeout(most, self.ctx.close_connections.closed()).await
        });
    }

    /// Gives leadership away before anything closes, so that the cluster does not wait for an
    /// election; a control core that cannot answer is not waited for.
    fn hand_over(&self, until: Instant) {
        let (answer, mut done) = oneshot::channel();
        if !self
            .ctx
            .control
            .try_send(ControlPlaneRequest::HandOver { answer })
        {
            return;
        }
        let until = until
            .min(Instant::now() + Duration::from_millis(limits::LEADERSHIP_TRANSFER_TIMEOUT_MS));
        while Instant::now() < until {
            match done.try_recv() {
                Err(oneshot::error::TryRecvError::Empty) => {
                    std::thread::sleep(Duration::from_millis(limits::RETRY_BACKOFF_MIN_MS));
                }
                Ok(()) | Err(oneshot::error::TryRecvError::Closed) => return,
            }
        }
    }
}

fn start_bulk(
    ctx: &NodeContext,
    listener: std::net::TcpListener,
) -> Result<BulkServer, ServeError> {
    let tls = ctx.security.bulk.clone();
    let is_encrypted = tls.as_ref().is_some_and(|tls| tls.encrypts);
    let options = BulkOptions {
        // Bytes that are encrypted have to pass through the process, so they cannot be spliced.
        path: is_encrypted
            .then_some(CopyPath::PreadSend)
            .or(ctx.config.moves.copy_path),
        disk_lock: ctx.pace.disk_lock.clone(),
        schedule_read: |read| narad_storage::with_low_priority(read),
        read_meter: ctx.pace.reads.clone(),
        block_bytes: narad_storage::block_bytes,
        ..BulkOptions::new(&ctx.config.data_dir)
    };

    let metrics = ctx.metrics.access.clone();
    let on_unauthenticated: narad_wire::bulk::OnUnauthenticated = Arc::new(move |from, why| {
        narad_base::security::audit::log_insecure_connection(&metrics, "bulk", from, why)
    });

    let guard = ctx.accounts.clone();
    let metrics = ctx.metrics.access.clone();
    let admit: narad_wire::bulk::AdmitConnection = Arc::new(move |stream| {
        let guard = guard.as_deref();
        guard.is_none_or(|guard| guard.admits_to_bulk_port(stream, &metrics))
    });

    let bulk = BulkServer::start(
        listener,
        ctx.sessions.clone(),
        options,
        tls.zip(Some(on_unauthenticated)),
        admit,
    )
    .map_err(|error| ServeError::System {
        action: "start the bulk channel",
        message: error.to_string(),
    })?;
    ctx.metrics.set_segment_send_method(bulk.path().as_str());
    Ok(bulk)
}

/// Starts the shards and the movers, and returns their roles.
fn start_shards_and_movers(
    ctx: &Arc<NodeContext>,
    placements: &CpuAssignments,
    memory: MemlockBudget,
    shards: Vec<mpsc::Receiver<ShardRequest>>,
    mover: mpsc::Receiver<MoverStatusRequest>,
    http: Vec<std::net::TcpListener>,
    events: &Sender<MainThreadEvent>,
) -> Result<Vec<ExecutorRole>, ServeError> {
    let mut parts = Vec::new();
    let shards = narad_api::executor::create_shards(ctx, shards, http);
    for (index, shard) in shards.into_iter().enumerate() {
        let part = ExecutorRole::Shard(index);
        spawn(
            events,
            part,
            placements.shard_cpu(index),
            memory,
            move || shard.run(),
        )?;
        parts.push(part);
    }

    let movers = narad_mover::create_movers(ctx, mover);
    for (index, mover) in movers.into_iter().enumerate() {
        let part = ExecutorRole::Mover(index);
        let cpu = None;
        spawn(events, part, cpu, memory, move || mover.run())?;
        parts.push(part);
    }
    Ok(parts)
}

/// Starts an executor, and sends an event to the main thread when it ends.
fn spawn<F, E>(
    events: &Sender<MainThreadEvent>,
    part: ExecutorRole,
    cpu: Option<usize>,
    memory: MemlockBudget,
    run: impl FnOnce() -> F + Send + 'static,
) -> Result<(), ServeError>
where
    F: Future<Output = Result<(), E>> + 'static,
    E: std::fmt::Display + 'static,
{
    let name = &part.to_string();
    let system_error = |message: String| ServeError::System {
        action: "start an executor",
        message: format!("{name}: {message}"),
    };

    let workload = match part {
        ExecutorRole::Mover(_) => ExecutorWorkload::Copies,
        ExecutorRole::Control | ExecutorRole::Shard(_) => ExecutorWorkload::Calls,
    };
    let main: ExecutorMain = Box::new(move || {
        if part != ExecutorRole::Control {
            narad_storage::memory::use_huge_pages_for_disk_buffers();
        }
        Box::pin(async move { run().await.err().map(|error| error.to_string()) })
    });
    let handle = executors::spawn_executor_thread(name, cpu, workload, memory, main)
        .map_err(|error| system_error(error.to_string()))?;

    let events = events.clone();
    // Only joining the thread reveals whether the executor could be created.
    std::thread::Builder::new()
        .name(format!("{part} end"))
        .spawn(move || {
            let error = handle.join().unwrap_or_else(|error| {
                Some(format!("its executor cannot run: {error}; {memory}"))
            });
            let _ = events.send(MainThreadEvent::Ended { part, error });
        })
        .map(|_| ())
        .map_err(|error| system_error(error.to_string()))
}

/// Blocks on a future, so that an ordinary thread can send requests to the executors.
fn block_on<T>(work: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build()
        .expect("a runtime without I/O needs no resources")
        .block_on(work)
}

/// Waits for startup to finish, then logs "ready" and notifies the service manager.
fn announce_ready(ctx: Arc<NodeContext>, when_ready: fn(&Config)) {
    let spawned = std::thread::Builder::new()
        .name("ready".into())
        .spawn(move || {
            while !*ctx.stop.borrow() {
                // A failed partition does not keep `systemctl start` waiting: the others are
                // served.
                if block_on(narad_api::ready::check_startup_finished(&ctx)).is_err() {
                    std::thread::sleep(Duration::from_millis(limits::READINESS_POLL_INTERVAL_MS));
                    continue;
                }

                // The restore is over once the node is ready, so its mark is removed.
                if ctx.restored
                    && let Err(error) =
                        narad_base::data_dir::restored::set_restored(&ctx.config.data_dir, false)
                {
                    tracing::warn!(
                        %error,
                        "failed to note that the restore is complete; the next start repeats it. \
                         Check that the data directory can be written"
                    );
                }
                tracing::info!(node = %ctx.id, listen = %ctx.config.addr, "ready");
                notify::send_state_to_systemd(notify::SystemdServiceState::Ready, "serving");
                when_ready(&ctx.config);
                return;
            }
        });

    if let Err(error) = spawned {
        tracing::warn!(
            %error,
            "failed to start the thread that announces readiness; check /readyz instead"
        );
    }
}
