//! The bulk channel's server, which sends segments during a move: an accept thread and a bounded
//! number of serving threads.
//!
//! Invariants: no executor waits for a disk or socket of the bulk channel; the threads may run on
//! any core of the process, whichever thread started them; every thread ends when the server stops.

use super::pipes::{SplicePipePool, probe_lending, probe_splice};
use super::reads::{DiskReadLimiter, ReadScheduler};
use super::requests::{refuse_stream_as_busy, serve_range_requests};
use super::secure::{BulkConnection, BulkTls, OnUnauthenticated};
use super::sender::CopyPath;
use super::session::SessionTable;
use super::shared::BulkServerState;
use super::slots::PagePool;
use crate::limits;
use narad_core::throttle::{DiskMeter, DiskWork};
use nix::sched::{CpuSet, sched_getaffinity, sched_setaffinity};
use nix::unistd::Pid;
use std::io;
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::fd::AsRawFd;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

/// Says whether a new connection is served. It runs on the thread that accepts them.
pub type AdmitConnection = Arc<dyn Fn(&TcpStream) -> bool + Send + Sync>;

/// Options of a [`BulkServer`].
#[derive(Clone, Debug)]
pub struct BulkOptions {
    /// A directory on the segments' file system, in which the server tests whether splice works.
    pub dir: PathBuf,
    /// How to send ranges. `None` probes for splice and falls back to read and send.
    pub path: Option<CopyPath>,
    /// Streams served at once, each by a thread; at most
    /// [`BULK_MAX_STREAMS`](crate::limits::BULK_MAX_STREAMS).
    pub max_streams: usize,
    /// A stream ends after this long without a request, or without the receiver reading.
    pub idle: Duration,
    /// Serializes disk reads with the node's other copy I/O on the same disk, while copies are
    /// throttled to protect client latency.
    pub disk_lock: Arc<Mutex<()>>,
    /// Runs each read made under `disk_lock`, after waiting a few milliseconds at most for more
    /// urgent I/O on that disk.
    pub schedule_read: ReadScheduler,
    /// Counts the reads that are under the [limit](BulkServer::set_read_limit).
    pub read_meter: Arc<DiskMeter>,
    /// Returns the block size of a segment's file. The default is the largest, which suits every
    /// disk.
    pub block_bytes: fn(&std::fs::File) -> io::Result<u64>,
}

impl BulkOptions {
    /// The defaults, for segments below `dir`.
    pub fn new(dir: impl Into<PathBuf>) -> Self {
        Self {
            dir: dir.into(),
            path: None,
            max_streams: limits::BULK_MAX_STREAMS,
            idle: Duration::from_millis(limits::BULK_IDLE_MS),
            disk_lock: Arc::default(),
            schedule_read: |read| read(),
            read_meter: Arc::default(),
            block_bytes: |_| Ok(limits::BULK_BLOCK_MAX_BYTES as u64),
        }
    }
}

/// Counters of a [`BulkServer`], since its start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BulkStats {
    /// Bytes of segments sent.
    pub sent_bytes: u64,
    /// The number of requested byte ranges that were sent completely.
    pub ranges: u64,
    /// Requests refused.
    pub refused: u64,
    /// Ranges whose transfer was interrupted.
    pub interrupted: u64,
    /// The number of open bulk connections.
    pub streams: u64,
}

/// The sending side of the bulk channel. Stop it with [`BulkServer::stop`]; dropping it stops it
/// as well.
pub struct BulkServer {
    shared: Arc<BulkServerState>,
    listener: Arc<TcpListener>,
    accept: Option<JoinHandle<()>>,
}

