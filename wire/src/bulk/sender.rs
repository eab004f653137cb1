//! The two ways in which a range gets from an O_DIRECT file into a socket.
//!
//! Invariants: both bypass the page cache, read at most one chunk at a time, and send exactly the
//! bytes of the range or report how many they sent; a pipe that still holds bytes is never reused.

use super::reads::DiskReadLimiter;
use super::secure::BulkConnection;
use crate::limits;
use nix::fcntl::{FcntlArg, OFlag, SpliceFFlags, fcntl, splice};
use std::cell::Cell;
use std::fs::File;
use std::io::{self, Write};
use std::net::TcpStream;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::ptr::NonNull;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// The system calls with which segment bytes get from a file to a socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopyPath {
    /// splice(2) from the file through a pipe into the socket: the bytes are not copied by the CPU.
    Splice,
    /// pread(2) with O_DIRECT into an aligned buffer, then send(2).
    PreadSend,
}

impl CopyPath {
    /// Name for logs, metrics and the command line.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Splice => "splice",
            Self::PreadSend => "read-send",
        }
    }
}

/// Opens a segment for reading past the page cache.
pub(super) fn open_direct(path: &Path) -> io::Result<File> {
    std::fs::OpenOptions::new()
        .read(true)
        .custom_flags(nix::libc::O_DIRECT | nix::libc::O_CLOEXEC)
        .open(path)
}

/// A pipe with room for one chunk, or for less where the kernel refuses that much.
#[derive(Debug)]
pub(super) struct SplicePipe {
    read: OwnedFd,
    write: OwnedFd,
    capacity: usize,
}

/// Idle pipes, kept for later streams because the kernel limits a user's large pipes.
#[derive(Debug, Default)]
pub(super) struct SplicePipePool {
    idle: Mutex<Vec<SplicePipe>>,
    warned: AtomicBool,
}

impl SplicePipePool {
    /// A pipe from the pool, or a new one that is as large as the user's limit allows, up to a
    /// chunk.
    pub(super) fn take(&self) -> io::Result<SplicePipe> {
        if let Some(pipe) = self.lock().pop() {
            return Ok(pipe);
        }

        let (read, write) = nix::unistd::pipe2(OFlag::O_CLOEXEC)?;
        let mut wanted_size = limits::BULK_CHUNK_BYTES;
        let capacity = loop {
            let size = i32::try_from(wanted_size).expect("a chunk fits in 31 bits");
            match fcntl(&write, FcntlArg::F_SETPIPE_SZ(size)) {
                Ok(actual_size) => {
                    break usize::try_from(actual_size)
                        .unwrap_or(wanted_size)
                        .min(wanted_size);
                }
                Err(_) if wanted_size > limits::PIPE_MIN_BYTES => wanted_size /= 2,
                // Keep the default pipe size, which is at least two pages even beyond the user's
                // limit.
                Err(_) => {
                    let actual_size = fcntl(&write, FcntlArg::F_GETPIPE_SZ)?;
                    break usize::try_from(actual_size).unwrap_or(limits::PIPE_MIN_BYTES);
                }
            }
        };

        if capacity < limits::BULK_CHUNK_BYTES && !self.warned.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                capacity_bytes = capacity,
                wanted_bytes = limits::BULK_CHUNK_BYTES,
                "failed to enlarge a pipe beyond the user's limit; moves off this node are slower. \
                 Raise fs.pipe-user-pages-soft or fs.pipe-max-size"
            );
        }

        Ok(SplicePipe {
            read,
            write,
            capacity,
        })
    }

    /// Returns an empty pipe to the pool.
    pub(super) fn put(&self, pipe: SplicePipe) {
        let mut idle = self.lock();
        if idle.len() < limits::BULK_MAX_STREAMS {
            idle.push(pipe);
        }
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Vec<SplicePipe>> {
        self.idle.lock().expect("no holder of this lock can panic")
    }
}

/// Size and alignment of a huge page.
const HUGE_BYTES: usize = 2 << 20;
/// Enough for one aligned huge page at any mapping address.
const MAP_BYTES: usize = 2 * HUGE_BYTES;

const _: () = assert!(limits::BULK_CHUNK_BYTES <= HUGE_BYTES);

/// A buffer for O_DIRECT reads, on one huge page if the system provides it. Each read and send then
/// looks up one page instead of 256, which was half of their cost.
pub(super) struct AlignedBuf {
    map: NonNull<nix::libc::c_void>,
    at: NonNull<u8>,
}

