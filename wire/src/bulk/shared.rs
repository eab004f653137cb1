//! State that the threads of the bulk server share: sessions, limits and counters.

use super::pipes::SplicePipePool;
use super::reads::DiskReadLimiter;
use super::sender::CopyPath;
use super::session::SessionTable;
use super::slots::PagePool;
use nix::sched::CpuSet;
use std::collections::HashMap;
use std::io;
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::JoinHandle;
use std::time::Duration;

/// State shared by the accept thread and the serving threads.
pub(super) struct BulkServerState {
    pub(super) sessions: Arc<SessionTable>,
    pub(super) path: CopyPath,
    pub(super) idle: Duration,
    pub(super) pipes: SplicePipePool,
    pub(super) pages: PagePool,
    /// Whether streams in clear text lend slots to their sockets.
    pub(super) lends: bool,
    pub(super) block_bytes: fn(&std::fs::File) -> io::Result<u64>,
    pub(super) sent_bytes: AtomicU64,
    pub(super) lent_bytes: AtomicU64,
    pub(super) longest_range_bytes: AtomicU64,
    pub(super) ranges: AtomicU64,
    pub(super) refused: AtomicU64,
    pub(super) interrupted: AtomicU64,
    pub(super) stopping: AtomicBool,
    pub(super) reads: DiskReadLimiter,
    pub(super) reads_ahead: AtomicBool,
    /// The pipes that all streams hold for read-ahead.
    pub(super) spare_pipes: AtomicUsize,
    pub(super) low_priority: AtomicBool,
    pub(super) streams: Mutex<OpenBulkStreams>,
    pub(super) max_streams: usize,
    pub(super) cpus: CpuSet,
}

#[derive(Default)]
pub(super) struct OpenBulkStreams {
    pub(super) next: u64,
    pub(super) open: HashMap<u64, TcpStream>,
    pub(super) threads: HashMap<u64, JoinHandle<()>>,
}

impl BulkServerState {
    pub(super) fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::SeqCst)
    }

    /// The size of one disk read, at most `len`.
    pub(super) fn max_read_bytes(&self, len: usize) -> usize {
        self.reads.max_read_bytes(len)
    }

    /// The limiter for disk reads, and the stop flag that ends a wait there.
    pub(super) fn read_limiter(&self) -> (&DiskReadLimiter, &AtomicBool) {
        (&self.reads, &self.stopping)
    }

    pub(super) fn is_low_cpu_priority(&self) -> bool {
        self.low_priority.load(Ordering::Relaxed)
    }

    pub(super) fn lock_open_streams(&self) -> MutexGuard<'_, OpenBulkStreams> {
        self.streams
            .lock()
            .expect("no holder of this lock can panic")
    }
}
