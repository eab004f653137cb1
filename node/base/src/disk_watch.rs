//! Watches the data disk: its free space, and whether it hangs. [`narad_core::disk_hang`] decides
//! the latter.
//!
//! One thread asks the disk, and may wait for it without end. Another one judges, and never touches
//! the disk.
//!
//! Invariants: executors only read what these threads have found, so no heartbeat or readiness
//! check waits for the disk; a hang or a full disk is logged once, and so is its end.

use crate::config::Config;
use crate::data_dir::LOCK;
use crate::limits::DISK_LOOKS_PER_HANG_LIMIT;
use narad_core::defaults::{DISK_FULL_BYTES, DISK_FULL_END_BYTES};
use narad_core::disk_hang::HangDetector;
use std::fs::OpenOptions;
use std::io::{self, Write as _};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::thread;
use std::time::Duration;

/// The bytes of the file system that holds the data.
#[derive(Clone, Copy, Debug, Default)]
pub struct DiskSpace {
    pub free_bytes: u64,
    pub used_bytes: u64,
}

impl DiskSpace {
    /// Asks the file system, which may wait for the disk.
    pub(crate) fn of(dir: &Path) -> nix::Result<Self> {
        let stat = nix::sys::statvfs::statvfs(dir)?;
        let used_blocks = stat.blocks().saturating_sub(stat.blocks_free());

        Ok(Self {
            free_bytes: stat.blocks_available() * stat.fragment_size(),
            used_bytes: used_blocks * stat.fragment_size(),
        })
    }
}

/// What is known of the data disk.
#[derive(Debug, Default)]
pub struct DiskWatch {
    is_hung: AtomicBool,
    is_stalled: AtomicBool,
    /// The log has said that the disk is full, and not yet that it has room again.
    is_logged_as_full: AtomicBool,
    /// The file system is being asked for its space.
    is_measuring: AtomicBool,
    space: Mutex<Option<DiskSpace>>,
}

/// What the judging thread wants of the disk, besides its free space.
struct Errand {
    with_probe: bool,
}

impl DiskWatch {
    /// Starts the threads, which end when the result is dropped.
    ///
    /// # Errors
    /// When a thread cannot be started.
    pub fn start(config: &Config) -> io::Result<Arc<Self>> {
        let watch = Arc::<Self>::default();
        watch.measure_space(&config.data_dir);

        // Without a buffer, no errands pile up behind one that hangs.
        let (errands, received) = sync_channel(0);
        let dir = config.data_dir.clone();
        let asking = Arc::downgrade(&watch);
        thread::Builder::new()
            .name("disk probe".into())
            .spawn(move || run_errands(&asking, &dir, &received))?;

        let limit_ms = config.timings.disk_hung_after_ms;
        let interval_ms = (limit_ms / DISK_LOOKS_PER_HANG_LIMIT).min(config.timings.heartbeat_ms);
        let judging = Arc::downgrade(&watch);
        thread::Builder::new()
            .name("disk watch".into())
            .spawn(move || judge(&judging, limit_ms, interval_ms, &errands))?;

        Ok(watch)
    }

    /// Whether the disk hangs.
    pub fn is_hung(&self) -> bool {
        self.is_hung.load(Relaxed)
    }

    /// Whether the disk hangs, or a write waits and none has ended for a second.
    pub fn is_stalled(&self) -> bool {
        self.is_stalled.load(Relaxed)
    }

    /// The disk's latest figures; `None` if it has refused to tell them.
    pub fn space(&self) -> Option<DiskSpace> {
        *self.space.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn measure_space(&self, dir: &Path) {
        self.is_measuring.store(true, Relaxed);
        let space = DiskSpace::of(dir);
        self.is_measuring.store(false, Relaxed);

        *self.space.lock().unwrap_or_else(PoisonError::into_inner) = space.ok();
        match space {
            Ok(space) => self.log_if_full(space.free_bytes),
            Err(error) => tracing::warn!(%error, "failed to read the disk's free space; retrying"),
        }
    }

    fn log_if_full(&self, free_bytes: u64) {
        if free_bytes < DISK_FULL_BYTES && !self.is_logged_as_full.swap(true, Relaxed) {
            tracing::error!(
                free_bytes,
                "the disk is full: produces that need new space fail, while consumers go on. Free some space, or add a node"
            );
        }
        if free_bytes >= DISK_FULL_END_BYTES && self.is_logged_as_full.swap(false, Relaxed) {
            tracing::info!(free_bytes, "the disk has room again");
        }
    }
}

/// Checks at each interval whether the disk hangs, until the watch is dropped.
fn judge(watch: &Weak<DiskWatch>, limit_ms: u64, interval_ms: u64, errands: &SyncSender<Errand>) {
    let mut detector = HangDetector::new(limit_ms);
    loop {
        thread::sleep(Duration::from_millis(interval_ms));
        let Some(watch) = watch.upgrade() else {
            return;
        };

        // A question for the free space that hangs holds up the probe, so it counts in the probe's
        // place.
        let mut progress = narad_storage::take_write_progress();
        progress.is_oldest_waiting |= watch.is_measuring.load(Relaxed);
        detector.look(interval_ms, progress);
        watch.is_stalled.store(detector.is_stalled(), Relaxed);

        let with_probe = detector.wants_probe();
        // The probe's thread may be stuck on the disk, so this one never waits for it.
        let _ = errands.try_send(Errand { with_probe });

        // The flag comes first, since the log may be on the same disk.
        let is_hung = detector.is_hung();
        match (watch.is_hung.swap(is_hung, Relaxed), is_hung) {
            (false, true) => tracing::error!(
                disk_hung_after_ms = limit_ms,
                "the disk hangs: this node is not ready and refuses produce until its writes end. Look at the device and the kernel's log"
            ),
            (true, false) => tracing::info!("the disk works again"),
            (false, false) | (true, true) => {}
        }
    }
}

fn run_errands(watch: &Weak<DiskWatch>, dir: &Path, errands: &Receiver<Errand>) {
    for Errand { with_probe } in errands {
        let Some(watch) = watch.upgrade() else {
            return;
        };

        // An error is an answer too. The logs and Raft report their own.
        if with_probe && let Err(error) = narad_storage::with_write_priority(|| probe(dir)) {
            tracing::debug!(%error, "the disk has refused a probe");
        }

        watch.measure_space(dir);
    }
}

/// Writes the process id into the lock file once more, which changes nothing and needs no space.
fn probe(dir: &Path) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).open(dir.join(LOCK))?;
    file.write_all(std::process::id().to_string().as_bytes())?;
    file.sync_data()
}
