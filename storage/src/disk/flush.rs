//! One flush of the disk's cache for several files: the groups or saves of several logs, or the
//! end state of a move.
//!
//! A direct write over blocks whose allocation is durable changes no metadata that a read needs.
//! Once it has ended, only the disk's cache can lose it, and on ext4 a sync of any file that was
//! written flushes that whole cache. Other file systems get a sync for each file: on XFS a
//! `cp --reflink` turns the next overwrite into an allocation.
//!
//! Invariants: a write is answered by a flush that began after the write had ended. A failed flush
//! fails all its writes. A log has one group and one save in flight, which bounds the waiters.

use super::{DiskFile, Result, system_error};
use crate::block;
use crate::error::StorageError;
use crate::fault::{self, Op};
use futures::channel::oneshot;
use futures::future::join_all;
use glommio::io::DmaBuffer;
use narad_hooks::tasks;
use nix::errno::Errno;
use nix::sys::statfs::{EXT4_SUPER_MAGIC, fstatfs};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::rc::Rc;

/// How a small write becomes durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flush {
    /// With a sync of its own, which is the faster way for a single log.
    Own,
    /// With a flush that other logs wait for too, where that is safe and saves requests.
    Shared,
}

type Waiter = oneshot::Sender<std::result::Result<(), Errno>>;

/// The groups that one executor writes to one disk.
#[derive(Debug, Default)]
pub(super) struct Flusher {
    /// The disk needs a flush request after each durable write, so sharing them saves requests.
    pays: bool,
    groups: Cell<usize>,
    is_running: Cell<bool>,
    waiting: RefCell<Vec<(Rc<DiskFile>, Waiter)>>,
}

/// An executor's id and a device's number. A thread may run several executors in sequence.
type FlusherKey = (usize, (u32, u32));

thread_local! {
    static FLUSHERS: RefCell<BTreeMap<FlusherKey, Rc<Flusher>>> = const { RefCell::new(BTreeMap::new()) };
}

impl Flusher {
    /// `None` unless the file is on ext4, and written directly: with `data=journal`, O_DIRECT uses
    /// the page cache.
    fn of(file: &impl AsRawFd) -> Option<Rc<Self>> {
        // SAFETY: the file is open for as long as it is borrowed.
        let fd = unsafe { BorrowedFd::borrow_raw(file.as_raw_fd()) };
        let is_ext4 = fstatfs(fd).is_ok_and(|found| found.filesystem_type() == EXT4_SUPER_MAGIC);
        let device = block::direct_device(file).filter(|_| is_ext4)?;
        let new = || Self {
            pays: block::needs_flushes(device),
            ..Self::default()
        };
        let key = (glommio::executor().id(), device);
        Some(
            FLUSHERS
                .with_borrow_mut(|all| all.entry(key).or_insert_with(|| Rc::new(new())).clone()),
        )
    }

    /// Flushes until no write waits.
    async fn run(self: Rc<Self>) {
        loop {
            // The other writes that have ended in this turn of the executor join first.
            glommio::executor().yield_now().await;
            let waiting = self.waiting.take();
            let Some((file, _)) = waiting.first() else {
                return self.is_running.set(false);
            };
            let flushed = file.flush_cache().await;
            let flushed =
                flushed.map_err(|error| error.raw_os_error().map_or(Errno::EIO, Errno::from_raw));
            for (_, waiter) in waiting {
                let _ = waiter.send(flushed);
            }
        }
    }
}

/// A group write in flight.
pub(crate) struct Flight(Option<Rc<Flusher>>);

impl Drop for Flight {
    fn drop(&mut self) {
        if let Some(flusher) = &self.0 {
            flusher.groups.update(|groups| groups - 1);
        }
    }
}

impl Flight {
    /// Whether an overwrite should wait for a shared flush. A group on its own is faster as one
    /// durable request.
    pub(crate) fn has_company(&self) -> bool {
        let shares =
            |flusher: &Rc<Flusher>| flusher.groups.get() > 1 && fault::shares_flushes(flusher.pays);
        self.0.as_ref().is_some_and(shares)
    }
}

impl DiskFile {
    /// Counts a group write to this file as in flight, until the result is dropped.
    pub(crate) fn begin_flight(&self) -> Flight {
        let counted = |flusher: &Rc<Flusher>| flusher.groups.update(|groups| groups + 1);
        Flight(self.flusher().cloned().inspect(counted))
    }

    pub(super) fn flusher(&self) -> Option<&Rc<Flusher>> {
        self.flusher
            .get_or_init(|| Flusher::of(&self.file))
            .as_ref()
    }

    /// Whether the file is open with O_DSYNC.
    pub(crate) const fn syncs_each_write(&self) -> bool {
        self.dsync
    }

    /// Whether overwrites of this file can share a flush, and that pays on its disk.
    pub(crate) fn shares_flushes(&self) -> bool {
        self.flusher()
            .is_some_and(|flusher| fault::shares_flushes(flusher.pays))
    }

    /// Writes durably. [`Flush::Shared`] is only for space that was written and synced before, and
    /// saves nothing on a file with O_DSYNC.
    pub(crate) async fn write_and_flush(
        self: &Rc<Self>,
        buffer: Rc<DmaBuffer>,
        pos: u64,
        flush: Flush,
    ) -> Result<()> {
        if flush == Flush::Own {
            return self.write_durably(buffer, pos).await;
        }

        self.write(buffer, pos).await?;
        self.sync_overwrites().await
    }

    /// Makes the writes durable that have ended, and lie in space that was written and synced
    /// before.
    pub(crate) async fn sync_overwrites(self: &Rc<Self>) -> Result<()> {
        let Some(flusher) = self.flusher() else {
            return self.sync().await;
        };
        let (waiter, flushed) = oneshot::channel();
        flusher.waiting.borrow_mut().push((self.clone(), waiter));
        if !flusher.is_running.replace(true) {
            tasks::spawn(flusher.clone().run()).detach();
        }
        let flushed = flushed.await.unwrap_or(Err(Errno::EINTR));
        flushed.map_err(|errno| StorageError::io("sync", &self.path, errno.into()))
    }

    async fn flush_cache(&self) -> io::Result<()> {
        let op = Op::Flush { path: &self.path };
        fault::before(&op)?;
        self.file.fdatasync().await.map_err(system_error)?;
        fault::after(&op);
        Ok(())
    }
}

/// Syncs files of one directory whose writes have ended. The `overwritten` ones changed only in
/// space that was written and synced before.
pub(crate) async fn sync_together<'a>(
    mut changed: Vec<&'a DiskFile>,
    overwritten: impl Iterator<Item = &'a DiskFile>,
) -> Result<()> {
    let flushing = changed
        .first()
        .copied()
        .filter(|file| file.flusher().is_some());
    let flush = flushing.map(|file| Op::Flush { path: &file.path });
    match flushing.zip(flush) {
        Some((file, op)) => {
            fault::before(&op).map_err(|e| StorageError::io("sync", &file.path, e))?
        }
        None => changed.extend(overwritten),
    }
    let synced = join_all(changed.into_iter().map(DiskFile::sync)).await;
    synced.into_iter().collect::<Result<()>>()?;
    flush.iter().for_each(fault::after);
    Ok(())
}
