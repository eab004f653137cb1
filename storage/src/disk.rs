//! All disk access of an executor: O_DIRECT files on io_uring, and blocking calls on helper
//! threads.
//!
//! [`dirs`] handles small files and directories. [`priority`], [`low_priority`] and [`shared`] let
//! appends go before copies, also between nodes on one disk. [`flush`] lets several logs share a
//! sync. [`progress`] shows whether writes end.
//!
//! Invariants: the executor never blocks. A write is complete or an error. In test builds the fault
//! layer can record and fail every operation.

use crate::error::StorageError;
use crate::fault::{self, Op};
use crate::files::OpenFileGuard;
use crate::format::slots::SlotFormat;
use crate::limits::IO_CHUNK_BYTES;
use futures::future::LocalBoxFuture;
use futures::future::join_all;
use glommio::GlommioError;
use glommio::io::{DmaBuffer, DmaFile, ReadResult};
use narad_hooks::wakers::{self, bounded};
use std::cell::{OnceCell, RefCell};
use std::fs;
use std::io::{self, Write as _};
use std::ops::Range;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::{Duration, Instant};

mod dirs;
mod flush;
mod gather;
mod low_priority;
mod names;
mod offload;
mod open;
mod priority;
mod progress;
mod shared;

pub(crate) use dirs::{
    available_bytes, create_dir, exists, list_dir, list_dir_blocking, read_small,
    read_small_blocking, remove_file, rename, rename_if, replace_file, sync_dir,
};
pub use flush::Flush;
pub(crate) use flush::sync_together;
pub(crate) use low_priority::{LowPriority, flush_file};
pub use names::change_names;
use open::{Mode, open_direct};
pub(crate) use priority::PriorityWrite;
pub use priority::{wait_for_priority_writes, wake_copies, with_low_priority, with_write_priority};
pub use progress::take_write_progress;
pub use shared::share_disk;

type Result<T> = std::result::Result<T, StorageError>;

/// The shortest sleep that still passes through the reactor.
const SUBMIT_WAIT: Duration = Duration::from_micros(1);

/// Prepares this executor for O_DIRECT reads. Call it first on every executor, with a directory on
/// the data disk. The runtime probes support for completion polling by reading the first file that
/// it opens. An empty file gives a false positive on some disks, so this function opens a file with
/// content.
///
/// # Errors
/// When no file can be written in `dir`, or the disk's blocks are too large.
pub fn prepare_executor(dir: &Path) -> LocalBoxFuture<'_, Result<()>> {
    Box::pin(async move {
        let path = dir.join(format!(
            ".probe-{}-{}",
            std::process::id(),
            glommio::executor().id()
        ));
        let owned_path = path.clone();
        blocking("make directory", dir, {
            let dir = dir.to_path_buf();
            move || fs::create_dir_all(dir)
        })
        .await?;

        let written = blocking("write", &path, move || {
            let mut file = fs::File::create(owned_path)?;
            file.write_all(&[0x5a; 4096])?;
            file.sync_all()
        })
        .await;
        match written {
            // A node must start on a full disk, so that retention can make room. With the link
            // hooks the runtime never polls, so the probe is not needed.
            Err(error) if error.is_full() => return remove_file(&path).await,
            written => written?,
        }

        let probe = DmaFile::open(&path)
            .await
            .map_err(|e| StorageError::io("open", &path, system_error(e)))?;
        let block_size = crate::block_bytes(&probe);
        let _ = probe.close().await;
        remove_file(&path).await?;
        block_size
            .map(drop)
            .map_err(|e| StorageError::io("use", dir, e))
    })
}

/// Keeps the system's error number, which the runtime's own conversion loses.
pub(crate) fn system_error(error: GlommioError<()>) -> io::Error {
    match error {
        GlommioError::EnhancedIoError { source, .. } => source,
        other => other.into(),
    }
}

/// Runs `work` on the blocking thread.
pub(crate) async fn blocking<T: Send + 'static>(
    op: &'static str,
    path: &Path,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T> {
    wakers::blocking(work)
        .await
        .map_err(|e| StorageError::io(op, path, e))
}

/// An open O_DIRECT file, for reading and writing.
#[derive(Debug)]
pub(crate) struct DiskFile {
    file: Rc<DmaFile>,
    block_bytes: u64,
    /// Looked up on first use.
    sector_bytes: OnceCell<u64>,
    /// The file is open with O_DSYNC.
    dsync: bool,
    /// A second handle with O_DSYNC, opened by the first durable write.
    dsync_file: RefCell<Option<(Rc<DmaFile>, OpenFileGuard)>>,
    /// Looked up on first use.
    flusher: OnceCell<Option<Rc<flush::Flusher>>>,
    path: PathBuf,
    _open_guard: OpenFileGuard,
}

