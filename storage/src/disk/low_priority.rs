//! Low-priority writes: large writes of copies, split so that other requests can pass.
//!
//! A disk serves requests in arrival order, so a small durable write waits behind the queued writes
//! of a copy. Any sync also waits for the disk's whole write cache. A low-priority write therefore
//! writes and flushes one piece at a time. Meanwhile the node's other copies neither read nor
//! write, and no piece starts while a priority write is in flight (`priority.rs`). The loop runs on
//! a blocking thread, so the executor wakes once for all pieces.
//!
//! Invariants: the thread reads the buffer only during the loan, and the loan lasts only while the
//! caller waits. A cancelled write stops after the current piece. A failed flush fails the write.

use super::priority::with_flush_lock;
use super::shared::member;
use super::{DiskFile, Result, blocking, wait_for_priority_writes, with_low_priority};
use crate::error::StorageError;
use crate::fault::{self, Op};
use glommio::io::DmaBuffer;
use nix::errno::Errno;
use nix::sys::uio::pwrite;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, RawFd};
use std::path::Path;
use std::rc::Rc;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The settings of a low-priority write.
#[derive(Clone, Debug)]
pub(crate) struct LowPriority {
    /// Bytes of a piece; a multiple of every block size.
    pub(crate) piece_bytes: usize,
    /// Serialises the disk requests of this node's copies.
    pub(crate) copy_lock: Arc<Mutex<()>>,
    /// Synced to flush the disk's cache. Without this file the pieces are not flushed.
    pub(crate) flush_file: Option<Arc<File>>,
}

/// Creates an unnamed, empty file in `dir`. The file never changes, so a sync of it only flushes
/// the disk's cache.
pub(crate) async fn flush_file(dir: &Path) -> Result<File> {
    let path = dir.to_path_buf();
    blocking("open a file without a name in", dir, move || {
        use std::os::unix::fs::OpenOptionsExt as _;
        std::fs::OpenOptions::new()
            .read(true)
            .write(true)
            .custom_flags(nix::libc::O_TMPFILE | nix::libc::O_CLOEXEC)
            .mode(0o600)
            .open(path)
    })
    .await
}

/// A buffer and a file that another thread may use until the [`Loan`] ends.
struct WriteSource {
    file: RawFd,
    bytes: *const [u8],
}

// SAFETY: every use holds the surrounding mutex, and the buffer and file outlive that use; see
// `Loan`.
unsafe impl Send for WriteSource {}

/// Revokes the [`WriteSource`] on drop, after waiting for the piece in flight.
struct Loan(Arc<Mutex<Option<WriteSource>>>);

impl Drop for Loan {
    fn drop(&mut self) {
        lock(&self.0).take();
    }
}

/// Ignores poisoning: a panic leaves none of these values half changed.
fn lock<T>(of: &Mutex<T>) -> MutexGuard<'_, T> {
    of.lock().unwrap_or_else(PoisonError::into_inner)
}

impl DiskFile {
    /// As [`Self::write`], once the priority writes in flight have had their turn.
    pub(crate) async fn write_after_clients(&self, buffer: Rc<DmaBuffer>, pos: u64) -> Result<()> {
        if member().is_busy() {
            blocking("write", &self.path, || {
                wait_for_priority_writes();
                Ok(())
            })
            .await?;
        }
        self.write(buffer, pos).await
    }

    /// Empties the disk's cache through a [`flush_file`], so that no client's sync has to.
    pub(crate) async fn flush_with(&self, flusher: Arc<File>) -> Result<()> {
        let flush = Op::Sync { path: self.dir() };
        fault::before(&flush).map_err(|e| StorageError::io("write", &self.path, e))?;

        blocking("write", &self.path, move || flusher.sync_data()).await?;
        fault::after(&flush);
        Ok(())
    }

    /// As [`Self::write`], at low priority. Dropping the future blocks for the piece in flight, a
    /// few milliseconds at most, and the rest is not written.
    pub(crate) async fn write_low_priority(
        &self,
        buffer: &Rc<DmaBuffer>,
        pos: u64,
        settings: LowPriority,
    ) -> Result<()> {
        // The flush concerns the disk, not this file, so the fault layer sees the directory.
        let write = self.write_op(buffer, pos);
        let flush = Op::Sync { path: self.dir() };
        for op in [&write, &flush] {
            fault::before(op).map_err(|e| StorageError::io("write", &self.path, e))?;
        }

        // The blocking thread only borrows the file and the bytes, until `loan` is dropped.
        let source = WriteSource {
            file: self.file.as_raw_fd(),
            bytes: std::ptr::from_ref(buffer.as_bytes()),
        };
        let loan = Loan(Arc::new(Mutex::new(Some(source))));
        let shared_source = loan.0.clone();
        let len = buffer.len();
        let flushes = blocking("write", &self.path, move || {
            with_flush_lock(|| write_pieces(&shared_source, pos, len, &settings))
                .map_err(io::Error::from)
        });
        let flushes = flushes.await?;
        drop(loan);

        fault::after(&write);
        (0..flushes).for_each(|_| fault::after(&flush));
        Ok(())
    }
}

/// Writes `len` bytes unless the loan ends first. Returns the number of cache flushes.
fn write_pieces(
    source: &Mutex<Option<WriteSource>>,
    pos: u64,
    len: usize,
    settings: &LowPriority,
) -> nix::Result<u32> {
    let mut done = 0;
    let mut flushes = 0;
    let _guard = lock(&settings.copy_lock);
    while done < len {
        let written = with_low_priority(|| write_piece(source, pos, done, settings.piece_bytes))?;
        let Some(written) = written else { break };
        done += written;
        // The flush holds no request lock, so other nodes' copies may read meanwhile: a flush takes
        // about as long as one of their pieces.
        if let Some(file) = &settings.flush_file {
            nix::unistd::fdatasync(file)?;
            flushes += 1;
        }
    }
    Ok(flushes)
}

/// Writes the piece that starts at byte `done` and returns its length; `None` if the loan has
/// ended.
fn write_piece(
    source: &Mutex<Option<WriteSource>>,
    pos: u64,
    done: usize,
    max_bytes: usize,
) -> nix::Result<Option<usize>> {
    let source = lock(source);
    let Some(WriteSource { file, bytes }) = &*source else {
        return Ok(None);
    };
    // SAFETY: the buffer and the file live until `Loan` is dropped, which waits for the lock held
    // here. A buffer is not modified while it is being written.
    let (file, bytes) = unsafe { (BorrowedFd::borrow_raw(*file), &**bytes) };
    let rest = &bytes[done..];
    let at = i64::try_from(pos + done as u64).map_err(|_| Errno::EFBIG)?;
    loop {
        match pwrite(file, &rest[..rest.len().min(max_bytes)], at) {
            Ok(0) => return Err(Errno::EIO),
            Err(Errno::EINTR) => {}
            other => return other.map(Some),
        }
    }
}
