//! Reads past bad blocks.
//!
//! Invariants: only blocks that the disk fails to read are given up, and only while it reads other
//! blocks. A disk that is unreachable has lost no data.

use crate::disk::DiskFile;
use crate::error::StorageError;
use crate::limits::PAGE_BYTES;
use nix::libc::{EILSEQ, EIO, ENODATA};
use std::rc::Rc;

/// Rereads `len` bytes at `at` block by block after a read error. Blocks that fail again become
/// zeros, which hold no frame.
///
/// # Errors
/// `first_error` if it is not a block error, or if the disk reads no block at all.
pub(super) async fn read_blocks(
    file: &Rc<DiskFile>,
    at: u64,
    len: u64,
    first_error: StorageError,
) -> Result<Vec<u8>, StorageError> {
    if !is_block_error(&first_error) {
        return Err(first_error);
    }

    let block = PAGE_BYTES as usize;
    let mut bytes = Vec::with_capacity(len as usize);
    let mut has_read_any = false;
    for pos in (at..at + len).step_by(block) {
        match file.read(pos, block).await {
            Ok(read) => {
                has_read_any = true;
                bytes.extend_from_slice(&read);
                if read.len() < block {
                    break;
                }
            }
            Err(error) if is_block_error(&error) => bytes.resize(bytes.len() + block, 0),
            Err(error) => return Err(error),
        }
    }

    // If every block failed, the whole disk may be gone. The file's header block tells the cases
    // apart.
    if !has_read_any && file.read(0, block).await.is_err() {
        return Err(first_error);
    }
    Ok(bytes)
}

/// Whether the medium failed to return a block: the kernel's codes for an I/O, medium or integrity
/// error.
pub(crate) fn is_block_error(error: &StorageError) -> bool {
    let code = error.os_error().and_then(std::io::Error::raw_os_error);
    code.is_some_and(|code| [EIO, ENODATA, EILSEQ].contains(&code))
}
