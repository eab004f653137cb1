//! Writes a short tail and the end state at once, so that the freeze waits for one round of syncs.
//!
//! Invariants: any of these writes may reach the disk first, which `proof.rs` allows for. On
//! return, also with an error, no write is in flight.

use super::Staging;
use super::segment::StagedSegment;
use crate::disk::{self, DiskFile};
use crate::error::{StageError, StorageError};
use crate::format::acked::{self, Acked};
use crate::format::meta::{self, Meta};
use crate::limits::IO_CHUNK_BYTES;
use futures::future::{join, join3};
use narad_core::moves::tail::HANDOFF_TAIL_MAX_BYTES;
use narad_hooks::cold;
use std::rc::Rc;

/// Bytes for a position at which the file was written and synced before the freeze.
pub(super) struct Overwrite {
    file: Rc<DiskFile>,
    bytes: Vec<u8>,
    at: u64,
}

impl Staging {
    /// Has [`Self::prepare_install`] write space for a tail of this size, so that the freeze
    /// allocates none.
    pub fn expect_tail(&mut self, bytes: u64) {
        self.tail_room_bytes = bytes.min(HANDOFF_TAIL_MAX_BYTES as u64);
    }

    pub(super) async fn prepare_tail(&mut self) -> Result<(), StageError> {
        match (self.segments.last_mut(), self.tail_room_bytes) {
            (Some(last), bytes @ 1..) => last.zero_fill(&self.dir, bytes, &self.options).await,
            _ => Ok(()),
        }
    }

    /// The small files' part of the end state; `None` if it needs more room than was prepared.
    pub(super) fn overwrites(
        &self,
        list: &[u8],
        meta: &Meta,
        acked: &Acked,
    ) -> Option<Vec<Overwrite>> {
        let room_bytes = self.list_file_bytes as usize;
        if list.len() > room_bytes || room_bytes > IO_CHUNK_BYTES {
            return None;
        }

        let mut list = list.to_vec();
        list.resize(room_bytes, 0);
        let overwrite = |file: &Option<Rc<DiskFile>>, at, bytes| {
            Some(Overwrite {
                file: file.clone()?,
                bytes,
                at,
            })
        };

        let meta_slot = meta.encode();
        let mut overwrites = vec![
            overwrite(&self.list_file, 0, list)?,
            overwrite(
                &self.meta_file,
                meta::FORMAT.position(&meta_slot),
                meta_slot,
            )?,
        ];
        if !acked.ranges.is_empty() {
            let acked_slot = acked.encode(meta.owner, meta.epoch);
            overwrites.push(overwrite(
                &self.acked_file,
                acked::FORMAT.position(&acked_slot),
                acked_slot,
            )?);
        }
        Some(overwrites)
    }

    /// Writes the tail, the footers and the small files concurrently, and syncs them together.
    pub(super) async fn write_at_once(
        &mut self,
        list: Vec<u8>,
        overwrites: Vec<Overwrite>,
    ) -> Result<(), StorageError> {
        let small_files = overwrites.iter().map(|overwrite| {
            overwrite.file.write(
                disk::buffer_of(&overwrite.bytes, overwrite.file.block()),
                overwrite.at,
            )
        });
        // A footer lies behind the blocks of the tail, so it need not wait for them.
        let incomplete = self.segments.iter_mut().filter(|s| !s.is_complete());
        let footers = incomplete.map(StagedSegment::complete);
        let (tail, footers, small_files) = join3(
            cold::join_all(&mut self.pending),
            cold::join_all(footers),
            cold::join_all(small_files),
        )
        .await;

        self.writes_ended += self.pending.drain(..).count() as u64;
        self.written_list = list;
        [tail, footers, small_files]
            .into_iter()
            .flatten()
            .collect::<Result<(), _>>()?;

        let dirty_files = self
            .segments
            .iter()
            .filter(|segment| segment.is_dirty())
            .map(|segment| &**segment.file());
        let overwritten_files = overwrites.iter().map(|overwrite| &*overwrite.file);
        let dir_sync = async {
            match self.dir_dirty {
                true => disk::sync_dir(&self.dir).await,
                false => Ok(()),
            }
        };
        let file_sync = disk::sync_together(dirty_files.collect(), overwritten_files);
        let (files_result, dir_result) = join(file_sync, dir_sync).await;
        files_result.and(dir_result)?;

        self.dir_dirty = false;
        for segment in &mut self.segments {
            segment.synced(self.writes_started);
        }
        Ok(())
    }
}
