//! Turns a staged copy into a real copy that the target can serve.
//!
//! At the end of a move, the source freezes the partition and sends its final manifest, the
//! *capture*. The target must then make the last bytes (the *tail*) durable, and also the *end
//! state*: the segment list, the meta file and the acked ranges. The partition takes no appends
//! meanwhile, so creating the files and even renaming the directory are done before the freeze.
//!
//! ```text
//!   step              directory     install mark   work
//!   prepare_install   staging/      "no capture"   create the small files, sync everything
//!   install           partitions/   "no capture"   rename the directory
//!   ------------------------------ the source freezes ------------------------------------
//!   write             partitions/   "no capture"   receive the tail
//!   finish            partitions/   handoff id     compare, write the end state, sync
//! ```
//!
//! The *install mark* in the meta file tells a restarted node which move installed the copy.
//! Without a mark, the node could neither complete nor undo that move, and the copy would block
//! further moves of the partition to this node. The mark "no capture" says that the copy may still
//! lack confirmed records, so the node must not ask for ownership. It *rolls the copy back* into
//! `staging/` instead, which keeps the copied bytes for the next attempt.
//!
//! "The mark" in this file is always the install mark. The *deduplication marks* (`Marks`) are
//! unrelated: they hold the highest sequence number that was stored from each ingress WAL.
//!
//! The final mark is written only if the lengths and digests equal the capture's, and it must never
//! be believed without the tail. There are two ways to ensure that. In general, the tail and the
//! list are synced before the mark is written. A short tail, of at most 4 MiB
//! (`PROVEN_TAIL_BYTES`), is written together with the mark, which saves a round of syncs.
//! `read_meta_blocking` in `layout/proof.rs` checks the tail before it returns such a mark.
//!
//! In `tests/disk`, `power_moves.rs` cuts the power during these steps, and `freeze_cost.rs` counts
//! the I/O of the freeze.

use super::Staging;
use super::segment::StagedSegment;
use crate::disk::{self, DiskFile};
use crate::error::{StageError, StorageError};
use crate::format::acked::{self, Acked};
use crate::format::list::{self, ListEntry, Marks, SegmentList};
use crate::format::meta::{self, Meta};
use crate::format::progress::Progress;
use crate::format::segment::Owner;
use crate::layout;
use crate::layout::proof::{CAPTURED_GENERATION, is_provable};
use crate::layout::{ACKED_FILE, LIST_FILE, META_FILE};
use crate::limits::ACKED_SLOT_BYTES;
use crate::store::age::JUST_STORED;
use crate::store::installed::InstalledCopy;
use crate::store::queued::raise_mark;
use futures::future::join;
use narad_core::ids::{CopyId, Offset};
use narad_core::manifest::{InstallMark, Manifest};
use narad_hooks::cold;
use std::path::Path;
use std::rc::Rc;

/// The state that [`Staging::prepare_install`] made durable. Everything beyond it is the tail.
#[derive(Debug)]
pub(super) struct Prepared {
    copy: CopyId,
    /// The durable end that was saved with the mark "no capture".
    end: Offset,
    /// The progress that was saved in `staged.json`.
    progress: Progress,
}

