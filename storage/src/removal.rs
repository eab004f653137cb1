//! Removing what is large, in steps.
//!
//! What this file keeps true: space goes back to the disk a little at a time, with rests, so that nothing else
//! waits long for it, and the copies that a process removes go one after another; whoever calls has seen to it
//! that half a file, or half a directory, left by a crash is taken for rest; a file that somebody still reads
//! keeps its bytes.
//!
//! A file system that tells the disk of freed space at once (`discard`) keeps some disks from everything else
//! meanwhile: a sync beside the removal of 256 MiB took 25 to 30 ms, and 2 ms at most beside its removal in steps of
//! 8 MiB with rests.

use crate::disk::{behind_appends, blocking};
use crate::error::StorageError;
use crate::fault::{self, Op};
use crate::limits::{
    REMOVE_REST, REMOVE_REST_MAX, REMOVE_SPARING_REST, REMOVE_SPARING_REST_MAX,
    REMOVE_SPARING_STEP_BYTES, REMOVE_SPARING_STEPS, REMOVE_STEP_BYTES, REMOVE_TURN,
    REMOVE_TURN_LOOKS,
};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

type Result<T> = std::result::Result<T, StorageError>;

/// A copy is being removed by some executor of this process. When a node is drained many are removed at once,
/// and a fifth of the disk's time for each would be all of it. Segments that go one by one take no turn:
/// appends may wait for their space.
static TAKEN: AtomicBool = AtomicBool::new(false);

/// See [`removed_bytes`].
static REMOVED_BYTES: AtomicU64 = AtomicU64::new(0);

/// Bytes of whole copies that this process has given back to its disks: while they grow, a small write takes longer than
/// usual.
#[must_use]
pub fn removed_bytes() -> u64 {
    REMOVED_BYTES.load(Ordering::Relaxed)
}

/// Others are to be spared.
static SPARES: AtomicBool = AtomicBool::new(false);

/// Whether removals of whole copies leave the disk to others nearly all of the time, from the next step on. Otherwise they
/// leave them four fifths.
pub fn removals_spare(others: bool) {
    SPARES.store(others, Ordering::Relaxed);
}

/// How fast space goes back.
struct Pace {
    step_bytes: u64,
    /// In times of what the step took.
    rest: u32,
    rest_max: Duration,
}

impl Pace {
    fn of(sparing: bool) -> Self {
        match sparing {
            true => Self {
                step_bytes: REMOVE_SPARING_STEP_BYTES,
                rest: REMOVE_SPARING_REST,
                rest_max: REMOVE_SPARING_REST_MAX,
            },
            false => Self {
                step_bytes: REMOVE_STEP_BYTES,
                rest: REMOVE_REST,
                rest_max: REMOVE_REST_MAX,
            },
        }
    }
}

/// The only removal of a copy, until this is dropped.
struct Turn {
    /// Not where it was waited for too long: whoever has the turn may be slow, or have ended without giving it back.
    taken: bool,
}

impl Turn {
    /// Dropping the future takes no turn.
    async fn take() -> Self {
        for _ in 0..REMOVE_TURN_LOOKS {
            if !TAKEN.swap(true, Ordering::Acquire) {
                return Self { taken: true };
            }
            glommio::timer::sleep(REMOVE_TURN).await;
        }
        Self { taken: false }
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        if self.taken {
            TAKEN.store(false, Ordering::Release);
        }
    }
}

