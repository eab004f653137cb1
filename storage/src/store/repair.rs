//! Clears a torn tail for good.
//!
//! Invariants: after [`clear_from`] all bytes from the given position read as zeros, also after a
//! power cut. Earlier bytes never change, and a sector that holds only acked bytes is not written.

use crate::disk::{self, DiskFile};
use crate::error::StorageError;
use crate::limits::PAGE_BYTES;
use std::rc::Rc;

/// Durably clears a file of length `len` from byte `at`, and returns the new length. The rest of
/// that page is overwritten with zeros and later pages are cut off, because truncating inside a
/// page would make the file system rewrite the page.
pub(crate) async fn clear_from(
    file: &Rc<DiskFile>,
    at: u64,
    len: u64,
) -> Result<u64, StorageError> {
    let sector = file.sector();
    let end = at.next_multiple_of(PAGE_BYTES);
    let mut begin = at.next_multiple_of(sector);
    let mut bytes = Vec::new();

    let kept_bytes = (at % sector) as usize;
    if kept_bytes > 0 {
        let old_sector = file.read(begin - sector, sector as usize).await?;
        // Every group starts on a fresh sector, so a sector with torn bytes is the torn group's
        // own.
        if old_sector.iter().skip(kept_bytes).any(|byte| *byte != 0) {
            begin -= sector;
            bytes.extend_from_slice(&old_sector[..kept_bytes]);
        }
    }

    if end > begin && begin < len {
        bytes.resize((end - begin) as usize, 0);
        file.write(disk::buffer_of(&bytes, sector), begin).await?;
    }

    let new_len = if len > end {
        file.truncate(end).await?;
        end
    } else {
        file.len()?
    };

    file.sync().await?;
    Ok(new_len)
}