impl BulkServer {
    /// Serves the connections of `listener` that `admit` lets in, with optional TLS.
    ///
    /// # Errors
    /// When the accept thread cannot be started.
    pub fn start(
        listener: TcpListener,
        sessions: Arc<SessionTable>,
        options: BulkOptions,
        tls: Option<(BulkTls, OnUnauthenticated)>,
        admit: AdmitConnection,
    ) -> io::Result<Self> {
        let pipes = SplicePipePool::default();
        let path = options.path.unwrap_or_else(|| choose(&options, &pipes));
        let lends = path == CopyPath::Splice && can_lend(&pipes);
        // Use the main thread's CPU affinity mask, which is the operator's choice; the calling
        // executor may be pinned.
        let cpus = sched_getaffinity(Pid::this())?;

        listener.set_nonblocking(false)?;
        let listener = Arc::new(listener);

        let shared = Arc::new(BulkServerState {
            sessions,
            path,
            idle: options.idle.max(Duration::from_millis(1)),
            pipes,
            pages: PagePool::default(),
            lends,
            block_bytes: options.block_bytes,
            sent_bytes: AtomicU64::new(0),
            lent_bytes: AtomicU64::new(0),
            longest_range_bytes: AtomicU64::new(0),
            ranges: AtomicU64::new(0),
            refused: AtomicU64::new(0),
            interrupted: AtomicU64::new(0),
            stopping: AtomicBool::new(false),
            reads: DiskReadLimiter::new(
                options.disk_lock,
                options.schedule_read,
                options.read_meter,
            ),
            reads_ahead: AtomicBool::new(false),
            spare_pipes: AtomicUsize::new(0),
            low_priority: AtomicBool::new(false),
            streams: Mutex::default(),
            max_streams: options.max_streams.clamp(1, limits::BULK_MAX_STREAMS),
            cpus,
        });

        let accept = {
            let shared = shared.clone();
            let listener = listener.clone();
            std::thread::Builder::new()
                .name("bulk-accept".into())
                .spawn(move || accept_loop(&shared, &listener, tls, admit))?
        };
        tracing::info!(path = path.as_str(), "bulk channel ready");

        Ok(Self {
            shared,
            listener,
            accept: Some(accept),
        })
    }

    /// Whether segment bytes are sent with splice, or with read and send.
    pub fn path(&self) -> CopyPath {
        self.shared.path
    }

    /// The size of the largest requested byte range that was being sent since the last call of this
    /// method.
    pub fn take_longest_range_bytes(&self) -> u64 {
        self.shared.longest_range_bytes.swap(0, Ordering::Relaxed)
    }

    /// A snapshot of the counters.
    pub fn stats(&self) -> BulkStats {
        BulkStats {
            sent_bytes: self.shared.sent_bytes.load(Ordering::Relaxed),
            ranges: self.shared.ranges.load(Ordering::Relaxed),
            refused: self.shared.refused.load(Ordering::Relaxed),
            interrupted: self.shared.interrupted.load(Ordering::Relaxed),
            streams: self.shared.lock_open_streams().open.len() as u64,
        }
    }

    /// The part of [`BulkStats::sent_bytes`] that was read into memory and lent to a socket.
    pub fn lent_bytes(&self) -> u64 {
        self.shared.lent_bytes.load(Ordering::Relaxed)
    }

    /// The memory that the streams have for lending and for reading ahead; at most
    /// [`BULK_POOL_BYTES`](crate::limits::BULK_POOL_BYTES), and none once all streams have ended.
    pub fn pool_bytes(&self) -> u64 {
        self.shared.pages.bytes()
    }

    /// Limits all streams together, in bytes/s; 0 lifts the limit. Takes effect at the next chunk.
    pub fn set_rate_bytes_per_s(&self, bytes_per_s: u64) {
        self.shared.sessions.pacer.set_rate(bytes_per_s);
    }

    /// Limits the bytes that all streams read from disk at once; a single larger chunk is still
    /// admitted. There is no limit before the first call, and none for a frozen partition's tail.
    /// With `protects_foreground`, each read lets more urgent I/O go first. Under a limit of one
    /// chunk, it also takes the [disk lock](BulkOptions::disk_lock).
    pub fn set_read_limit(&self, max_bytes: u64, protects_foreground: bool) {
        self.shared.reads.set_limit(max_bytes, protects_foreground);
    }

    /// Sets whether each stream reads several chunks at once, within that limit.
    pub fn set_read_ahead(&self, is_on: bool) {
        self.shared.reads_ahead.store(is_on, Ordering::Relaxed);
    }

    /// The reads under that limit since the last call of this method.
    pub fn take_disk_work(&self) -> DiskWork {
        self.shared.reads.meter.take()
    }

    /// Sets whether serving threads run at low CPU priority. A frozen partition's tail is always
    /// sent at normal priority.
    pub fn set_low_priority(&self, low_priority: bool) {
        self.shared
            .low_priority
            .store(low_priority, Ordering::Relaxed);
    }

    /// Ends every stream and waits for the threads.
    pub fn stop(mut self) {
        self.stop_now();
    }

