//! Installs a staged copy as a real one.
//!
//! Invariants: only a copy that equals the capture byte for byte gets an end state. Nothing is read
//! back from the disk during the freeze. The copy is renamed with the mark "no capture" (R3, R15),
//! and the real mark counts only with its bytes and their list (R16).

use super::Staging;
use super::segment::StagedSegment;
use crate::disk::{self, DiskFile};
use crate::error::{StageError, StorageError};
use crate::format::acked::{self, Acked};
use crate::format::list::{self, ListEntry, Marks, SegmentList, Totals};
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
use narad_core::manifest::{InstallMark, Manifest, SegmentState};
use narad_hooks::cold;
use std::path::Path;
use std::rc::Rc;

/// What is durable before the freeze.
#[derive(Debug)]
pub(super) struct Prepared {
    copy: CopyId,
    /// The end in the slot with the mark "no capture".
    end: Offset,
    progress: Progress,
}

impl Staging {
    /// Does the work that can precede the freeze: checks that no real copy exists, creates the
    /// directories, writes the blocks of the meta file and the list, writes the footers and syncs.
    /// If the capture equals `reported`, the freeze writes only one meta slot.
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

        self.drain().await?;
        self.join_checkpoint().await?;
        self.check_usable()?;

        let result = async {
            self.prepare_tail().await?;
            Ok::<_, StageError>(self.prepare_files(next, reported).await?)
        }
        .await;
        self.failed |= result.is_err();
        let end = result?;

