//! `narad serve`: starts a node, waits for a stop signal or a fatal error, and shuts the node down
//! cleanly.
//!
//! Invariants: a refused start changes nothing; the control core starts first and stops last
//! (leadership is transferred, shards close, then Raft stops); the process exits if any executor
//! ends.

mod late_addresses;
mod parts;

pub use narad_base::config::ServeArgs;

use crate::salvage::{self, SalvageError, SalvageScope};
use narad_base::config::{Config, ConfigErrors};
use narad_base::context::PendingSalvage;
use narad_base::data_dir::{self, DataDir, DataDirError};
use narad_base::process::memlock::{ExecutorSetupError, MemlockBudget};
use narad_base::process::{files, log, notify, panics, signals};
use narad_base::security::TlsAndLoginState;
use narad_base::security::accounts::{AccountsError, CheckedKernel};
use narad_core::release::Release;
use narad_wire::credentials::Credentials;
use parts::{Defences, ExecutorRole, MainThreadEvent, NodeExecutors};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// What the log and `narad serve --check` say of that setting.
pub(crate) const MANUAL_FINALIZATION: &str =
    "NARAD_FINALIZE is manual: this node finalises only for narad cluster finalize-upgrade";

/// Why `narad serve` failed.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// The configuration cannot be used.
    #[error(transparent)]
    Config(#[from] ConfigErrors),
    /// The data directory or a port cannot be used.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// io_uring cannot be used.
    #[error(transparent)]
    Executor(#[from] ExecutorSetupError),
    /// A node without logins cannot tell accounts apart, or would refuse one that is connected.
    #[error(transparent)]
    Accounts(#[from] AccountsError),
    /// A basic operating system call failed.
    #[error("cannot {action}: {message}")]
    System {
        /// The operation that failed.
        action: &'static str,
        /// The system's error message, and what to do.
        message: String,
    },
    /// One of the node's executors ended unexpectedly.
    #[error("the node ends because its {part} ended: {message}")]
    Part {
        /// The executor's name.
        part: String,
        /// The executor's error.
        message: String,
    },
    /// The node was removed from the cluster, and the records left on its disk could not be sent to
    /// the remaining nodes.
    #[error("{0}")]
    Salvage(SalvageError),
    /// Shutdown timed out.
    #[error(
        "{part} did not stop within {after_ms} ms; everything acked is durable, recovery runs at the next start"
    )]
    StopTimeout {
        /// The executor that did not stop.
        part: String,
        /// The timeout, in ms.
        after_ms: u64,
    },
}

impl ServeError {
    /// Exit code for the process: 2 for wrong usage, 1 for everything else.
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Config(_) => 2,
            Self::DataDir(_)
            | Self::Executor(_)
            | Self::Accounts(_)
            | Self::System { .. }
            | Self::Part { .. }
            | Self::Salvage(_)
            | Self::StopTimeout { .. } => 1,
        }
    }
}

/// Checks the certificates, and that the machine can run the executors, before anything is changed.
fn prepare(mut config: Config) -> Result<(Config, TlsAndLoginState, MemlockBudget), ServeError> {
    // Besides its shards, a node needs two executors: one for Raft and cluster control, and one for
    // partition moves.
    let memory =
        MemlockBudget::for_executors(config.shards + 2)?.with_movers_that_fit(config.movers);
    if memory.is_insufficient() {
        tracing::warn!("{memory}");
    }
    if memory.mover_thread_count() < config.movers {
        let wanted = config.movers;
        let movers = memory.mover_thread_count();
        tracing::warn!(
            wanted,
            movers,
            "running fewer movers than configured: each needs about 1 MiB more of locked memory; raise \
             the limit (ulimit -l)"
        );
        config.movers = movers;
    }
    let security = TlsAndLoginState::load(&config)?;
    Ok((config, security, memory))
}

/// `narad serve --check`: everything that can be checked beside a running node. Takes none of
/// its ports, and changes nothing. Returns the settings, and the oldest release that may open the
/// data directory.
///
/// # Errors
/// The [`ServeError`] that a start would end with, or the connected accounts that it would refuse.
pub fn run_startup_checks(args: ServeArgs) -> Result<(Config, Release), ServeError> {
    log::start(watch::channel(Arc::default()).1);
    narad_base::config::warn_of_misspelt_variables();
    let config = Config::from_args_and_file(args)?;

    // This comes first, because the package asks for it under other limits than the service's.
    if let Some(kernel) = CheckedKernel::for_node(&config)? {
        kernel.check_connected(&config)?;
    }

    let (config, ..) = prepare(config)?;
    let oldest_release = data_dir::check_can_open(&config)?;
    Ok((config, oldest_release))
}

