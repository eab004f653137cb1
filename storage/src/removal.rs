//! Paced removal of large files and directories.
//!
//! Invariants: space is freed in small steps with pauses, so other I/O never waits long. A process
//! removes one large copy at a time. Callers first give the file or directory a name that a restart
//! removes, because a crash can leave half of it. A file that is still being read keeps its bytes.
//!
//! With the `discard` mount option, freeing space stalls some disks. A sync took 25 to 30 ms during
//! the removal of 256 MiB at once, and at most 2 ms during its removal in steps of 8 MiB with
//! pauses.

use crate::disk::{blocking, with_low_priority};
use crate::error::StorageError;
use crate::fault::{self, Op};
use crate::limits::{
    REMOVE_LOCK_POLL_INTERVAL, REMOVE_LOCK_POLLS, REMOVE_LOW_PRIORITY_PAUSE_FACTOR,
    REMOVE_LOW_PRIORITY_PAUSE_MAX, REMOVE_LOW_PRIORITY_STEP_BYTES, REMOVE_LOW_PRIORITY_STEPS,
    REMOVE_PAUSE_FACTOR, REMOVE_PAUSE_MAX, REMOVE_STEP_BYTES,
};
use futures::future::LocalBoxFuture;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

type Result<T> = std::result::Result<T, StorageError>;

/// Set while an executor of this process removes a copy. A drain removes many copies at once, and a
/// fifth of the disk's time for each would saturate the disk. Single segments do not take this
/// lock, because appends may be waiting for their space.
static REMOVAL_LOCKED: AtomicBool = AtomicBool::new(false);

/// See [`removed_bytes`].
static REMOVED_BYTES: AtomicU64 = AtomicU64::new(0);

/// Bytes that this process has freed by removing whole copies. While the count grows, small writes
/// are slower than usual.
pub fn removed_bytes() -> u64 {
    REMOVED_BYTES.load(Ordering::Relaxed)
}

static COPY_PACE: Mutex<RemovalPace> = Mutex::new(RemovalPace::Normal);

/// How much of the disk's time the removal of whole copies may take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RemovalPace {
    /// A sixteenth, in steps that yield to the clients' writes.
    BesideClients,
    /// A fifth.
    Normal,
    /// All of it: the node owns nothing, and its drain waits for the removals. They still go in
    /// steps, between which the node's Raft log and other nodes on its disk are served.
    Leaving,
}

/// Sets the pace of removals of whole copies, from their next step on.
pub fn set_removal_pace(pace: RemovalPace) {
    *COPY_PACE.lock().unwrap_or_else(PoisonError::into_inner) = pace;
}

impl RemovalPace {
    const fn step_bytes(self) -> u64 {
        match self {
            Self::BesideClients => REMOVE_LOW_PRIORITY_STEP_BYTES,
            Self::Normal | Self::Leaving => REMOVE_STEP_BYTES,
        }
    }

    /// The pause grows with the time that the disk needed for the step.
    fn pause_after(self, step: Duration) -> Duration {
        match self {
            Self::BesideClients => {
                (step * REMOVE_LOW_PRIORITY_PAUSE_FACTOR).min(REMOVE_LOW_PRIORITY_PAUSE_MAX)
            }
            Self::Normal => (step * REMOVE_PAUSE_FACTOR).min(REMOVE_PAUSE_MAX),
            Self::Leaving => Duration::ZERO,
        }
    }
}

/// Holds the process-wide removal lock until dropped.
struct RemovalLock {
    /// False after a timeout: the holder may be slow, or may have ended without releasing the lock.
    acquired: bool,
}

impl RemovalLock {
    /// Cancel-safe: a dropped future does not hold the lock.
    async fn acquire() -> Self {
        for _ in 0..REMOVE_LOCK_POLLS {
            if !REMOVAL_LOCKED.swap(true, Ordering::Acquire) {
                return Self { acquired: true };
            }
            glommio::timer::sleep(REMOVE_LOCK_POLL_INTERVAL).await;
        }
        Self { acquired: false }
    }
}

impl Drop for RemovalLock {
    fn drop(&mut self) {
        if self.acquired {
            REMOVAL_LOCKED.store(false, Ordering::Release);
        }
    }
}

