//! The ways in which a chunk gets from an O_DIRECT file into a socket.
//!
//! Invariants: all bypass the page cache, read at most one chunk at a time, and send exactly the
//! bytes of the range or report how many they sent.

use super::pipes::{SplicePipe, SplicePipePool, retry};
use super::reads::DiskReadLimiter;
use super::secure::BulkConnection;
use crate::limits;
use narad_hooks::pages::HugePages;
use std::cell::Cell;
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

/// The system calls with which segment bytes get from a file to a socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopyPath {
    /// splice(2) through a pipe into the socket, from memory that is lent with vmsplice(2) or from
    /// the file: the bytes are not copied by the CPU.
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

/// What holds a chunk between the disk and the socket.
pub(super) enum Carrier<'a> {
    /// The kernel's own pages, in a pipe.
    Pipe(&'a SplicePipe),
    /// A slot, which is lent to the socket through the pipe.
    Slot(&'a mut [u8], &'a SplicePipe),
    /// Memory that is copied into the socket.
    Buffer(&'a mut [u8]),
}

impl Carrier<'_> {
    /// Reads at most `len` bytes starting at `from`, and returns how many. For a pipe, `len` must
    /// be within [`FileRangeSender::bytes_per_send`], unless it is read in one piece.
    pub(super) fn read(
        &mut self,
        file: &File,
        from: u64,
        len: usize,
        reads: &DiskReadLimits<'_>,
    ) -> Result<usize, RangeSendError> {
        let len = len.min(limits::BULK_CHUNK_BYTES);
        let outcome = match self {
            Self::Pipe(pipe) => reads.each(len.min(pipe.capacity_bytes()), |start, piece_len| {
                pipe.fill(file, from + start as u64, piece_len)
            }),
            Self::Slot(memory, _) | Self::Buffer(memory) => reads.each(len, |start, piece_len| {
                let piece = &mut memory[start..start + piece_len];
                retry(|| file.read_at(piece, from + start as u64))
            }),
        };
        outcome.map_err(RangeSendError::Read)
    }

    /// Sends all `len` bytes that were read. `more`: further bytes follow.
    pub(super) fn write(
        self,
        len: usize,
        more: bool,
        mut stream: &BulkConnection,
    ) -> Result<(), RangeSendError> {
        let outcome = match self {
            Self::Pipe(pipe) => pipe.empty(len, more, stream),
            Self::Slot(memory, pipe) => pipe.lend(&memory[..len], more, stream),
            Self::Buffer(memory) => stream.write_all(&memory[..len]),
        };
        outcome.map_err(RangeSendError::Socket)
    }
}

/// The pipe or buffer that one connection has for itself.
pub(super) enum FileRangeSender {
    Splice(SplicePipe),
    /// On a huge page, each read and send looks up one page instead of 256.
    Pread(HugePages),
}

impl FileRangeSender {
    pub(super) fn new(path: CopyPath, pipes: &SplicePipePool) -> io::Result<Self> {
        Ok(match path {
            CopyPath::Splice => Self::Splice(pipes.take()?),
            CopyPath::PreadSend => Self::Pread(HugePages::map(1)?),
        })
    }

    /// How many of `len` bytes it can carry when they are read in pieces of `piece`.
    pub(super) fn bytes_per_send(&self, len: usize, piece: usize) -> usize {
        match self {
            // Splicing into a full pipe blocks, and only this thread drains the pipe. A piece
            // occupies whole pages, up to twice its size. If that might overflow, send one piece,
            // which is read only as far as it fits.
            Self::Splice(pipe) if 2 * len > pipe.capacity_bytes() => {
                len.min(piece).min(pipe.capacity_bytes())
            }
            Self::Splice(_) | Self::Pread(_) => len,
        }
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
