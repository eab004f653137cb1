//! Blocking reads past the page cache.
//!
//! What this file keeps true: what is read is what the disk has. The cache may hold what the disk has lost, or never got:
//! after a failed sync the kernel marks pages clean all the same.

use crate::aligned::Aligned;
use crate::limits::IO_CHUNK_BYTES;
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;

/// A file from its start, a piece at a time.
pub(crate) struct Pieces {
    file: File,
    block: usize,
    buffer: Aligned,
    at: u64,
    upto: u64,
}

impl Pieces {
    /// For the first `upto` bytes. On a file system without direct reads it is read as any file.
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
            buffer: Aligned::new(IO_CHUNK_BYTES),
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

/// A whole file that is otherwise used through the page cache, as the disk has it. What is returned is durable, and the
/// cache is dropped, so that later reads and writes go on from the same bytes.
///
/// # Errors
/// The system's.
pub fn read_durable(path: &Path) -> io::Result<Vec<u8>> {
    let mut pieces = Pieces::open(path, u64::MAX)?;
    pieces.file.sync_data()?;
    posix_fadvise(&pieces.file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED)?;
    let mut bytes = Vec::new();
    while let Some(piece) = pieces.next()? {
        bytes.extend_from_slice(piece);
    }
    Ok(bytes)
}