/// Runs a node until it is told to stop (SIGTERM, SIGINT) or cannot go on. Call it from a process
/// that has no other threads: signals are blocked for the whole process.
///
/// # Errors
/// [`ServeError`]; its text says what to do.
pub fn run_node(args: &ServeArgs, when_ready: fn(&Config)) -> Result<(), ServeError> {
    let metadata = watch::Sender::new(Arc::default());
    log::start(metadata.subscribe());
    narad_base::config::warn_of_misspelt_variables();

    let patience = late_addresses::Patience::new();
    let (config, logins, memory) = prepare(patience.resolve(args)?)?;
    let tls = logins.tls.clone();
    let listeners = patience.bind(&config)?;
    let kernel = CheckedKernel::for_node(&config)?;
    let defences = Defences { logins, kernel };
    data_dir::private::set_restrictive_umask();
    let dir = data_dir::open_and_lock(&config)?;

    files::raise_open_file_limit();
    panics::abort_on_panic();
    let stop_signals = signals::block_stop_signals().map_err(|error| ServeError::System {
        action: "block signals",
        message: error.to_string(),
    })?;

    let (events, event_receiver) = mpsc::channel();
    let on_signal = events.clone();
    signals::spawn_stop_signal_thread(stop_signals, move |signal| {
        let _ = on_signal.send(MainThreadEvent::Signal(signal));
    })
    .map_err(|error| ServeError::System {
        action: "start the signal thread",
        message: error.to_string(),
    })?;

    let stop_timeout = Duration::from_millis(config.timings.stop_timeout_ms);
    tracing::info!(
        node = %config.node_id,
        version = env!("CARGO_PKG_VERSION"),
        data_dir = %config.data_dir.display(),
        listen = %config.addr,
        bulk = %config.bulk_addr,
        http = config.http_addr,
        shards = config.shards,
        "starting"
    );
    if !config.finalizes_on_use {
        tracing::info!("{MANUAL_FINALIZATION}");
    }

    let mut parts =
        NodeExecutors::start(config, defences, &dir, listeners, memory, metadata, &events)?;
    drop(events);
    parts.announce_ready(when_ready);

    // The node runs until a signal comes or an executor ends.
    let failure = match event_receiver.recv() {
        Ok(MainThreadEvent::Signal(signal)) => {
            tracing::info!(%signal, "stopping; a second signal ends the process at once");
            None
        }
        Ok(MainThreadEvent::Ended { part, error }) => {
            parts.mark_executor_ended(part);
            // The control core ends without an error when the node has left its cluster. A
            // supervisor must not start it again.
            let has_left_cluster = part == ExecutorRole::Control && error.is_none();
            let message =
                error.unwrap_or_else(|| "it returned although nobody had asked it to".into());
            let part = part.to_string();
            (!has_left_cluster).then_some(ServeError::Part { part, message })
        }
        Err(mpsc::RecvError) => unreachable!("the parts hold their ends of the channel"),
    };
    if let Some(error) = &failure {
        tracing::error!("{error}");
    }

    let stop_result = parts.stop(&event_receiver, Instant::now() + stop_timeout, stop_timeout);
    let pending_salvage = parts
        .salvage_after_removal()
        .filter(|_| stop_result.is_ok());
    if let Some(pending_salvage) = pending_salvage {
        let credentials = Credentials { tls, login: None };
        let was_removed_by_force = salvage_before_exit(&dir, pending_salvage, credentials)?;
        // After a forced removal the salvage was this run's purpose, so a failure no longer report.
        if was_removed_by_force || failure.is_none() {
            // A service manager treats an exit without a readiness notification as a failed
            // start.
            notify::send_state_to_systemd(
                notify::SystemdServiceState::Ready,
                "out of the cluster; nothing is left to do",
            );
            tracing::info!("stopped");
            return Ok(());
        }
    }

    // Release the data directory's lock only after everything that writes to it.
    drop(dir);
    match failure {
        Some(error) => Err(error),
        None => stop_result.inspect(|()| tracing::info!("stopped")),
    }
}

/// Salvages the records left on a removed node's disk. Returns `true` if the node had been removed
/// by force, so that the salvage was the purpose of this run.
fn salvage_before_exit(
    dir: &DataDir,
    pending_salvage: PendingSalvage,
    credentials: Credentials,
) -> Result<bool, ServeError> {
    let PendingSalvage { scope, servers } = pending_salvage;
    let hand_over = || {
        salvage::resend_removed_node_records(dir, servers, credentials, scope, Default::default())
    };
    let report =
        notify::with_extended_systemd_timeout("handing over what only this disk holds", hand_over)
            .map_err(ServeError::Salvage)?;

    if report.records > 0 || report.damaged > 0 {
        tracing::warn!(
            records = report.records,
            unwanted = report.unwanted,
            damaged = report.damaged,
            "records that only this disk held were handed to the cluster, except the unwanted \
             ones, whose topics are deleted, and the damaged ones"
        );
    }

    if let Some(skipped) = report.describe_skipped() {
        tracing::warn!("{skipped}");
    }
    report.check_complete().map_err(ServeError::Salvage)?;

    if scope != SalvageScope::Everything {
        return Ok(false);
    }
    tracing::info!("nothing that is needed is left on this disk: the node can be switched off");
    Ok(true)
}