impl DiskFile {
    /// Opens an existing file.
    pub(crate) async fn open(path: &Path) -> Result<Rc<Self>> {
        Self::open_with(path, Mode::Write, false).await
    }

    /// As [`Self::open`], for a handle on which every write fails.
    pub(crate) async fn open_read_only(path: &Path) -> Result<Rc<Self>> {
        Self::open_with(path, Mode::Read, false).await
    }

    /// Creates the file or opens an existing one. The directory is not synced.
    pub(crate) async fn create(path: &Path) -> Result<Rc<Self>> {
        Self::open_with(path, Mode::Create, false).await
    }

    /// As [`Self::create`], with O_DSYNC: for a small file that gets only durable writes.
    pub(crate) async fn create_synced(path: &Path) -> Result<Rc<Self>> {
        Self::open_with(path, Mode::Create, true).await
    }

    fn open_with(path: &Path, mode: Mode, dsync: bool) -> LocalBoxFuture<'_, Result<Rc<Self>>> {
        Box::pin(async move {
            let fail = |e| StorageError::io("open", path, e);
            let create = mode == Mode::Create;
            fault::before(&Op::Open { path, create }).map_err(fail)?;
            let file = bounded(open_direct(path, mode, dsync))
                .await
                .map_err(fail)?;
            fault::after(&Op::Open { path, create });
            let block_bytes = crate::block_bytes(&file).map_err(fail)?;
            let path = path.to_path_buf();
            Ok(Rc::new(Self {
                block_bytes,
                sector_bytes: OnceCell::new(),
                file: Rc::new(file),
                dsync,
                dsync_file: RefCell::default(),
                flusher: OnceCell::new(),
                path,
                _open_guard: OpenFileGuard::new(),
            }))
        })
    }

    /// The O_DSYNC handle; `None` if opening it fails.
    async fn dsync_handle(&self) -> Option<Rc<DmaFile>> {
        if let Some((file, _)) = &*self.dsync_file.borrow() {
            return Some(file.clone());
        }
        match bounded(open_direct(&self.path, Mode::Write, true)).await {
            Ok(file) => {
                let file = Rc::new(file);
                self.dsync_file
                    .replace(Some((file.clone(), OpenFileGuard::new())));
                Some(file)
            }
            Err(error) => {
                tracing::debug!(path = %self.path.display(), %error, "synced in two steps");
                None
            }
        }
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Updates the path after the directory was renamed. No I/O may be in flight on the file.
    pub(crate) fn set_dir(file: &mut Rc<Self>, dir: &Path) {
        if let Some(file) = Rc::get_mut(file) {
            file.path = dir.join(file.path.file_name().unwrap_or_default());
        }
    }

    pub(crate) fn dir(&self) -> &Path {
        self.path.parent().unwrap_or(&self.path)
    }

    /// Bytes to which positions and lengths of writes must be aligned.
    pub(crate) fn block(&self) -> u64 {
        self.block_bytes
    }

    /// The alignment that keeps a write off the physical sectors of its neighbours; a multiple of
    /// the block.
    pub(crate) fn sector(&self) -> u64 {
        let physical = || fault::sector(crate::block::sector_bytes(&self.file));
        (*self.sector_bytes.get_or_init(physical)).max(self.block_bytes)
    }

    /// Writes the whole buffer at `pos`; both must be aligned.
    pub(crate) async fn write(&self, buffer: Rc<DmaBuffer>, pos: u64) -> Result<()> {
        self.write_to(&self.file, buffer, pos).await
    }

    /// Writes and syncs in one request, which wakes the executor once instead of twice.
    ///
    /// Only this write becomes durable, and only if all earlier writes to its range were synced.
    pub(crate) async fn write_durably(&self, buffer: Rc<DmaBuffer>, pos: u64) -> Result<()> {
        let range = pos..pos + buffer.len() as u64;
        if self.dsync {
            self.write_to(&self.file, buffer, pos).await?;
        } else if let Some(file) = self.dsync_handle().await {
            self.write_to(&file, buffer, pos).await?;
        } else {
            self.write(buffer, pos).await?;
            return self.sync().await;
        }
        self.report_implied_sync(range)
    }

    /// Durably writes an encoded slot to its place in a two-slot file.
    pub(crate) async fn write_slot(&self, format: &SlotFormat, slot: &[u8]) -> Result<()> {
        let buffer = buffer_of(slot, self.block());
        self.write_durably(buffer, format.position(slot)).await
    }

    async fn write_to(&self, file: &Rc<DmaFile>, buffer: Rc<DmaBuffer>, pos: u64) -> Result<()> {
        let op = self.write_op(&buffer, pos);
        fault::before(&op).map_err(|e| StorageError::io("write", &self.path, e))?;
        self.write_after_hook(file, &buffer, pos).await
    }

    /// The part of [`Self::write_to`] that follows the fault layer's `before` hook.
    async fn write_after_hook(
        &self,
        file: &Rc<DmaFile>,
        buffer: &Rc<DmaBuffer>,
        pos: u64,
    ) -> Result<()> {
        let began = Instant::now();
        let mut offloaded = None;
        if self.offloads_writes() {
            offloaded = gather::write(file, std::slice::from_ref(buffer), pos, true).await;
        }
        let written = match offloaded {
            Some(written) => written,
            None => bounded(file.write_rc_at(buffer.clone(), pos))
                .await
                .map_err(system_error),
        };
        offload::note_write(began.elapsed());

        let written = written.map_err(|e| StorageError::io("write", &self.path, e))?;
        self.check_complete(written, buffer.len(), pos)?;
        fault::after(&self.write_op(buffer, pos));
        Ok(())
    }

    /// Only files on ext4 have a flusher.
    fn offloads_writes(&self) -> bool {
        offload::are_writes_slow() && self.flusher().is_some()
    }

    fn write_op<'a>(&'a self, buffer: &'a DmaBuffer, pos: u64) -> Op<'a> {
        Op::Write {
            path: &self.path,
            pos,
            bytes: buffer.as_bytes(),
        }
    }

    fn check_complete(&self, written: usize, len: usize, pos: u64) -> Result<()> {
        if written == len {
            return Ok(());
        }
        let short = format!("only {written} of {len} bytes at {pos} were written");
        let short = io::Error::new(io::ErrorKind::WriteZero, short);
        Err(StorageError::io("write", &self.path, short))
    }

    /// Writes aligned buffers consecutively from `pos`, in one request where possible. On return,
    /// also after a failure, no write is in flight.
    pub(crate) async fn write_vectored(
        &self,
        buffers: &[Rc<DmaBuffer>],
        pos: u64,
        durably: bool,
    ) -> Result<()> {
        let positions = buffers.iter().scan(pos, |position, buffer| {
            *position += buffer.len() as u64;
            Some(*position - buffer.len() as u64)
        });
        let pieces: Vec<_> = buffers.iter().zip(positions).collect();

        let dsync_file = match durably && !self.dsync {
            true => self.dsync_handle().await,
            false => None,
        };
        let is_write_durable = self.dsync || dsync_file.is_some();
        let file = dsync_file.as_ref().unwrap_or(&self.file);

        for (buffer, position) in &pieces {
            fault::before(&self.write_op(buffer, *position))
                .map_err(|e| StorageError::io("write", &self.path, e))?;
        }

        let began = Instant::now();
        let Some(written) = gather::write(file, buffers, pos, self.offloads_writes()).await else {
            // No vectored request could be made, so each buffer is written by itself.
            let writes = pieces
                .iter()
                .map(|(buffer, position)| self.write_after_hook(&self.file, buffer, *position));
            let outcomes = join_all(writes).await;
            outcomes.into_iter().collect::<Result<()>>()?;
            return if durably { self.sync().await } else { Ok(()) };
        };
        offload::note_write(began.elapsed());

        let written = written.map_err(|e| StorageError::io("write", &self.path, e))?;
        let len = buffers.iter().map(|buffer| buffer.len()).sum();
        self.check_complete(written, len, pos)?;
        for (buffer, position) in &pieces {
            fault::after(&self.write_op(buffer, *position));
        }

        if !durably {
            return Ok(());
        }
        if !is_write_durable {
            return self.sync().await;
        }
        self.report_implied_sync(pos..pos + len as u64)
    }

    /// Shows the fault layer the sync that an O_DSYNC write of this range implies.
    fn report_implied_sync(&self, range: Range<u64>) -> Result<()> {
        let op = Op::Sync { path: &self.path };
        fault::before(&op).map_err(|e| StorageError::io("sync", &self.path, e))?;
        fault::syncs_only(range);
        fault::after(&op);
        Ok(())
    }

    /// Reads up to `len` bytes at `pos` (fewer at the end of the file); both must be aligned.
    pub(crate) async fn read(&self, pos: u64, len: usize) -> Result<ReadResult> {
        let op = Op::Read {
            path: &self.path,
            pos,
            len,
        };
        let fail = |e| StorageError::io("read", &self.path, e);
        fault::before(&op).map_err(fail)?;
        let out = bounded(self.file.read_at_aligned(pos, len))
            .await
            .map_err(|e| fail(system_error(e)))?;
        fault::after(&op);
        Ok(out)
    }

    /// Makes everything written so far durable.
    pub(crate) async fn sync(&self) -> Result<()> {
        let op = Op::Sync { path: &self.path };
        let fail = |e| StorageError::io("sync", &self.path, e);
        fault::before(&op).map_err(fail)?;
        bounded(self.file.fdatasync())
            .await
            .map_err(|e| fail(system_error(e)))?;
        fault::after(&op);
        Ok(())
    }

    /// Reserves space from the start up to `len`; the file becomes at least that long.
    pub(crate) fn allocate(&self, len: u64) -> LocalBoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let op = Op::Allocate {
                path: &self.path,
                len,
            };
            let fail = |e| StorageError::io("reserve space for", &self.path, e);
            fault::before(&op).map_err(fail)?;
            bounded(self.file.pre_allocate(len, false))
                .await
                .map_err(|e| fail(system_error(e)))?;
            fault::after(&op);
            Ok(())
        })
    }

    /// Shortens or extends the file to `len`.
    pub(crate) fn truncate(&self, len: u64) -> LocalBoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let op = Op::Truncate {
                path: &self.path,
                len,
            };
            let fail = |e| StorageError::io("truncate", &self.path, e);
            fault::before(&op).map_err(fail)?;
            bounded(self.file.truncate(len))
                .await
                .map_err(|e| fail(system_error(e)))?;
            fault::after(&op);
            Ok(())
        })
    }

    /// Asks the descriptor. glommio would look up the name under which it opened the file, which is
    /// gone by now.
    pub(crate) fn len(&self) -> Result<u64> {
        // SAFETY: the file is open for as long as `self` is borrowed.
        let fd = unsafe { BorrowedFd::borrow_raw(self.file.as_raw_fd()) };
        nix::sys::stat::fstat(fd)
            .map(|stat| stat.st_size.cast_unsigned())
            .map_err(|e| StorageError::io("look at", &self.path, e.into()))
    }
}