impl Staging {
    /// Does the work that can precede the freeze: writes the footers, a provisional segment list
    /// and the meta file, and syncs everything. `reported` is the source's latest manifest, and
    /// `next` is the identity that the copy will have. If the capture equals `reported`, the freeze
    /// only has to write one slot of the meta file and any acked ranges.
    ///
    /// # Errors
    /// [`StageError::RealCopyExists`], or the disk's error.
    pub async fn prepare_install(
        &mut self,
        next: CopyId,
        root: &Path,
        reported: &Manifest,
    ) -> Result<(), StageError> {
        assert!(next.key == self.key, "install of another partition");
        if let Some(copy) = layout::real_copy(root, self.key).await? {
            return Err(StageError::RealCopyExists { copy });
        }
        disk::create_dir(&layout::partitions_root(root)).await?;

        // The segments are synced below, and a sync covers only the writes that have ended. A
        // *checkpoint*, which syncs and saves the progress in the background, must end too, so that
        // `check_usable` sees its failure.
        self.wait_for_writes().await?;
        self.join_checkpoint().await?;
        self.check_usable()?;

        let result = async {
            self.close_sealed().await?;

            // Write zeros where the tail will go, so that its sync during the freeze is cheaper.
            self.prepare_tail().await?;
            Ok::<_, StageError>(self.prepare_files(next, reported).await?)
        }
        .await;
        self.failed |= result.is_err();
        let end = result?;

        // `prepared` permits the rename, so it is set only when the mark and the name of the meta
        // file are durable. A power cut could otherwise leave a real copy without a mark.
        self.sync().await?;
        self.prepared = Some(Prepared {
            copy: next,
            end,
            progress: self.progress_to_save(),
        });
        Ok(())
    }

    /// Fails unless the staging was prepared for the copy `next`, whose epoch the small files hold.
    fn prepared_for(&self, next: CopyId) -> Result<&Prepared, StageError> {
        match &self.prepared {
            Some(prepared) if prepared.copy == next => Ok(prepared),
            _ => Err(StageError::OutOfOrder { key: self.key }),
        }
    }

    /// Creates the small files of the end state, so that the freeze only overwrites existing
    /// blocks. Returns the log's end.
    async fn prepare_files(
        &mut self,
        next: CopyId,
        reported: &Manifest,
    ) -> Result<Offset, StorageError> {
        let is_promotion = false;
        let list = SegmentList {
            owner: Owner::Partition(self.key),
            epoch: next.epoch,
            entries: self.provisional_entries(reported),
            marks: self.marks_of(reported, is_promotion),
        };
        let end = match list.entries.last() {
            Some(last) => last.totals.end,
            None => reported.start,
        };
        let meta = meta_of(reported, InstallMark::no_capture(self.move_id), next, end);

        let file = small_file(
            &mut self.meta_file,
            &self.dir,
            META_FILE,
            &mut self.dir_dirty,
        )
        .await?;

        // The *frontier* is the offset below which every record is acked. A partition without any
        // acks so far is unlikely to need this file. If the capture has acked ranges after all,
        // `write_in_order` creates the file during the freeze.
        let has_acks = reported.frontier > reported.start || !reported.acked.is_empty();
        if self.acked_file.is_none() && has_acks {
            let acked_file = self.open_acked().await?;
            disk::write_whole(&acked_file, &[], ACKED_SLOT_BYTES as u64).await?;
        }

        let (meta_result, list_result) = join(
            disk::write_whole(&file, &meta.encode_file(), 0),
            self.write_list(list.encode()),
        )
        .await;
        meta_result.and(list_result).map(|()| end)
    }

    /// Makes the segments, their footers and the encoded list durable. Unchanged files are skipped.
    ///
    /// The list is overwritten in place, and may reach the disk before the segments. That is safe
    /// because a restart discards the list of a copy that does not have its final mark.
    async fn write_list(&mut self, bytes: Vec<u8>) -> Result<(), StorageError> {
        let file = small_file(
            &mut self.list_file,
            &self.dir,
            LIST_FILE,
            &mut self.dir_dirty,
        )
        .await?;

        let list_write = async {
            if bytes == self.written_list {
                Ok(self.list_file_bytes)
            } else {
                // Leave room for one more entry, in case the tail starts a new segment. Never write
                // less than before, so that zeros replace the rest of a longer list.
                let room = self.list_file_bytes.max((bytes.len() + list::ENTRY) as u64);
                disk::write_whole(&file, &bytes, room).await
            }
        };

        let segment_writes = async {
            let incomplete = self.segments.iter_mut().filter(|s| !s.is_complete());
            let footers = cold::join_all(incomplete.map(StagedSegment::complete)).await;
            footers.into_iter().collect::<Result<(), _>>()?;

            let dirty = self.segments.iter_mut().filter(|s| s.is_dirty());
            let synced = cold::join_all(dirty.map(StagedSegment::sync)).await;
            synced.into_iter().collect()
        };

        // Wait for both even if one fails. The caller may reopen the staging after an error, and a
        // write that was left in flight could then overwrite newer bytes.
        let (segments_result, list_file_bytes) = join(segment_writes, list_write).await;
        self.list_file_bytes = list_file_bytes?;
        self.written_list = bytes;
        segments_result
    }

