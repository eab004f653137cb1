//! Restores a staging from its directory, after a restart or a failed write.
//!
//! The length of a segment file says nothing about what it holds, because space is preallocated and
//! writes end in any order. So only `staged.json` is trusted, which is saved after the bytes that
//! it describes are durable. Anything else is copied again from the source.

use super::Staging;
use super::segment::StagedSegment;
use crate::disk::{self, DiskFile};
use crate::error::StageError;
use crate::format::progress::{Progress, SegmentProgress};
use crate::format::segment::{file_name, parse_file_name};
use crate::layout::{self, ACKED_FILE, LIST_FILE, META_FILE};
use crate::limits::MAX_STAGED_FILE_BYTES;
use std::collections::BTreeSet;
use std::path::Path;

impl Staging {
    /// Reopens the segments that the saved progress describes, and removes stale files.
    pub(super) async fn resume(&mut self) -> Result<(), StageError> {
        let path = self.dir.join(layout::STAGED_FILE);
        let names = disk::list_dir(&self.dir).await?;
        if names.is_empty() {
            return Ok(());
        }

        let mut progress = match disk::read_small(&path, MAX_STAGED_FILE_BYTES).await? {
            Some(bytes) => Progress::decode(&path, &bytes)?,
            None => Progress::default(),
        };

        let saved_ids: BTreeSet<_> = progress.segments.iter().map(|saved| saved.id()).collect();
        for name in &names {
            let is_stale = match parse_file_name(name) {
                // If this segment stayed, the installed log could recover its unverified bytes.
                Some(id) => !saved_ids.contains(&id),
                // The small files are left from an install that was abandoned or rolled back. The
                // next install assumes that it creates them, and must not inherit their contents.
                None => {
                    [LIST_FILE, META_FILE, ACKED_FILE].contains(&name.as_str())
                        || Path::new(name).extension().is_some_and(|e| e == "tmp")
                }
            };
            if is_stale {
                disk::remove_file(&self.dir.join(name)).await?;
            }
        }

        progress.segments.sort_by_key(SegmentProgress::id);
        progress.segments.dedup_by_key(|saved| saved.id());
        let names = BTreeSet::from_iter(names);
        for saved in &progress.segments {
            // A segment whose file is missing or too short must be copied again. Its saved digest
            // would match the source although the bytes are gone.
            if names.contains(&file_name(saved.id())) {
                self.resume_segment(saved).await?;
            }
        }

        self.marks = progress.marks();
        self.forget_dropped_frames();
        Ok(())
    }

    async fn resume_segment(&mut self, saved: &SegmentProgress) -> Result<(), StageError> {
        let id = saved.id();
        let file = DiskFile::open(&self.dir.join(file_name(id))).await?;
        if file.len()? < saved.totals().len {
            return Ok(());
        }

        let mut segment = StagedSegment::resume(self.ident(id), file, saved.totals()).await?;
        if let Some((len, digest)) = saved.staged {
            segment.resume_inside_group(len, digest).await?;
        }

        // The previous segment is now known not to be the last.
        if let Some(previous) = self.segments.last_mut()
            && previous.close_if_trimmed().await
        {
            self.open_segments.remove(&previous.id());
        }
        self.segments.push(segment);
        self.open_segments.insert(id);

        self.close_all_but_last(1);
        Ok(self.wait_for_room().await?)
    }
}