/// Truncates an unused file to zero in paced steps. Does nothing to a missing path or a non-file,
/// nor to a small file unless it is part of a large copy (`whole_copy`).
async fn shrink(path: &Path, whole_copy: bool) -> Result<()> {
    let owned_path = path.to_path_buf();
    let opened = blocking("remove", path, move || {
        let needs_shrinking =
            |meta: &fs::Metadata| meta.is_file() && (whole_copy || meta.len() > REMOVE_STEP_BYTES);
        match fs::symlink_metadata(&owned_path) {
            Ok(meta) if needs_shrinking(&meta) => {
                let file = fs::OpenOptions::new().write(true).open(&owned_path)?;
                Ok(Some((Arc::new(file), meta.len())))
            }
            _ => Ok(None),
        }
    });
    let Some((file, mut len)) = opened.await? else {
        return Ok(());
    };

    while len > 0 {
        let file = file.clone();
        let (remaining_len, pause) =
            blocking("remove", path, move || free_step(&file, len, whole_copy)).await?;
        len = remaining_len;
        glommio::timer::sleep(pause).await;
    }
    Ok(())
}

/// Frees part of a file's `len` bytes; blocks. Returns the remaining length and the pause to make
/// next.
fn free_step(file: &fs::File, mut len: u64, whole_copy: bool) -> io::Result<(u64, Duration)> {
    // Appends may wait for the space of single segments.
    let pace = if whole_copy {
        *COPY_PACE.lock().unwrap_or_else(PoisonError::into_inner)
    } else {
        RemovalPace::Normal
    };
    let low_priority = pace == RemovalPace::BesideClients;
    let steps = if low_priority {
        REMOVE_LOW_PRIORITY_STEPS
    } else {
        1
    };

    let mut pause = Duration::ZERO;
    for _ in 0..steps {
        std::thread::sleep(pause);
        let step_bytes = len.min(pace.step_bytes());
        len -= step_bytes;
        if whole_copy {
            REMOVED_BYTES.fetch_add(step_bytes, Ordering::Relaxed);
        }

        let shorten = || {
            let began = Instant::now();
            file.set_len(len).map(|()| began.elapsed())
        };
        let duration = if low_priority {
            with_low_priority(shorten)
        } else {
            shorten()
        }?;

        pause = pace.pause_after(duration);
        if len == 0 {
            break;
        }
    }
    Ok((len, pause))
}

/// A deleted segment under a temporary name, which keeps its space until [`Tombstone::remove`].
#[must_use = "its space is given back by a start after a crash, or here"]
#[derive(Debug)]
pub(crate) struct Tombstone(PathBuf);

/// Renames a file, if it exists, to a name that a restart removes. The directory is not synced.
/// Until it is, a power cut may restore the old name, so the file must stay whole.
pub(crate) async fn rename_to_tombstone(path: &Path) -> Result<Option<Tombstone>> {
    let op = Op::Remove { path };
    fault::before(&op).map_err(|e| StorageError::io("remove", path, e))?;
    let from = path.to_path_buf();
    let tombstone = path.with_extension("gone.tmp");
    let to = tombstone.clone();
    let found = blocking("remove", path, move || match fs::rename(&from, &to) {
        Ok(()) => Ok(true),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(e) => Err(e),
    });
    let found = found.await?;
    fault::after(&op);
    Ok(found.then_some(Tombstone(tombstone)))
}

impl Tombstone {
    /// Frees the space and removes the file.
    pub(crate) async fn remove(self) -> Result<()> {
        shrink(&self.0, false).await?;
        let path = self.0.clone();
        let gone = move || match fs::remove_file(path) {
            // A reopening of the log has removed the file.
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
            other => other,
        };
        blocking("remove", &self.0, gone).await
    }
}

