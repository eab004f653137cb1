//! Whether this process's durable writes end, for a thread that watches the disk.
//!
//! A write reads no clock. It counts in the current one of two generations, and the watcher begins
//! a new generation when the older one is empty. So the older one holds the oldest write.
//!
//! Invariants: a write is counted until its guard is dropped; there is one watcher.

use narad_core::disk_hang::WriteProgress;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};

static WRITES: Writes = Writes::new();

#[derive(Debug)]
struct Writes {
    current: AtomicUsize,
    waiting: [AtomicUsize; 2],
    has_any_ended: AtomicBool,
}

impl Writes {
    const fn new() -> Self {
        Self {
            current: AtomicUsize::new(0),
            waiting: [AtomicUsize::new(0), AtomicUsize::new(0)],
            has_any_ended: AtomicBool::new(false),
        }
    }

    fn begin(&'static self) -> WatchedWrite {
        let generation = self.current.load(Relaxed);
        self.waiting[generation].fetch_add(1, Relaxed);

        WatchedWrite {
            writes: self,
            generation,
        }
    }

    fn take_progress(&self) -> WriteProgress {
        let older = 1 - self.current.load(Relaxed);
        let is_oldest_waiting = self.waiting[older].load(Relaxed) > 0;
        if !is_oldest_waiting {
            self.current.store(older, Relaxed);
        }

        WriteProgress {
            has_any_ended: self.has_any_ended.swap(false, Relaxed),
            is_oldest_waiting,
        }
    }
}

/// Counts a durable write as waiting until it is dropped.
#[derive(Debug)]
pub(super) struct WatchedWrite {
    writes: &'static Writes,
    generation: usize,
}

impl WatchedWrite {
    pub(super) fn begin() -> Self {
        WRITES.begin()
    }
}

impl Drop for WatchedWrite {
    fn drop(&mut self) {
        self.writes.waiting[self.generation].fetch_sub(1, Relaxed);
        self.writes.has_any_ended.store(true, Relaxed);
    }
}

/// What has happened to appends and other priority writes since the previous call.
pub fn take_write_progress() -> WriteProgress {
    WRITES.take_progress()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_write_that_outlasts_a_look_is_waiting() {
        static OWN: Writes = Writes::new();
        let look = || {
            let progress = OWN.take_progress();
            (progress.has_any_ended, progress.is_oldest_waiting)
        };

        // Some write is in flight at every look, but never the same one.
        let mut write = OWN.begin();
        assert_eq!(look(), (false, false));
        for _ in 0..3 {
            drop(std::mem::replace(&mut write, OWN.begin()));
            assert_eq!(look(), (true, false));
        }

        assert_eq!(look(), (false, true));
        drop(OWN.begin());
        assert_eq!(look(), (true, true));

        drop(write);
        assert_eq!(look(), (true, false));
    }
}