    async fn open_acked(&mut self) -> Result<Rc<DiskFile>, StorageError> {
        small_file(
            &mut self.acked_file,
            &self.dir,
            ACKED_FILE,
            &mut self.dir_dirty,
        )
        .await
    }

    /// List entries for the bytes that are staged so far, without any comparison with the source.
    /// [`Self::finish`] replaces them with the final entries.
    pub(super) fn provisional_entries(&self, reported: &Manifest) -> Vec<ListEntry> {
        let stored: std::collections::BTreeMap<_, _> = reported.stored.iter().copied().collect();
        let staged = self.segments.iter().filter(|s| s.len() > 0);
        staged
            .map(|segment| ListEntry {
                id: segment.id(),
                totals: segment.scanner.totals(),
                stored: stored.get(&segment.id()).copied().unwrap_or(JUST_STORED),
                active: false,
            })
            .collect()
    }

    /// Compares the installed copy with the capture, and makes the tail and the end state durable.
    /// The result lets the caller open the log without reading the directory.
    ///
    /// A normal handoff reads nothing from the disk. In a forced promotion (`mark.handoff_id` is
    /// `None`) the source is dead, so the caller builds `capture` from the staged segments. An
    /// incomplete last frame is then dropped.
    ///
    /// # Errors
    /// - [`StageError::Mismatch`] or [`StageError::Short`]: no end state was written.
    /// - [`StageError::OutOfOrder`]: the caller has not prepared and installed the copy as `next`.
    ///   This is detected only after the comparison, but before any end state is written.
    /// - The disk's error: roll the copy back.
    pub async fn finish(
        &mut self,
        capture: &Manifest,
        mark: InstallMark,
        next: CopyId,
    ) -> Result<InstalledCopy, StageError> {
        let finished = self.finish_writing(capture, mark, next).await;

        // After a mismatch, writes of the tail may still be in flight. They must end before the
        // caller rolls the copy back and writes to the same files again.
        self.wait_for_writes().await?;
        finished
    }

    async fn finish_writing(
        &mut self,
        capture: &Manifest,
        mark: InstallMark,
        next: CopyId,
    ) -> Result<InstalledCopy, StageError> {
        // The tail's writes may stay in flight, because the comparison uses only digests in memory.
        // A checkpoint must end first, because a failure of its sync makes the copy unusable.
        self.join_checkpoint().await?;
        self.check_usable()?;
        self.compare(capture)?;

        // Dropping a partial frame changes the length and the digest, so it follows the comparison.
        let is_promotion = mark.handoff_id.is_none();
        if is_promotion {
            let result = self.end_with_whole_frame().await;
            self.failed |= result.is_err();
            result?;
        }

        // This rejects segments that overlap, or that end at a higher offset than the capture says.
        let entries = self.entries(capture)?;
        let end = match entries.last() {
            Some(last) => last.totals.end,
            None => capture.hwm,
        };

        // Equal digests do not prove that the copy is complete, since a promotion compares the copy
        // with itself. A copy that ends below the high-watermark lacks confirmed records.
        if end < capture.hwm {
            return Err(StageError::Short {
                key: self.key,
                end,
                hwm: capture.hwm,
            });
        }

        let list = SegmentList {
            owner: Owner::Partition(self.key),
            epoch: next.epoch,
            entries,
            marks: self.marks_of(capture, is_promotion),
        };
        let prepared = self.prepared_for(next)?;
        if !self.installed {
            return Err(StageError::OutOfOrder { key: self.key });
        }

        // The mark may be written together with the tail only if a restart would check that tail.
        // Otherwise a power cut could leave a trusted mark on a copy that lacks its last records.
        // Each condition matches a rule of the reader in `layout/proof.rs`:
        // - It checks only the mark of a handoff, not that of a promotion.
        // - It sees a tail only if the end has advanced since the mark "no capture".
        // - It finds the tail through the list, and rejects an empty list.
        // - It reads back only a short tail.
        let has_short_tail = !is_promotion
            && prepared.end < end
            && !list.entries.is_empty()
            && is_provable(&list.entries, &prepared.progress);

        let meta = meta_of(capture, mark, next, end);
        // The staging created the file of acked ranges, so there is no earlier generation.
        let acked = Acked {
            generation: 1,
            ranges: capture.acked.clone(),
        };
        let list = list.encode();

        // The single round only overwrites prepared space in the small files. `overwrites` returns
        // `None` if the list has outgrown its file, if that file is too large for one write, or if
        // there are acked ranges but no file for them.
        let overwrites = if has_short_tail {
            self.overwrites(&list, &meta, &acked)
        } else {
            None
        };
        let result = match overwrites {
            Some(overwrites) => self.write_at_once(list, overwrites).await,
            None => self.write_in_order(list, &meta, &acked).await,
        };
        self.failed |= result.is_err();
        result?;

        let segments = self.segments.iter().map(|s| (s.id(), s.len())).collect();
        Ok(InstalledCopy::new(
            next,
            segments,
            self.written_list.clone(),
            &meta,
            &acked,
        ))
    }

