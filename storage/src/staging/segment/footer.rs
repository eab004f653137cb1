//! Ends a staged segment's file with its footer: for good, or ahead of a tail.

use super::StagedSegment;
use crate::disk::{self, DiskFile};
use crate::error::{StageError, StorageError};
use crate::format::list::{encode_footer, footer_len};
use crate::format::segment::file_name;
use crate::limits::PAGE_BYTES;
use crate::options::Options;
use crate::store::index::{footer_at, write_footer};
use std::path::Path;

impl StagedSegment {
    /// Gives up the file and the index. The result writes the footer if the index was complete,
    /// releases spare space and stale bytes, and syncs.
    pub(in crate::staging) fn close(
        &mut self,
    ) -> impl Future<Output = Result<(), StorageError>> + use<> {
        let file = self.file().clone();
        let seed = self.ident.seed();
        let len = self.len();
        let index = std::mem::take(&mut self.index);
        let has_footer = self.has_full_index && len > 0;
        self.forget_file();

        async move {
            if has_footer {
                return write_footer(&file, seed, len, &index).await;
            }
            file.truncate(footer_at(len)).await?;
            file.sync().await
        }
    }

    /// Closes a resumed segment that has nothing but a footer behind its bytes, and so keeps that
    /// footer. A reader checks it before use. Returns whether the segment is closed.
    pub(in crate::staging) async fn close_if_trimmed(&mut self) -> bool {
        let footer_start = footer_at(self.len());
        let head = self.file().read(footer_start, PAGE_BYTES as usize).await;
        let footer_bytes = head.ok().and_then(|head| footer_len(&head)).unwrap_or(0) as u64;

        let is_trimmed = self.allocated == footer_start + footer_bytes.next_multiple_of(PAGE_BYTES);
        if is_trimmed {
            self.forget_file();
        }
        is_trimmed
    }

    fn forget_file(&mut self) {
        self.file = None;
        self.partial_block = Vec::new();
        self.has_full_index = self.len() == 0;
        self.dirty = false;
        self.completed = true;
    }

    /// Opens the file of a closed segment. Its footer counts as stale bytes.
    pub(in crate::staging) async fn reopen(&mut self, dir: &Path) -> Result<(), StorageError> {
        let file = DiskFile::open(&dir.join(file_name(self.id()))).await?;
        self.allocated = file.len()?;
        self.stale_to = self.allocated;
        self.completed = false;

        self.file = Some(file);
        self.read_partial_block().await
    }

    /// Whether the file needs no further write before the log can use it as a sealed segment.
    pub(in crate::staging) const fn is_complete(&self) -> bool {
        self.completed
    }

    /// Writes the footer if the index is complete, and removes stale bytes behind it.
    ///
    /// This can run during the freeze. Unlike [`Self::close`], it therefore leaves the sync
    /// to the caller, and does not truncate the file merely to release space.
    pub(in crate::staging) async fn complete(&mut self) -> Result<(), StorageError> {
        if self.is_complete() {
            return Ok(());
        }

        let footer_start = footer_at(self.len());
        let mut footer_end = footer_start;
        let mut footer = None;
        if self.has_full_index && self.len() > 0 {
            let bytes = encode_footer(self.ident.seed(), self.len(), &self.index);
            let buffer = disk::buffer_of(&bytes, PAGE_BYTES);
            footer_end += buffer.len() as u64;
            footer = Some(buffer);
        }

        // Stale bytes can hold intact frames, which a recovery without the list would take for part
        // of the log. An earlier footer alone needs no truncation: the segment and its index have
        // only grown since, so the earlier footer does not reach beyond the new footer.
        if self.stale_to > footer_end {
            self.file().truncate(footer_start).await?;
            self.allocated = footer_start;
            self.dirty = true;
        }
        self.stale_to = footer_end;

        if let Some(bytes) = footer {
            self.file().write(bytes, footer_start).await?;
            self.allocated = self.allocated.max(footer_end);
            self.dirty = true;
        }
        self.completed = true;
        Ok(())
    }

    /// Completes the segment, and writes zeros behind its footer for a tail of `bytes`. The tail
    /// then overwrites existing blocks, so its sync during the freeze needs no commit of the file
    /// system. The zeros only save time, so they are left out if the disk is full.
    pub(in crate::staging) async fn zero_fill(
        &mut self,
        dir: &Path,
        bytes: u64,
        options: &Options,
    ) -> Result<(), StageError> {
        if self.file.is_none() || self.len() == 0 {
            return Ok(());
        }

        // `complete` leaves `stale_to` at the end of the footer.
        self.complete().await?;
        let from = self.stale_to;
        let bytes = bytes.next_multiple_of(PAGE_BYTES) + PAGE_BYTES;
        let is_large = false;
        match self.reserve(dir, from + bytes, is_large, options).await {
            Err(StageError::Full { .. }) => return Ok(()),
            reserved => reserved?,
        }

        self.dirty = true;
        Ok(self
            .file()
            .write(disk::buffer_of(&[0], bytes), from)
            .await?)
    }
}
