//! Takes segments out of a staging when they no longer match the source.
//!
//! The source's log can change under a copy, for example through retention between two moves or
//! through damage. Staged bytes that are merely outdated are deleted. Bytes that the source may
//! have lost are moved elsewhere instead, because they could be the last copy of confirmed records.
//!
//! Every operation first waits for the writes and the checkpoint in flight. A late write could
//! overwrite bytes that were copied again, and a late checkpoint would save progress for bytes that
//! are gone.

use super::Staging;
use super::segment::StagedSegment;
use crate::disk;
use crate::error::StageError;
use crate::format::segment::file_name;
use crate::layout;
use narad_core::manifest::{SegmentId, SegmentState, find_segment};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

impl Staging {
    /// Keeps only the segments in `keep`, each up to its `durable_len` at most. A segment that is
    /// shortened is read again to compute its digest.
    ///
    /// # Panics
    /// If `keep` is not in offset order. The binary search would miss segments and delete them.
    pub async fn truncate_to(&mut self, keep: &[SegmentState]) -> Result<(), StageError> {
        assert!(keep.is_sorted_by_key(|segment| segment.id));
        self.wait_for_writes().await?;
        self.join_checkpoint().await?;
        self.check_usable()?;

        for segment in std::mem::take(&mut self.segments) {
            let Some(kept) = find_segment(keep, segment.id()) else {
                self.remove_segment(&segment).await?;
                continue;
            };

            let index = self.segments.len();
            self.segments.push(segment);
            if kept.durable_len < self.segments[index].len() {
                self.ensure_open(index).await?;
                self.segments[index].cut(kept.durable_len).await?;
            }
        }
        self.forget_dropped_frames();

        // Save the progress before new bytes arrive, or a restart would pair them with old digests.
        self.sync().await
    }

    /// Keeps only these segments.
    pub async fn keep(&mut self, ids: &[SegmentId]) -> Result<(), StageError> {
        let ids: BTreeSet<_> = ids.iter().copied().collect();
        let states: Vec<_> = self
            .progress()
            .into_iter()
            .filter(|s| ids.contains(&s.id))
            .collect();
        self.truncate_to(&states).await
    }

    /// Drops everything staged.
    pub async fn reset(&mut self) -> Result<(), StageError> {
        self.truncate_to(&[]).await
    }

    /// Deletes the file of a segment that the caller has taken out of `segments`.
    pub(super) async fn remove_segment(
        &mut self,
        segment: &StagedSegment,
    ) -> Result<(), StageError> {
        let path = self.dir.join(file_name(segment.id()));
        disk::remove_file(&path).await?;
        self.dir_dirty = true;
        Ok(())
    }

    /// Durably moves the given segments into `damaged/`, where nothing is deleted automatically,
    /// and returns their new paths. The source's version of these segments has changed, so the
    /// staged version may be the only good copy. Segments that are empty or damaged here too are
    /// skipped.
    pub async fn keep_for_operator(
        &mut self,
        root: &Path,
        ids: &[SegmentId],
    ) -> Result<Vec<PathBuf>, StageError> {
        self.wait_for_writes().await?;
        self.join_checkpoint().await?;

        let mut kept_paths = Vec::new();
        let is_intact =
            |segment: &StagedSegment| segment.len() > 0 && segment.scanner.edge().missing == 0;
        for id in ids {
            let position = self
                .segments
                .iter()
                .position(|segment| segment.id() == *id && is_intact(segment));
            let Some(index) = position else {
                continue;
            };

            // There is no target if this move has already kept a version of the segment. That
            // earlier version must not be overwritten.
            let target = layout::damaged_segment(root, self.key, self.move_id, *id).await?;
            let Some(target) = target else {
                continue;
            };

            // No later sync of the staging covers a file that has left it.
            self.segments[index].sync().await?;
            disk::rename(&self.dir.join(file_name(*id)), &target).await?;
            self.segments.remove(index);
            kept_paths.push(target);
        }

        self.forget_dropped_frames();
        Ok(kept_paths)
    }

    /// Durably moves the whole staging into `aside/`, and returns its new path. The staging may be
    /// the last copy of its records, so it stays there until [`layout::delete_asides`].
    pub async fn set_aside(mut self, root: &Path) -> Result<PathBuf, StageError> {
        self.wait_for_writes().await?;
        self.join_checkpoint().await?;

        let parent = root.join(layout::ASIDE);
        Ok(layout::move_staged_to(&parent, &self.dir, self.key, self.move_id).await?)
    }
}