    /// Ends the copy with its last whole frame, when the source can no longer send the rest.
    /// Only the last segment can end inside a frame.
    pub(super) async fn end_with_whole_frame(&mut self) -> Result<(), StageError> {
        // A write in flight could bring back the bytes that are erased below.
        self.wait_for_writes().await?;

        // A segment without a whole frame gets no list entry, so its file must not stay either.
        while let Some(empty) = self
            .segments
            .pop_if(|last| last.scanner.end() == last.id().base)
        {
            self.remove_segment(&empty).await?;
        }

        if let Some(last) = self.segments.len().checked_sub(1) {
            self.ensure_open(last).await?;
            self.segments[last].drop_incomplete_frame().await?;
        }
        Ok(())
    }

    /// Writes the end state in two rounds. The segments, the list and the names of new files become
    /// durable first, so the final mark cannot survive a power cut without them.
    async fn write_in_order(
        &mut self,
        list: Vec<u8>,
        meta: &Meta,
        acked: &Acked,
    ) -> Result<(), StorageError> {
        self.wait_for_writes().await?;

        // This may create the file, so it must precede the sync of the directory.
        let acked_file = if acked.ranges.is_empty() {
            None
        } else {
            Some(self.open_acked().await?)
        };

        self.write_list(list).await?;
        if std::mem::take(&mut self.dir_dirty) {
            disk::sync_dir(&self.dir).await?;
        }

        // The acked ranges need no round of their own. If a power cut keeps the mark but loses the
        // ranges, their records are only delivered again.
        let meta_slot = meta.encode();
        let acked_slot = acked.encode(meta.owner, meta.epoch);
        let acked_write = async {
            match &acked_file {
                Some(file) => file.write_slot(&acked::FORMAT, &acked_slot).await,
                None => Ok(()),
            }
        };
        let file = self.meta_file.as_ref().expect("it was prepared");
        let meta_write = file.write_slot(&meta::FORMAT, &meta_slot);
        let (meta_result, acked_result) = join(meta_write, acked_write).await;
        meta_result.and(acked_result)
    }

    /// Merges the deduplication marks of the staged frames with the capture's. The capture also has
    /// the marks of frames that the source has already deleted.
    fn marks_of(&self, capture: &Manifest, is_promotion: bool) -> Marks {
        let mut marks = self.marks.clone();

        // A promotion hides the records above the high-watermark. If an ingress WAL sends them
        // again, they must be appended, and not dropped as duplicates of records that nobody sees.
        if is_promotion {
            marks.retain(|_, (_, end)| *end <= capture.hwm);
        }

        // A deduplication mark's offset serves as its age when old marks are evicted. The capture
        // has no such offsets. Zero keeps the offset of a staged frame, and otherwise means oldest.
        for origin in &capture.marks {
            raise_mark(&mut marks, *origin, Offset(0));
        }
        marks
    }