impl AlignedBuf {
    /// Maps a buffer, with this advice on huge pages.
    fn new(advice: nix::libc::c_int) -> io::Result<Self> {
        use nix::libc;
        let prot = libc::PROT_READ | libc::PROT_WRITE;
        let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS;
        // SAFETY: a new anonymous mapping, wherever the kernel likes; nothing else is touched.
        let map = unsafe { libc::mmap(std::ptr::null_mut(), MAP_BYTES, prot, flags, -1, 0) };
        if map == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        let begin = map.cast::<u8>();
        // SAFETY: the aligned address is less than one huge page into the mapping, which is two
        // huge pages long.
        let at = unsafe { begin.add(begin.align_offset(HUGE_BYTES)) };
        // The advice must come before the memory is first touched. If it fails, any pages will do.
        // SAFETY: one huge page from `at` on is inside the mapping.
        unsafe { libc::madvise(at.cast(), HUGE_BYTES, advice) };
        match (NonNull::new(map), NonNull::new(at)) {
            (Some(map), Some(at)) => Ok(Self { map, at }),
            _ => unreachable!("nothing is mapped at zero"),
        }
    }

    fn bytes(&mut self) -> &mut [u8] {
        // SAFETY: a chunk fits behind `at` in the mapping, which is zeros at first and borrowed
        // through `self` alone.
        unsafe { std::slice::from_raw_parts_mut(self.at.as_ptr(), limits::BULK_CHUNK_BYTES) }
    }
}

impl Drop for AlignedBuf {
    fn drop(&mut self) {
        // SAFETY: mapped in `new` at this length and not unmapped before; no borrow outlives
        // `self`.
        unsafe { nix::libc::munmap(self.map.as_ptr(), MAP_BYTES) };
    }
}

// SAFETY: the buffer owns its memory and hands it out through `&mut self` only.
unsafe impl Send for AlignedBuf {}

/// How a chunk is read from the disk.
pub(super) struct DiskReadLimits<'a> {
    /// Most bytes in one read.
    pub(super) piece: usize,
    /// The disk read limiter, and the stop flag that ends a wait there; `None` never waits. The
    /// permit is held until all pieces are read, but not during the send.
    pub(super) gate: Option<(&'a DiskReadLimiter, &'a AtomicBool)>,
    pub(super) times: &'a SendTimes,
}

/// Where the time of some sends went. The rest of it went to the socket.
#[derive(Default)]
pub(super) struct SendTimes {
    pub(super) throttle: Cell<Duration>,
    pub(super) disk: Cell<Duration>,
}

/// Runs `work`, and adds its duration to `sum`.
pub(super) fn timed<T>(sum: &Cell<Duration>, work: impl FnOnce() -> T) -> T {
    let began = Instant::now();
    let result = work();
    sum.set(sum.get() + began.elapsed());
    result
}

impl DiskReadLimits<'_> {
    /// Reads `len` bytes in pieces, and returns the total, which is at least one. `read` takes the
    /// bytes read so far and the bytes wanted, and returns its count. A short read ends the loop.
    fn each(
        &self,
        len: usize,
        mut read: impl FnMut(usize, usize) -> io::Result<usize>,
    ) -> io::Result<usize> {
        let first_len = self.piece.min(len);
        let acquire = || self.gate.map(|(gate, stop)| gate.acquire(first_len, stop));
        // Unless copies yield, the limit only moves the disk's queue into this process.
        let wait_time = match self.gate {
            Some((gate, _)) if gate.protects_foreground() => &self.times.throttle,
            _ => &self.times.disk,
        };
        let permit = timed(wait_time, acquire);
        let began = Instant::now();

        let mut total = 0;
        while total < len {
            let piece_len = self.piece.min(len - total);
            let read_len = timed(&self.times.disk, || match &permit {
                Some(permit) => permit.run_read(|| read(total, piece_len)),
                None => read(total, piece_len),
            })?;
            total += read_len;
            if read_len < piece_len {
                break;
            }
        }

        if let Some((gate, _)) = self.gate {
            gate.meter.record(total as u64, began.elapsed());
        }
        match total {
            0 => Err(io::ErrorKind::UnexpectedEof.into()),
            total => Ok(total),
        }
    }
}

/// The pipe or buffer through which one connection sends file bytes to its socket.
pub(super) enum FileRangeSender {
    Splice(SplicePipe),
    Pread(AlignedBuf),
}

impl FileRangeSender {
    pub(super) fn new(path: CopyPath, pipes: &SplicePipePool) -> io::Result<Self> {
        Ok(match path {
            CopyPath::Splice => Self::Splice(pipes.take()?),
            CopyPath::PreadSend => Self::Pread(AlignedBuf::new(nix::libc::MADV_HUGEPAGE)?),
        })
    }