/// Of a file that nobody reads: gives its space back from the end, all of it. Nothing happens to a small one alone, to what
/// is no file, or is not there. `whole`: it is part of a large copy that goes.
async fn shrink(path: &Path, whole: bool) -> Result<()> {
    let name = path.to_path_buf();
    let opened = blocking("remove", path, move || {
        let large =
            |meta: &fs::Metadata| meta.is_file() && (whole || meta.len() > REMOVE_STEP_BYTES);
        match fs::symlink_metadata(&name) {
            Ok(meta) if large(&meta) => {
                let file = fs::OpenOptions::new().write(true).open(&name)?;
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
        let (left, rest) = blocking("remove", path, move || give_back(&file, len, whole)).await?;
        len = left;
        glommio::timer::sleep(rest).await;
    }
    Ok(())
}

/// Gives some of a file's `len` bytes back, on a thread that may block; how many it still has, and how long to rest then.
fn give_back(file: &fs::File, mut len: u64, whole: bool) -> io::Result<(u64, Duration)> {
    // Appends may wait for the space of single segments.
    let sparing = whole && SPARES.load(Ordering::Relaxed);
    let (pace, steps) = (
        Pace::of(sparing),
        if sparing { REMOVE_SPARING_STEPS } else { 1 },
    );
    let mut rest = Duration::ZERO;
    for _ in 0..steps {
        std::thread::sleep(rest);
        let step = len.min(pace.step_bytes);
        len -= step;
        if whole {
            REMOVED_BYTES.fetch_add(step, Ordering::Relaxed);
        }
        let shorten = || {
            let began = Instant::now();
            file.set_len(len).map(|()| began.elapsed())
        };
        let took = if sparing {
            behind_appends(shorten)
        } else {
            shorten()
        }?;
        rest = (took * pace.rest).min(pace.rest_max);
        if len == 0 {
            break;
        }
    }
    Ok((len, rest))
}

/// A file that has lost its name, and keeps its space until [`Rest::remove`].
#[must_use = "its space is given back by a start after a crash, or here"]
#[derive(Debug)]
pub(crate) struct Rest(PathBuf);

/// Takes a file's name away, if it is there; what is left has one that a start after a crash removes. The directory
/// is not synced: until it is, the file may come back, and has to be whole then.
pub(crate) async fn take_name(path: &Path) -> Result<Option<Rest>> {
    let op = Op::Remove { path };
    fault::before(&op).map_err(|e| StorageError::io("remove", path, e))?;
    let (from, rest) = (path.to_path_buf(), path.with_extension("gone.tmp"));
    let to = rest.clone();
    let found = blocking("remove", path, move || match fs::rename(&from, &to) {
        Ok(()) => Ok(true),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(e) => Err(e),
    });
    let found = found.await?;
    fault::after(&op);
    Ok(found.then_some(Rest(rest)))
}

impl Rest {
    /// Gives its space back.
    pub(crate) async fn remove(self) -> Result<()> {
        shrink(&self.0, false).await?;
        let path = self.0.clone();
        let gone = move || match fs::remove_file(path) {
            // Whoever opened the log anew has removed it.
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
            other => other,
        };
        blocking("remove", &self.0, gone).await
    }
}

/// Removes a directory with everything in it. It may come back after a power cut, so it lies where a start removes it.
pub(crate) async fn remove_tree(path: &Path) -> Result<()> {
    let op = Op::Remove { path };
    fault::before(&op).map_err(|e| StorageError::io("remove", path, e))?;
    let dir = path.to_path_buf();
    let files = blocking("list", path, move || {
        let names = crate::disk::list_dir_now(&dir)?.into_iter();
        let sized = |file| Some((fs::symlink_metadata(&file).ok()?.len(), file));
        Ok(names
            .map(|name| dir.join(name))
            .filter_map(sized)
            .collect::<Vec<_>>())
    })
    .await?;
    // A small copy goes in one step, so thousands of them need not queue.
    let mut turn = None;
    if files.iter().map(|(len, _)| len).sum::<u64>() > REMOVE_STEP_BYTES {
        turn = Some(Turn::take().await);
        for (_, file) in files {
            shrink(&file, true).await?;
        }
    }
    let dir = path.to_path_buf();
    blocking("remove", path, move || fs::remove_dir_all(&dir)).await?;
    drop(turn);
    fault::after(&op);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use glommio::{LocalExecutorBuilder, Placement};
    use std::cell::Cell;
    use std::rc::Rc;
    use std::sync::atomic::AtomicUsize;

    #[test]
    fn removals_take_turns_on_all_executors() {
        static INSIDE: AtomicUsize = AtomicUsize::new(0);
        let executors = [(); 2].map(|()| {
            LocalExecutorBuilder::new(Placement::Unbound)
                .spawn(|| async {
                    let done = Rc::new(Cell::new(0));
                    let tasks = [(); 4].map(|()| {
                        let done = done.clone();
                        glommio::spawn_local(async move {
                            let _turn = Turn::take().await;
                            assert_eq!(INSIDE.fetch_add(1, Ordering::SeqCst), 0);
                            glommio::timer::sleep(REMOVE_TURN).await;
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
        assert!(!TAKEN.load(Ordering::Relaxed));
    }

    #[test]
    fn a_whole_copy_goes_in_small_steps_where_others_are_spared() {
        let dir = crate::temp_dir();
        let file = fs::File::create(dir.path().join("segment")).unwrap();
        let len = 4 * REMOVE_STEP_BYTES;
        removals_spare(true);
        for (whole, steps, bytes) in [
            (
                true,
                u64::from(REMOVE_SPARING_STEPS),
                REMOVE_SPARING_STEP_BYTES,
            ),
            // Appends may wait for it.
            (false, 1, REMOVE_STEP_BYTES),
        ] {
            file.set_len(len).unwrap();
            let (left, _) = give_back(&file, len, whole).unwrap();
            assert_eq!(left, len - steps * bytes);
            assert_eq!(file.metadata().unwrap().len(), left);
        }
        // The last step is what is left.
        assert_eq!(give_back(&file, 5, true).unwrap().0, 0);
        removals_spare(false);
        dir.close().unwrap();
    }

    #[test]
    fn what_a_removed_copy_gives_back_is_counted() {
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