    /// Whether the copy has been renamed into its real directory.
    pub const fn is_installed(&self) -> bool {
        self.installed
    }

    /// Durably renames the prepared copy into its real directory, where it receives the tail and
    /// the end state.
    ///
    /// # Errors
    /// - [`StageError::OutOfOrder`]: the staging has not been prepared for `next`.
    /// - [`StageError::RealCopyExists`]: this node has another real copy of the partition.
    /// - The disk's error: only [`layout::scan`] can tell whether the rename happened.
    pub async fn install(&mut self, root: &Path, next: CopyId) -> Result<(), StageError> {
        self.prepared_for(next)?;

        // A checkpoint saves its progress under the old path, and a file's path cannot be updated
        // while a write holds the file.
        self.wait_for_writes().await?;
        self.join_checkpoint().await?;

        // Lookups find only the copies that are in the index, so the entry precedes the directory.
        // Lookups skip an entry that has no directory, so `next` does not conflict with itself
        // below.
        layout::copy_index::add(root, next);

        // Check for a real copy again, directly before the rename, in case one has appeared since
        // `prepare_install`. Such a copy may hold records that have not been salvaged.
        let owned_root = root.to_path_buf();
        let key = self.key;
        let find_conflict =
            move || Ok(layout::copy_index::copies_blocking(&owned_root, key)?.pop());
        let target_dir = layout::partition_dir(root, next);
        if let Some(copy) = disk::rename_if(&self.dir, &target_dir, find_conflict).await? {
            return Err(StageError::RealCopyExists { copy });
        }

        // The open files survive the rename, but each file also remembers its path.
        let small_files = [
            &mut self.meta_file,
            &mut self.list_file,
            &mut self.acked_file,
        ];
        let segment_files = self.segments.iter_mut().map(|segment| &mut segment.file);
        for file in small_files.into_iter().chain(segment_files).flatten() {
            DiskFile::set_dir(file, &target_dir);
        }
        self.dir = target_dir;
        self.installed = true;
        Ok(())
    }
}

/// Opens a small file of the end state, creating it on first use.
async fn small_file(
    open: &mut Option<Rc<DiskFile>>,
    dir: &Path,
    name: &str,
    dir_dirty: &mut bool,
) -> Result<Rc<DiskFile>, StorageError> {
    if let Some(file) = open {
        return Ok(file.clone());
    }

    *dir_dirty = true;
    let file = DiskFile::create(&dir.join(name)).await?;
    *open = Some(file.clone());
    Ok(file)
}

/// The contents of the meta file for a copy whose records end at offset `end`.
pub(super) fn meta_of(reported: &Manifest, mark: InstallMark, next: CopyId, end: Offset) -> Meta {
    // Consecutive generations go to different slots of the file. A torn write of the final mark
    // therefore leaves the mark "no capture" intact.
    let generation = if mark.is_captured() {
        CAPTURED_GENERATION
    } else {
        CAPTURED_GENERATION - 1
    };

    // Recovery makes every durable record visible unless a fence hides it. A move must not expose
    // records that the source had not reported as visible.
    let fence = if reported.hwm < end {
        Some((reported.hwm, end))
    } else {
        None
    };

    Meta {
        has_journal: false,
        owner: Owner::Partition(next.key),
        epoch: next.epoch,
        generation,
        start: reported.start,
        // Before the freeze, the copy may still end below the source's high-watermark.
        hwm: reported.hwm.min(end),
        durable_end: end,
        frontier: reported.frontier,
        fence,
        install: Some(mark),
        // How far each child topic has received the records of this partition.
        cursors: reported.cursors.clone(),
    }
}