/// An aligned buffer of `len` bytes whose content is undefined until written.
pub(crate) fn buffer(len: usize) -> DmaBuffer {
    if len > IO_CHUNK_BYTES {
        glommio::allocate_dma_buffer_global(len)
    } else {
        glommio::allocate_dma_buffer(len)
    }
}

/// Submits queued requests at once; otherwise they wait until the executor is idle.
pub(crate) async fn submit() {
    // The runtime submits requests before it checks timers; a plain yield does not.
    glommio::timer::sleep(SUBMIT_WAIT).await;
}

/// Durably writes `bytes` at the start of the file, padded with zeros to `room` or to the next
/// block. Returns the length written.
pub(crate) async fn write_whole(file: &DiskFile, bytes: &[u8], room: u64) -> Result<u64> {
    let block = file.block();
    let end = room.max(bytes.len() as u64).next_multiple_of(block);
    if end <= IO_CHUNK_BYTES as u64 {
        file.write_durably(padded(bytes, end as usize), 0).await?;
        return Ok(end);
    }
    let mut at = 0;
    for piece in bytes.chunks(IO_CHUNK_BYTES) {
        file.write(buffer_of(piece, block), at).await?;
        at += (piece.len() as u64).next_multiple_of(block);
    }
    while at < room {
        let zeros = (room - at).min(IO_CHUNK_BYTES as u64);
        let len = (zeros as usize).next_multiple_of(block as usize);
        file.write(buffer_of(&vec![0; len], block), at).await?;
        at += len as u64;
    }
    file.sync().await?;
    Ok(at)
}

/// A buffer with these bytes, padded with zeros to a multiple of `block`.
pub(crate) fn buffer_of(bytes: &[u8], block: u64) -> Rc<DmaBuffer> {
    padded(bytes, bytes.len().next_multiple_of(block as usize))
}

fn padded(bytes: &[u8], len: usize) -> Rc<DmaBuffer> {
    let mut out = buffer(len);
    let target = out.as_bytes_mut();
    target[..bytes.len()].copy_from_slice(bytes);
    target[bytes.len()..].fill(0);
    Rc::new(out)
}
