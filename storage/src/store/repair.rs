//! Clears a torn tail for good.
//!
//! Invariants: after [`clear_from`] all bytes from the given position read as zeros, also after a power cut. Earlier
//! bytes never change.

use crate::disk::{self, DiskFile};
use crate::error::StorageError;
use crate::limits::PAGE_BYTES;
use std::rc::Rc;

/// Durably clears a file of length `len` from byte `at`, and returns the new length. The rest of that page is
/// overwritten with zeros and later pages are cut off, because truncating inside a page would make the file system
/// rewrite the page.
pub(crate) async fn clear_from(
    file: &Rc<DiskFile>,
    at: u64,
    len: u64,
) -> Result<u64, StorageError> {
    let block = file.block();
    let end = at.next_multiple_of(PAGE_BYTES);
    let begin = at - at % block;
    if end > begin && begin < len {
        let mut bytes = vec![0; (end - begin) as usize];
        let keep = (at - begin) as usize;
        if keep > 0 {
            // Only the torn group has bytes in this block, because every group starts on a fresh block.
            let old = file.read(begin, block as usize).await?;
            let have = keep.min(old.len());
            bytes[..have].copy_from_slice(&old[..have]);
        }
        file.write(disk::buffer_of(&bytes, block), begin).await?;
    }
    let new_len = if len > end {
        file.truncate(end).await?;
        end
    } else {
        len.max(end)
    };
    file.sync().await?;
    Ok(new_len)
}
