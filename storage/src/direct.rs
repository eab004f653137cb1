//! Blocking reads that bypass the page cache.
//!
//! Invariants: reads return the bytes on the disk. The cache may hold bytes that the disk lost or
//! never got, because the kernel marks pages clean even after a failed sync.

use crate::aligned::AlignedBuf;
use crate::limits::IO_CHUNK_BYTES;
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;

/// Reads a file from its start in chunks.
pub(crate) struct ChunkReader {
    file: File,
    block: usize,
    buffer: AlignedBuf,
    at: u64,
    upto: u64,
}

impl ChunkReader {
    /// Opens a reader for the first `upto` bytes. Falls back to buffered reads on a file system
    /// without O_DIRECT.
    pub(crate) fn open(path: &Path, upto: u64) -> io::Result<Self> {
        let direct = File::options()
            .read(true)
            .custom_flags(nix::libc::O_DIRECT)
            .open(path);
        let (file, block) =
            match direct.and_then(|file| crate::block_bytes(&file).map(|block| (file, block))) {
                Ok((file, block)) => (file, block as usize),
                Err(_) => (File::open(path)?, 1),
            };
        let upto = upto.min(file.metadata()?.len());
        Ok(Self {
            file,
            block,
            buffer: AlignedBuf::new(IO_CHUNK_BYTES),
            at: 0,
            upto,
        })
    }

    pub(crate) fn next(&mut self) -> io::Result<Option<&[u8]>> {
        let want = (self.upto - self.at).min(IO_CHUNK_BYTES as u64) as usize;
        if want == 0 {
            return Ok(None);
        }
        let blocks = &mut self.buffer.bytes_mut()[..want.next_multiple_of(self.block)];
        let got = self.file.read_at(blocks, self.at)?.min(want);
        self.at += got as u64;
        Ok((got > 0).then_some(&blocks[..got]))
    }
}

/// Reads the durable content of a file that is otherwise used through the page cache. Syncs the
/// file and drops its cached pages, so that later reads and writes start from the same bytes.
///
/// # Errors
/// The operating system's error.
pub fn read_durable(path: &Path) -> io::Result<Vec<u8>> {
    let mut reader = ChunkReader::open(path, u64::MAX)?;
    reader.file.sync_data()?;
    posix_fadvise(&reader.file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED)?;
    let mut bytes = Vec::new();
    while let Some(chunk) = reader.next()? {
        bytes.extend_from_slice(chunk);
    }
    Ok(bytes)
}