    /// Another sender of the same kind. A huge page would double the memory of its buffer.
    pub(super) fn spare(&self, pipes: &SplicePipePool) -> io::Result<Self> {
        Ok(match self {
            Self::Splice(_) => Self::Splice(pipes.take()?),
            Self::Pread(_) => Self::Pread(AlignedBuf::new(nix::libc::MADV_NOHUGEPAGE)?),
        })
    }

    /// Bytes that one [`FileRangeSender::send`] moves at most.
    pub(super) fn max_chunk_bytes(&self) -> usize {
        match self {
            Self::Splice(pipe) => pipe.capacity.min(limits::BULK_CHUNK_BYTES),
            Self::Pread(_) => limits::BULK_CHUNK_BYTES,
        }
    }

    /// How many of `len` bytes one [`FileRangeSender::send`] can move when they are read in pieces
    /// of `piece`.
    pub(super) fn bytes_per_send(&self, len: usize, piece: usize) -> usize {
        match self {
            // Splicing into a full pipe blocks, and only this thread drains the pipe. A piece
            // occupies whole pages, up to twice its size. If that might overflow, send one piece,
            // which is read only as far as it fits.
            Self::Splice(pipe) if 2 * len > pipe.capacity => len.min(piece),
            Self::Splice(_) | Self::Pread(_) => len,
        }
    }

    /// Sends at most `len` bytes starting at `from`; `len` must be within [`Self::bytes_per_send`].
    /// `more`: further bytes follow. Returns the bytes sent, which may be fewer than `len`.
    pub(super) fn send(
        &mut self,
        file: &File,
        from: u64,
        len: usize,
        more: bool,
        socket: &BulkConnection,
        reads: &DiskReadLimits<'_>,
    ) -> Result<usize, RangeSendError> {
        let read_len = self.read(file, from, len, reads)?;
        self.write(read_len, more, socket)?;
        Ok(read_len)
    }

    /// The first half of [`Self::send`]. The sender then holds the bytes until [`Self::write`].
    pub(super) fn read(
        &mut self,
        file: &File,
        from: u64,
        len: usize,
        reads: &DiskReadLimits<'_>,
    ) -> Result<usize, RangeSendError> {
        let len = len.min(self.max_chunk_bytes());
        let outcome = match self {
            Self::Splice(pipe) => fill(pipe, file, from, len, reads),
            Self::Pread(buf) => reads.each(len, |start, piece_len| {
                let piece = &mut buf.bytes()[start..start + piece_len];
                retry(|| file.read_at(piece, from + start as u64))
            }),
        };
        outcome.map_err(RangeSendError::Read)
    }

    /// Sends all `len` bytes that were read.
    pub(super) fn write(
        &mut self,
        len: usize,
        more: bool,
        mut socket: &BulkConnection,
    ) -> Result<(), RangeSendError> {
        let outcome = match self {
            Self::Splice(pipe) => empty(pipe, len, more, &socket.socket),
            Self::Pread(buf) => socket.write_all(&buf.bytes()[..len]),
        };
        outcome.map_err(RangeSendError::Socket)
    }

    /// Returns the splice pipe to the pool, after a connection that ended with no transfer in
    /// progress.
    pub(super) fn return_pipe(self, pipes: &SplicePipePool) {
        if let Self::Splice(pipe) = self {
            pipes.put(pipe);
        }
    }
}

/// Sends up to `len` bytes starting at `from`, within one block, and returns how many. Ranges are
/// aligned to the disk that wrote the segment, and this disk may have larger blocks. With
/// `or_zeros`, unreadable bytes are sent as zeros.
pub(super) fn send_partial_block(
    file: &File,
    block: usize,
    from: u64,
    len: usize,
    or_zeros: bool,
    mut socket: &BulkConnection,
) -> Result<usize, RangeSendError> {
    #[repr(align(4096))]
    struct Page([u8; limits::BULK_BLOCK_MAX_BYTES]);
    const _: () = assert!(align_of::<Page>() == limits::BULK_BLOCK_MAX_BYTES);

    let mut page = Page([0; _]);
    let skip = (from % block as u64) as usize;
    let read_len = retry(|| file.read_at(&mut page.0[..block], from - skip as u64));
    let read_len = if or_zeros {
        page.0[read_len.unwrap_or(0)..].fill(0);
        block
    } else {
        read_len.map_err(RangeSendError::Read)?
    };
    let end = read_len.min(skip + len);
    if end <= skip {
        return Err(RangeSendError::Read(io::ErrorKind::UnexpectedEof.into()));
    }
    socket
        .write_all(&page.0[skip..end])
        .map_err(RangeSendError::Socket)?;
    Ok(end - skip)
}