    fn stop_now(&mut self) {
        let Some(accept) = self.accept.take() else {
            return;
        };
        self.shared.stopping.store(true, Ordering::SeqCst);
        self.shared.sessions.wake_senders();
        self.shared.reads.wake_waiters();
        // Wakes a blocked accept on Linux; std has no such call for listeners.
        let _ =
            nix::sys::socket::shutdown(self.listener.as_raw_fd(), nix::sys::socket::Shutdown::Both);
        let _ = accept.join();
        let threads = {
            let mut streams = self.shared.lock_open_streams();
            for stream in streams.open.values() {
                let _ = stream.shutdown(Shutdown::Both);
            }
            std::mem::take(&mut streams.threads)
        };
        for thread in threads.into_values() {
            let _ = thread.join();
        }
    }
}

impl Drop for BulkServer {
    fn drop(&mut self) {
        self.stop_now();
    }
}

fn choose(options: &BulkOptions, pipes: &SplicePipePool) -> CopyPath {
    match probe_splice(&options.dir, pipes) {
        Ok(()) => CopyPath::Splice,
        Err(error) => {
            tracing::warn!(
                %error, dir = %options.dir.display(),
                "splice failed in the data directory; moves use read and send instead"
            );
            CopyPath::PreadSend
        }
    }
}

fn can_lend(pipes: &SplicePipePool) -> bool {
    let Err(error) = probe_lending(pipes) else {
        return true;
    };
    tracing::warn!(
        %error,
        "vmsplice failed; moves off this node are slower. Allow it in the seccomp profile"
    );
    false
}

/// Accepts bulk connections on this thread, and starts a stream for each, until the server stops.
fn accept_loop(
    shared: &Arc<BulkServerState>,
    listener: &TcpListener,
    tls: Option<(BulkTls, OnUnauthenticated)>,
    admit: AdmitConnection,
) {
    reset_affinity(&shared.cpus);

    let server = shared.clone();
    let start = move |channel: BulkConnection| {
        if admit(&channel.socket) {
            start_stream(&server, channel);
        }
    };

    if let Some((tls, on_unauthenticated)) = tls {
        if let Err(error) = tls.run_accept_loop(
            listener,
            &on_unauthenticated,
            || shared.is_stopping(),
            start,
        ) {
            tracing::error!(
                %error,
                "failed to accept connections on the bulk port; no partition can move off this \
                 node until you restart it"
            );
        }
        return;
    }

    loop {
        let accepted = listener.accept();
        if shared.is_stopping() {
            return;
        }
        match accepted {
            Ok((stream, _)) => start(BulkConnection::plaintext(stream)),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => {
                tracing::warn!(%error, "failed to accept a connection on the bulk port; retrying");
                std::thread::sleep(Duration::from_millis(limits::BULK_ACCEPT_PAUSE_MS));
            }
        }
    }
}

/// A thread inherits its parent's affinity mask, which may be a single shard's core.
fn reset_affinity(cpus: &CpuSet) {
    if let Err(error) = sched_setaffinity(Pid::from_raw(0), cpus) {
        tracing::debug!(%error, "cannot reset the CPU affinity of a bulk thread");
    }
}

/// Serves a connection on a thread of its own, or refuses it if too many are open.
fn start_stream(shared: &Arc<BulkServerState>, stream: BulkConnection) {
    let mut streams = shared.lock_open_streams();
    streams.threads.retain(|_, thread| !thread.is_finished());
    if streams.open.len() >= shared.max_streams {
        drop(streams);
        shared.refused.fetch_add(1, Ordering::Relaxed);
        refuse_stream_as_busy(&stream);
        return;
    }

    let id = streams.next;
    streams.next += 1;
    let Ok(handle) = stream.socket.try_clone() else {
        return;
    };
    streams.open.insert(id, handle);

    let server = shared.clone();
    let thread = std::thread::Builder::new()
        .name(format!("bulk-{id}"))
        .spawn(move || {
            reset_affinity(&server.cpus);
            if let Err(error) = serve_range_requests(&server, &stream) {
                tracing::debug!(%error, "bulk stream ended");
            }
            // The peer sees the end of the stream only once both descriptors are closed.
            let mut streams = server.lock_open_streams();
            streams.open.remove(&id);
            if streams.open.is_empty() {
                server.pages.release_idle();
            }
        });

    match thread {
        Ok(thread) => {
            streams.threads.insert(id, thread);
        }
        Err(error) => {
            streams.open.remove(&id);
            tracing::warn!(
                %error,
                "failed to start a thread for sending a partition; refusing the move's target, \
                 which retries"
            );
        }
    }
}
