//! The pipes through which `splice` passes pages from a file or from memory to a socket.
//!
//! Invariants: only the thread that sends empties a pipe, so nothing is put into a full one; a pipe
//! that still holds bytes is never reused.

use super::secure::BulkConnection;
use crate::limits;
use nix::fcntl::{FcntlArg, OFlag, SpliceFFlags, fcntl, splice, vmsplice};
use std::fs::File;
use std::io::{self, IoSlice, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

/// Opens a segment for reading past the page cache.
pub(super) fn open_direct(path: &Path) -> io::Result<File> {
    std::fs::OpenOptions::new()
        .read(true)
        .custom_flags(nix::libc::O_DIRECT | nix::libc::O_CLOEXEC)
        .open(path)
}

/// Repeats a system call that a signal has interrupted.
pub(super) fn retry<T>(mut call: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    loop {
        match call() {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            other => return other,
        }
    }
}

/// A pipe with room for one chunk, or for less where the kernel refuses that much.
#[derive(Debug)]
pub(super) struct SplicePipe {
    read: OwnedFd,
    write: OwnedFd,
    capacity: usize,
}

impl SplicePipe {
    pub(super) const fn capacity_bytes(&self) -> usize {
        self.capacity
    }

    /// Reads up to `len` bytes of a file into the pipe, and returns how many.
    pub(super) fn fill(&self, file: &File, from: u64, len: usize) -> io::Result<usize> {
        let mut offset = i64::try_from(from).map_err(|_| io::ErrorKind::InvalidInput)?;
        let flags = SpliceFFlags::SPLICE_F_MOVE;
        retry(|| {
            Ok(splice(
                file,
                Some(&mut offset),
                &self.write,
                None,
                len,
                flags,
            )?)
        })
    }

    /// Sends the `len` bytes in the pipe. `more`: further bytes follow.
    pub(super) fn empty(&self, len: usize, more: bool, stream: &BulkConnection) -> io::Result<()> {
        let mut flags = SpliceFFlags::SPLICE_F_MOVE;
        flags.set(SpliceFFlags::SPLICE_F_MORE, more);

        let mut left = len;
        while left > 0 {
            let sent = retry(|| Ok(splice(&self.read, None, &stream.socket, None, left, flags)?))?;
            if sent == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
            stream.count_sent(sent);
            left -= sent;
        }
        Ok(())
    }

    /// Sends `bytes` through the empty pipe without copying them. They must not change until the
    /// receiver has read them.
    pub(super) fn lend(&self, bytes: &[u8], more: bool, stream: &BulkConnection) -> io::Result<()> {
        let mut left = bytes;
        while !left.is_empty() {
            // The pipe may take only a part.
            let piped = self.refer_to(left)?;
            left = &left[piped..];
            self.empty(piped, more || !left.is_empty(), stream)?;
        }
        Ok(())
    }

    /// Puts references to the first of these bytes into the empty pipe, and returns to how many.
    fn refer_to(&self, bytes: &[u8]) -> io::Result<usize> {
        let flags = SpliceFFlags::SPLICE_F_NONBLOCK;
        let slices = [IoSlice::new(bytes)];
        // SAFETY: the kernel only reads these bytes, and no page is given away. It reads them after
        // this call too, so callers keep them unchanged until the target has them (`slots.rs`).
        let refer = || Ok(unsafe { vmsplice(&self.write, &slices, flags) }?);
        match retry(refer)? {
            0 => Err(io::ErrorKind::WriteZero.into()),
            piped => Ok(piped),
        }
    }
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

/// Whether splice works on this kernel and on the file system of `dir`: a few real bytes go from a
/// file through a pipe into a socket and are compared.
pub(super) fn probe_splice(dir: &Path, pipes: &SplicePipePool) -> io::Result<()> {
    let path = dir.join(format!(".bulk-probe-{}", std::process::id()));
    let bytes: Vec<u8> = (0..8192u32).map(|i| (i % 251) as u8).collect();

    let result = (|| {
        let mut file = File::create(&path)?;
        file.write_all(&bytes)?;
        file.sync_all()?;
        let file = open_direct(&path)?;

        let listener = TcpListener::bind(("127.0.0.1", 0))?;
        let sending_end = BulkConnection::plaintext(TcpStream::connect(listener.local_addr()?)?);
        let (mut receiving_end, _) = listener.accept()?;
        let pipe = pipes.take()?;

        for (from, more) in [(0, true), (4096, false)] {
            let read_len = pipe.fill(&file, from, 4096)?;
            pipe.empty(read_len, more, &sending_end)?;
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

/// Whether this process may call `vmsplice`, which many seccomp profiles forbid.
pub(super) fn probe_lending(pipes: &SplicePipePool) -> io::Result<()> {
    let pipe = pipes.take()?;
    pipe.refer_to(&[1])?;
    nix::unistd::read(&pipe.read, &mut [0])?;
    pipes.put(pipe);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_chunk_is_lent_through_the_smallest_pipe() {
        let pipe = SplicePipePool::default().take().unwrap();
        fcntl(&pipe.write, FcntlArg::F_SETPIPE_SZ(1)).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let stream =
            BulkConnection::plaintext(TcpStream::connect(listener.local_addr().unwrap()).unwrap());
        let (mut receiving_end, _) = listener.accept().unwrap();
        let chunk: Vec<u8> = (0..limits::BULK_CHUNK_BYTES)
            .map(|n| (n % 251) as u8)
            .collect();

        let receiver = std::thread::spawn(move || {
            let mut received = Vec::new();
            receiving_end.read_to_end(&mut received).map(|_| received)
        });
        pipe.lend(&chunk, false, &stream).unwrap();
        assert_eq!(stream.sent_bytes(), chunk.len() as u64);
        drop(stream);

        assert!(receiver.join().unwrap().unwrap() == chunk);
    }
}
