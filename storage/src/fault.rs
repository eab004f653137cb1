//! Fault injection and tracing of disk operations, for tests.
//!
//! Invariants: without the `failpoints` feature the hooks are empty and free. With it, the thread's
//! probe sees each operation before it starts, may fail it, and sees it again after success.

use std::path::Path;

/// One operation on the disk.
#[derive(Clone, Copy, Debug)]
pub enum Op<'a> {
    /// Opens a file, making it when `create` is set.
    Open {
        /// The file.
        path: &'a Path,
        /// Whether a missing file is created.
        create: bool,
    },
    /// Writes bytes.
    Write {
        /// The file.
        path: &'a Path,
        /// The position in the file.
        pos: u64,
        /// The data.
        bytes: &'a [u8],
    },
    /// Reads bytes.
    Read {
        /// The file.
        path: &'a Path,
        /// The position in the file.
        pos: u64,
        /// The most bytes to read.
        len: usize,
    },
    /// Makes a file's bytes durable.
    Sync {
        /// The file.
        path: &'a Path,
    },
    /// Makes the ended writes of every file durable that lie in space which was written and synced
    /// before.
    Flush {
        /// The file that is synced to flush the disk's cache.
        path: &'a Path,
    },
    /// Reserves space; the file becomes at least `len` long.
    Allocate {
        /// The file.
        path: &'a Path,
        /// The least length afterwards.
        len: u64,
    },
    /// Sets a file's length.
    Truncate {
        /// The file.
        path: &'a Path,
        /// The length.
        len: u64,
    },
    /// Replaces a small file durably.
    Replace {
        /// The file.
        path: &'a Path,
        /// Its new content.
        bytes: &'a [u8],
    },
    /// Renames durably.
    Rename {
        /// Old name.
        from: &'a Path,
        /// New name.
        to: &'a Path,
    },
    /// Removes a file or a tree.
    Remove {
        /// The file or directory.
        path: &'a Path,
    },
    /// Makes a directory durably.
    CreateDir {
        /// The directory.
        path: &'a Path,
    },
    /// Makes a directory's entries durable.
    SyncDir {
        /// The directory.
        path: &'a Path,
    },
}

#[cfg(any(test, feature = "failpoints"))]
pub use active::{Probe, clear, set, set_sector};

#[cfg(any(test, feature = "failpoints"))]
mod active {
    use super::Op;
    use std::cell::{Cell, RefCell};
    use std::io;
    use std::ops::Range;

    /// Sees the operations of this thread.
    pub trait Probe {
        /// Called before an operation; an error makes it fail without being tried.
        ///
        /// # Errors
        /// The error with which the operation is to fail.
        fn before(&mut self, op: &Op<'_>) -> io::Result<()> {
            let _ = op;
            Ok(())
        }

        /// Called when an operation has succeeded.
        fn after(&mut self, op: &Op<'_>) {
            let _ = op;
        }

        /// The free space to report, given the real value.
        fn available(&mut self, real: u64) -> u64 {
            real
        }

        /// Called before `after` of a sync that an O_DSYNC write implies, and that covers only the
        /// range of that write.
        fn syncs_only(&mut self, range: Range<u64>) {
            let _ = range;
        }

        /// Whether logs share flushes, given whether that pays on this disk.
        fn shares_flushes(&mut self, pays: bool) -> bool {
            pays
        }
    }

    thread_local! {
        static PROBE: RefCell<Option<Box<dyn Probe>>> = const { RefCell::new(None) };
        static SECTOR_BYTES: Cell<Option<u64>> = const { Cell::new(None) };
    }

    /// Sets the probe of this thread.
    pub fn set(probe: Box<dyn Probe>) {
        PROBE.with(|p| *p.borrow_mut() = Some(probe));
    }

    /// Has this thread take every disk's physical sector to be of this size.
    pub fn set_sector(bytes: u64) {
        SECTOR_BYTES.set(Some(bytes));
    }

    /// Removes the probe of this thread.
    pub fn clear() {
        PROBE.with(|p| *p.borrow_mut() = None);
    }

    pub(crate) fn before(op: &Op<'_>) -> io::Result<()> {
        PROBE.with(|p| p.borrow_mut().as_mut().map_or(Ok(()), |p| p.before(op)))
    }

    pub(crate) fn after(op: &Op<'_>) {
        PROBE.with(|p| {
            if let Some(p) = p.borrow_mut().as_mut() {
                p.after(op);
            }
        });
    }

    pub(crate) fn available(real: u64) -> u64 {
        PROBE.with(|p| p.borrow_mut().as_mut().map_or(real, |p| p.available(real)))
    }

    pub(crate) fn syncs_only(range: Range<u64>) {
        PROBE.with(|p| p.borrow_mut().as_mut().map_or((), |p| p.syncs_only(range)));
    }

    pub(crate) fn sector(real: u64) -> u64 {
        SECTOR_BYTES.get().unwrap_or(real)
    }

    pub(crate) fn shares_flushes(pays: bool) -> bool {
        PROBE.with(|p| {
            p.borrow_mut()
                .as_mut()
                .map_or(pays, |p| p.shares_flushes(pays))
        })
    }
}

#[cfg(any(test, feature = "failpoints"))]
pub(crate) use active::{after, available, before, sector, shares_flushes, syncs_only};

#[cfg(not(any(test, feature = "failpoints")))]
pub(crate) const fn before(_: &Op<'_>) -> std::io::Result<()> {
    Ok(())
}

#[cfg(not(any(test, feature = "failpoints")))]
pub(crate) const fn after(_: &Op<'_>) {}

#[cfg(not(any(test, feature = "failpoints")))]
pub(crate) const fn available(real: u64) -> u64 {
    real
}

#[cfg(not(any(test, feature = "failpoints")))]
pub(crate) const fn shares_flushes(pays: bool) -> bool {
    pays
}

#[cfg(not(any(test, feature = "failpoints")))]
pub(crate) const fn syncs_only(_: std::ops::Range<u64>) {}

#[cfg(not(any(test, feature = "failpoints")))]
pub(crate) const fn sector(real: u64) -> u64 {
    real
}