/// Whether sending a byte range failed at the disk or at the socket. The connection is unusable
/// after either.
#[derive(Debug, thiserror::Error)]
pub(super) enum RangeSendError {
    #[error("reading the segment: {0}")]
    Read(io::Error),
    #[error("sending: {0}")]
    Socket(io::Error),
}

fn retry<T>(mut call: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    loop {
        match call() {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            other => return other,
        }
    }
}

/// Reads up to `len` bytes starting at `from` into the empty pipe, and returns how many.
fn fill(
    pipe: &SplicePipe,
    file: &File,
    from: u64,
    len: usize,
    reads: &DiskReadLimits<'_>,
) -> io::Result<usize> {
    let mut offset = i64::try_from(from).map_err(|_| io::ErrorKind::InvalidInput)?;
    reads.each(len, |_, piece| {
        let segment = file.as_fd();
        let to = pipe.write.as_fd();
        let flags = SpliceFFlags::SPLICE_F_MOVE;
        retry(|| Ok(splice(segment, Some(&mut offset), to, None, piece, flags)?))
    })
}

/// Sends the `left` bytes in the pipe. `more`: further bytes follow.
fn empty(pipe: &SplicePipe, mut left: usize, more: bool, socket: &TcpStream) -> io::Result<()> {
    let mut flags = SpliceFFlags::SPLICE_F_MOVE;
    flags.set(SpliceFFlags::SPLICE_F_MORE, more);
    while left > 0 {
        let from = pipe.read.as_fd();
        let to = socket.as_fd();
        match retry(|| Ok(splice(from, None, to, None, left, flags)?))? {
            0 => return Err(io::ErrorKind::WriteZero.into()),
            sent => left -= sent,
        }
    }
    Ok(())
}

/// Whether splice works on this kernel and on the file system of `dir`: a few real bytes go from a
/// file through a pipe into a socket and are compared.
pub(super) fn probe_splice(dir: &Path, pipes: &SplicePipePool) -> io::Result<()> {
    use std::io::Read;
    let path = dir.join(format!(".bulk-probe-{}", std::process::id()));
    let bytes: Vec<u8> = (0..8192u32).map(|i| (i % 251) as u8).collect();

    let result = (|| {
        let mut file = File::create(&path)?;
        file.write_all(&bytes)?;
        file.sync_all()?;
        let file = open_direct(&path)?;

        let listener = std::net::TcpListener::bind(("127.0.0.1", 0))?;
        let sending_end = TcpStream::connect(listener.local_addr()?)?;
        let (mut receiving_end, _) = listener.accept()?;
        let pipe = pipes.take()?;

        let reads = DiskReadLimits {
            piece: 4096,
            gate: None,
            times: &SendTimes::default(),
        };
        for (from, more) in [(0, true), (4096, false)] {
            let read_len = fill(&pipe, &file, from, 4096, &reads)?;
            empty(&pipe, read_len, more, &sending_end)?;
        }
        drop(sending_end);

        let mut received = Vec::new();
        receiving_end.read_to_end(&mut received)?;
        if received != bytes {
            return Err(io::Error::other("spliced bytes differ from the file's"));
        }
        pipes.put(pipe);
        Ok(())
    })();

    let removed = std::fs::remove_file(&path);
    result.and(removed)
}

#[cfg(test)]
mod tests {
    use super::{DiskReadLimiter, DiskReadLimits};
    use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
    use std::sync::{Arc, Mutex};

    #[test]
    fn the_disk_lock_is_held_for_all_pieces_of_a_chunk_and_urgent_writes_go_before_each() {
        static LET_FIRST: AtomicUsize = AtomicUsize::new(0);
        let disk_lock = Arc::<Mutex<()>>::default();
        let schedule_read = |read: &mut dyn FnMut()| {
            LET_FIRST.fetch_add(1, Ordering::Relaxed);
            read();
        };
        let gate = DiskReadLimiter::new(disk_lock.clone(), schedule_read, Arc::default());
        gate.set_limit(4096, true);
        let stop = AtomicBool::new(false);
        let reads = DiskReadLimits {
            piece: 4096,
            gate: Some((&gate, &stop)),
            times: &Default::default(),
        };

        let mut pieces = Vec::new();
        let got = reads.each(10_000, |at, len| {
            assert!(disk_lock.try_lock().is_err(), "the disk lock is held");
            pieces.push((at, len, LET_FIRST.load(Ordering::Relaxed)));
            Ok(len)
        });

        assert_eq!(got.unwrap(), 10_000);
        assert_eq!(pieces, [(0, 4096, 1), (4096, 4096, 2), (8192, 1808, 3)]);
        assert!(disk_lock.try_lock().is_ok());
    }
}