        self.sync().await?;
        self.prepared = Some(Prepared {
            copy: next,
            end,
            progress: self.progress_to_save(),
        });
        Ok(())
    }

    fn prepared_for(&self, next: CopyId) -> Result<&Prepared, StageError> {
        let prepared = self
            .prepared
            .as_ref()
            .filter(|prepared| prepared.copy == next);
        prepared.ok_or(StageError::OutOfOrder { key: self.key })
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
        let end = list.entries.last().map_or(reported.start, |e| e.totals.end);
        let meta = meta_of(reported, InstallMark::no_capture(self.move_id), next, end);

        let file = small_file(
            &mut self.meta_file,
            &self.dir,
            META_FILE,
            &mut self.dir_dirty,
        )
        .await?;
        // Without consumers no acked ranges are to be expected.
        if self.acked_file.is_none()
            && (reported.frontier > reported.start || !reported.acked.is_empty())
        {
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

    /// Makes the segments and their list durable, skipping unchanged ones. A restart removes a
    /// staging's list.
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
                // A tail may begin a segment, whose entry must fit too.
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

        // All writes end before a failure is returned, because the caller may then reopen the
        // files.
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

    /// List entries for the bytes staged so far. They size the list file; the capture may change
    /// their content.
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

    /// Compares the installed copy with the capture and durably writes the end state: the list with
    /// its marks, and the meta file with high-watermark, frontier, fence and install mark. Reads
    /// nothing from the disk.
    ///
    /// In a forced promotion (`mark.handoff_id` is `None`) the capture is the staged data, less an
    /// incomplete last frame. The result lets the caller open the copy without reading it.
    ///
    /// # Errors
    /// [`StageError::Mismatch`] or [`StageError::Short`]: no end state was written.
    /// [`StageError::OutOfOrder`] before the install. After the disk's error, roll the copy back.
    pub async fn finish(
        &mut self,
        capture: &Manifest,
        mark: InstallMark,
        next: CopyId,
    ) -> Result<InstalledCopy, StageError> {
        let finished = self.finish_writing(capture, mark, next).await;
        // After a mismatch, the tail's writes may still be in flight.
        self.drain().await?;
        finished
    }

    async fn finish_writing(
        &mut self,
        capture: &Manifest,
        mark: InstallMark,
        next: CopyId,
    ) -> Result<InstalledCopy, StageError> {
        self.join_checkpoint().await?;
        self.check_usable()?;
        self.compare(capture)?;
        let is_promotion = mark.handoff_id.is_none();
        if is_promotion {
            let result = self.end_with_whole_frame().await;
            self.failed |= result.is_err();
            result?;
        }

        let entries = self.entries(capture)?;
        let end = entries.last().map_or(capture.hwm, |e| e.totals.end);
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

        // Readers check a short tail against the list, so it may be written together with the mark.
        let has_short_tail = !is_promotion
            && prepared.end < end
            && !list.entries.is_empty()
            && is_provable(&list.entries, &prepared.progress);

        let meta = meta_of(capture, mark, next, end);
        // Always the first slot: the file is new.
        let acked = Acked {
            generation: 1,
            ranges: capture.acked.clone(),
        };
        let list = list.encode();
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

    /// Ends a promoted copy with its last whole frame. Only the last segment can lack a part of
    /// one.
    pub(super) async fn end_with_whole_frame(&mut self) -> Result<(), StageError> {
        self.drain().await?;

        while let Some(empty) = self
            .segments
            .pop_if(|last| last.scanner.end() == last.id().base)
        {
            self.remove_segment(&empty).await?;
        }
        if let Some(last) = self.segments.last_mut() {
            last.drop_incomplete_frame().await?;
        }
        Ok(())
    }

    /// Makes the data durable, and then the mark.
    async fn write_in_order(
        &mut self,
        list: Vec<u8>,
        meta: &Meta,
        acked: &Acked,
    ) -> Result<(), StorageError> {
        self.drain().await?;
        let acked_file = if acked.ranges.is_empty() {
            None
        } else {
            Some(self.open_acked().await?)
        };

        self.write_list(list).await?;
        if std::mem::take(&mut self.dir_dirty) {
            disk::sync_dir(&self.dir).await?;
        }

        // Concurrent with the mark: if a power cut loses only the ranges, their records are
        // delivered again.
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

    /// Fails unless the staged segments have exactly the captured bytes. Empty ones are ignored.
    /// Both are in offset order, so one walk pairs them.
    fn compare(&self, capture: &Manifest) -> Result<(), StageError> {
        let has_bytes = |segment: &SegmentState| segment.durable_len > 0;
        let states = self.segments.iter().map(StagedSegment::state);
        let mut staged = states.filter(has_bytes);
        let mut captured = capture.segments.iter().copied().filter(has_bytes);

        let (id, difference) = loop {
            match (staged.next(), captured.next()) {
                (None, None) => return Ok(()),
                (Some(here), Some(there)) if here.id == there.id => {
                    if here.durable_len != there.durable_len || here.digest != there.digest {
                        let difference = format!(
                            ": {} bytes with digest {:08x} staged, {} with {:08x} captured",
                            here.durable_len, here.digest, there.durable_len, there.digest
                        );
                        break (here.id, difference);
                    }
                }
                (Some(here), Some(there)) if there.id < here.id => {
                    break (there.id, " is not staged".into());
                }
                (None, Some(there)) => break (there.id, " is not staged".into()),
                (Some(here), _) => break (here.id, " is staged but not captured".into()),
            }
        };

        Err(StageError::Mismatch {
            key: self.key,
            what: format!("segment {} of epoch {}{difference}", id.base, id.epoch),
        })
    }

    /// The list entries of the end state: the staged segments that cover any offset, all sealed.
    /// They must have been compared with the capture.
    fn entries(&self, capture: &Manifest) -> Result<Vec<ListEntry>, StageError> {
        let mut entries: Vec<ListEntry> = Vec::with_capacity(self.segments.len());
        let mut store_times = capture.stored.iter().peekable();
        let staged = self.segments.iter().filter(|s| s.len() > 0);
        let captured = capture.segments.iter().filter(|s| s.durable_len > 0);

        for (segment, captured) in staged.zip(captured) {
            assert!(segment.id() == captured.id, "they were compared");
            let mut totals = self.end_totals(segment, captured)?;
            totals.missing = self.lost_records(segment.id(), totals.missing);

            if let Some(last) = entries.last()
                && last.totals.end > segment.id().base
            {
                return Err(StageError::Mismatch {
                    key: self.key,
                    what: format!("segments overlap at offset {}", segment.id().base),
                });
            }
            if totals.end == segment.id().base {
                continue;
            }

            while store_times.next_if(|(id, _)| *id < captured.id).is_some() {}

            // The store times of a promotion say nothing about the records that it hides.
            let stored = store_times
                .next_if(|(id, _)| *id == captured.id)
                .filter(|_| totals.end <= capture.hwm);
            entries.push(ListEntry {
                id: segment.id(),
                totals,
                active: false,
                stored: stored.map_or(JUST_STORED, |(_, time)| *time),
            });
        }
        Ok(entries)
    }

    fn end_totals(
        &self,
        segment: &StagedSegment,
        captured: &SegmentState,
    ) -> Result<Totals, StageError> {
        let whole = segment.scanner.totals();
        // The source counts records that are lost at the end of a damaged segment.
        let end = captured.end;
        if end < whole.end {
            return Err(StageError::Mismatch {
                key: self.key,
                what: format!(
                    "segment {} ends at {}, captured is {end}",
                    segment.id().base,
                    whole.end
                ),
            });
        }

        Ok(Totals {
            end,
            missing: whole.missing + (end.0 - whole.end.0),
            ..whole
        })
    }

    /// Merges the staged marks with the capture's. A promotion drops the marks of hidden records:
    /// the source never acked those records, so they are dispatched again and must not be rejected
    /// as duplicates.
    fn marks_of(&self, capture: &Manifest, promote: bool) -> Marks {
        let mut marks = self.marks.clone();
        marks.retain(|_, (_, end)| !promote || *end <= capture.hwm);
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
    /// [`StageError::OutOfOrder`]; [`StageError::RealCopyExists`] (rule R1); or the disk's error,
    /// after which only [`layout::scan`] can tell whether the rename happened.
    pub async fn install(&mut self, root: &Path, next: CopyId) -> Result<(), StageError> {
        self.prepared_for(next)?;
        self.drain().await?;
        self.join_checkpoint().await?;

        let owned_root = root.to_path_buf();
        let key = self.key;
        layout::copy_index::add(root, next);
        let find_conflict =
            move || Ok(layout::copy_index::copies_blocking(&owned_root, key)?.pop());
        let target_dir = layout::partition_dir(root, next);
        if let Some(copy) = disk::rename_if(&self.dir, &target_dir, find_conflict).await? {
            return Err(StageError::RealCopyExists { copy });
        }

        let small_files = [
            &mut self.meta_file,
            &mut self.list_file,
            &mut self.acked_file,
        ]
        .into_iter()
        .flatten();
        for file in small_files.chain(self.segments.iter_mut().map(|segment| &mut segment.file)) {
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
    Ok(open
        .insert(DiskFile::create(&dir.join(name)).await?)
        .clone())
}

/// The two marks go to different slots, so that a torn write of the second leaves the first.
pub(super) fn meta_of(reported: &Manifest, mark: InstallMark, next: CopyId, end: Offset) -> Meta {
    Meta {
        has_journal: false,
        owner: Owner::Partition(next.key),
        epoch: next.epoch,
        generation: CAPTURED_GENERATION - u64::from(!mark.is_captured()),
        start: reported.start,
        hwm: reported.hwm.min(end),
        durable_end: end,
        frontier: reported.frontier,
        fence: (reported.hwm < end).then_some((reported.hwm, end)),
        install: Some(mark),
        cursors: reported.cursors.clone(),
    }
}