/// Removes a directory tree. A power cut may bring the tree back, so `path` must be a place that a
/// restart cleans.
pub(crate) fn remove_tree(path: &Path) -> LocalBoxFuture<'_, Result<()>> {
    Box::pin(async move {
        let op = Op::Remove { path };
        fault::before(&op).map_err(|e| StorageError::io("remove", path, e))?;

        let dir = path.to_path_buf();
        let files = blocking("list", path, move || {
            let names = crate::disk::list_dir_blocking(&dir)?.into_iter();
            let with_size = |file| Some((fs::symlink_metadata(&file).ok()?.len(), file));
            Ok(names
                .map(|name| dir.join(name))
                .filter_map(with_size)
                .collect::<Vec<_>>())
        })
        .await?;

        // A small copy is removed in one step, so thousands of them need not queue.
        let mut lock = None;
        if files.iter().map(|(len, _)| len).sum::<u64>() > REMOVE_STEP_BYTES {
            lock = Some(RemovalLock::acquire().await);
            for (_, file) in files {
                shrink(&file, true).await?;
            }
        }

        let dir = path.to_path_buf();
        blocking("remove", path, move || fs::remove_dir_all(&dir)).await?;
        drop(lock);
        fault::after(&op);
        Ok(())
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use glommio::{LocalExecutorBuilder, Placement};
    use std::cell::Cell;
    use std::rc::Rc;
    use std::sync::atomic::AtomicUsize;

    /// Serialises the tests that take the process-wide removal lock.
    static SERIAL: Mutex<()> = Mutex::new(());

    #[test]
    fn removals_exclude_each_other_across_executors() {
        static INSIDE: AtomicUsize = AtomicUsize::new(0);
        let _serial = SERIAL.lock();
        let executors = [(); 2].map(|()| {
            LocalExecutorBuilder::new(Placement::Unbound)
                .spawn(|| async {
                    let done = Rc::new(Cell::new(0));
                    let tasks = [(); 4].map(|()| {
                        let done = done.clone();
                        narad_hooks::tasks::spawn(async move {
                            let _lock = RemovalLock::acquire().await;
                            assert_eq!(INSIDE.fetch_add(1, Ordering::SeqCst), 0);
                            glommio::timer::sleep(REMOVE_LOCK_POLL_INTERVAL).await;
                            INSIDE.fetch_sub(1, Ordering::SeqCst);
                            done.set(done.get() + 1);
                        })
                    });
                    for task in tasks {
                        task.await;
                    }
                    done.get()
                })
                .unwrap()
        });

        for executor in executors {
            assert_eq!(executor.join().unwrap(), 4);
        }
        assert!(!REMOVAL_LOCKED.load(Ordering::Relaxed));
    }

    #[test]
    fn a_copy_is_freed_in_small_steps_beside_clients_and_without_pauses_on_a_leaving_node() {
        let dir = crate::temp_dir();
        let file = fs::File::create(dir.path().join("segment")).unwrap();
        let len = 4 * REMOVE_STEP_BYTES;
        set_removal_pace(RemovalPace::BesideClients);

        for (whole_copy, steps, bytes) in [
            (
                true,
                u64::from(REMOVE_LOW_PRIORITY_STEPS),
                REMOVE_LOW_PRIORITY_STEP_BYTES,
            ),
            // Appends may be waiting for a single segment's space.
            (false, 1, REMOVE_STEP_BYTES),
        ] {
            file.set_len(len).unwrap();
            let (left, _) = free_step(&file, len, whole_copy).unwrap();
            assert_eq!(left, len - steps * bytes);
            assert_eq!(file.metadata().unwrap().len(), left);
        }

        // The last step frees the remainder.
        assert_eq!(free_step(&file, 5, true).unwrap().0, 0);

        set_removal_pace(RemovalPace::Leaving);
        let step = free_step(&file, 3 * REMOVE_STEP_BYTES, true).unwrap();
        assert_eq!(step, (2 * REMOVE_STEP_BYTES, Duration::ZERO));

        set_removal_pace(RemovalPace::Normal);
        dir.close().unwrap();
    }

    #[test]
    fn the_freed_bytes_of_a_copy_are_counted() {
        let _serial = SERIAL.lock();
        let dir = crate::temp_dir().keep();
        // Large only as a whole, as with small segments.
        let bytes = 2 * REMOVE_STEP_BYTES;
        for name in ["a", "b", "c", "d"] {
            fs::File::create(dir.join(name))
                .unwrap()
                .set_len(bytes / 4)
                .unwrap();
        }
        let before = removed_bytes();
        let copy = dir.clone();
        LocalExecutorBuilder::new(Placement::Unbound)
            .spawn(|| async move { remove_tree(&copy).await })
            .unwrap()
            .join()
            .unwrap()
            .unwrap();
        assert!(!dir.exists());
        assert!(removed_bytes() - before >= bytes);
    }
}
