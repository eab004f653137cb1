//! Maintenance outside the append path: trimming, retention and closing.
//!
//! Invariants: nothing here delays an append for longer than trimming an idle log takes.

use super::index::{footer_at, write_footer};
use super::{Segment, State, Store};
use crate::disk::{self, DiskFile};
use crate::error::StorageError;
use crate::format::segment::{Owner, file_name};
use crate::limits::{PAGE_BYTES, SEAL_AT_CLOSE_BYTES};
use crate::removal::{self, Tombstone};
use futures::future::LocalBoxFuture;
use glommio::sync::Permit;
use narad_core::ids::{Offset, WallMs};
use narad_core::manifest::SegmentId;
use std::path::{Path, PathBuf};
use std::rc::{Rc, Weak};

impl State {
    /// The active segment and the length that a trim leaves of its file, if space is reserved
    /// beyond that.
    fn trimmed_len(&self) -> Option<(SegmentId, u64)> {
        let active = self.active_segment()?;
        let len = footer_at(active.totals.len);
        (self.preallocation.end() > len).then_some((active.id, len))
    }
}

impl Store {
    /// Frees the space that a move reserved after its last segment.
    pub(crate) async fn trim_copied(self: &Rc<Self>) -> Result<(), StorageError> {
        let last = {
            let state = self.state.borrow();
            state
                .sealed()
                .last()
                .map(|segment| (segment.id, segment.totals.len))
        };
        let Some((id, len)) = last else { return Ok(()) };

        // A small copy ends with its footer already.
        let path = self.path_of(id);
        let trimmed_len = footer_at(len) + PAGE_BYTES;
        let is_trimmed = move || Ok(path.metadata().is_ok_and(|file| file.len() == trimmed_len));
        if disk::blocking("look at", &self.dir, is_trimmed).await? {
            return Ok(());
        }

        self.ensure_index(id, &|_| false).await?;
        let index = match self.state.borrow().segment(id) {
            Some(segment) if segment.unindexed == 0 => segment.index.clone(),
            // It is gone, or its footer has just been written.
            Some(_) | None => return Ok(()),
        };

        if let Some(file) = self.segment_file(id).await? {
            write_footer(&file, self.ident(id).seed(), len, &index).await?;
        }
        Ok(())
    }

    /// Omits segments below `start`, which retention may be removing.
    pub(crate) fn durable_files(&self, start: Offset) -> Vec<(PathBuf, u64)> {
        let state = self.state.borrow();
        state
            .segments
            .iter()
            .filter(|s| s.totals.end > start || s.id.base >= start)
            .map(|s| (self.path_of(s.id), s.totals.len))
            .collect()
    }

    pub(crate) fn activity(&self) -> u64 {
        let state = self.state.borrow();
        state.work.appends + state.work.reads + state.meta.generation()
    }

    pub(crate) fn holds_resources(&self) -> bool {
        let state = self.state.borrow();
        state.trimmed_len().is_some()
            || !state.read_aheads.is_empty()
            || !state.pieces.is_empty()
            || !state.cache.is_empty()
            || state.segments.iter().any(Segment::is_open)
            || self.has_open_files()
    }

    /// Releases reserved space, memory and open files; appends may continue afterwards.
    pub(crate) async fn trim(self: &Rc<Self>) -> Result<(), StorageError> {
        let Ok(_permit) = self.write_lock.acquire_permit(1).await else {
            unreachable!("the writer's lock is never closed");
        };
        self.wait_for_preallocation().await;
        let active = self.state.borrow().trimmed_len();
        if let Some((id, len)) = active
            && let Some(file) = self.segment_file(id).await?
        {
            file.truncate(len).await?;
            file.sync().await?;
            self.state.borrow_mut().restart_space(len);
        }
        let mut state = self.state.borrow_mut();
        state.read_aheads.clear();
        state.pieces = Default::default();
        state.cache.clear();
        drop(state);
        self.close_files();
        Ok(())
    }

    /// For a WAL, which never reads an entry again that is done.
    pub(crate) fn drop_cache_if_all_done(&self) {
        let mut state = self.state.borrow_mut();
        if state.meta.frontier() >= state.meta.durable() {
            state.cache.clear();
        }
    }

    /// Drops the file handles. Operations in flight keep theirs, and later ones reopen the files.
    pub(crate) fn close_files(&self) {
        for segment in &mut self.state.borrow_mut().segments {
            segment.close();
        }
        *self.meta_file.borrow_mut() = None;
    }

    pub(crate) fn has_open_files(&self) -> bool {
        let open = self
            .state
            .borrow()
            .segments
            .iter()
            .any(|s| s.file.is_some());
        open || self.meta_file.borrow().is_some()
    }

    /// Stops appends, waits for those in flight, and saves the list and the meta file.
    pub(crate) fn close(self: &Rc<Self>) -> LocalBoxFuture<'_, Result<(), StorageError>> {
        Box::pin(async move {
            let earlier_reason = {
                let mut state = self.state.borrow_mut();
                let earlier_reason = state.closed.clone();
                state.closed.get_or_insert_with(|| "closed".into());
                earlier_reason
            };
            self.quiesce().await;
            if earlier_reason.is_some() {
                // The log was closed or stopped before, so nothing more is written.
                return Ok(());
            }

            // Trim first: it may free the space that the list and the meta file need.
            self.trim().await?;
            self.save_active_index().await;
            if !self.state.borrow().segments.is_empty() {
                self.persist_list().await?;
            }
            if self.state.borrow().meta.durable().0 > 0 || self.state.borrow().meta.generation() > 0
            {
                self.persist_meta().await?;
                *self.meta_file.borrow_mut() = None;
            }

            self.waiters.wake_all();
            Ok(())
        })
    }

    /// Seals a partition's large active segment, so that the next start finds its index.
    async fn save_active_index(&self) {
        let is_worth_sealing =
            |active: &Segment| active.totals.len >= SEAL_AT_CLOSE_BYTES && !active.index.is_empty();
        let is_due = self
            .state
            .borrow()
            .active_segment()
            .is_some_and(is_worth_sealing);

        if is_due && matches!(self.owner, Owner::Partition(_)) {
            self.state.borrow_mut().seal_active();
            self.write_footers().await;
            self.close_files();
        }
    }

    /// Closes without saving or trimming.
    pub(crate) async fn abandon(self: &Rc<Self>) {
        self.state
            .borrow_mut()
            .closed
            .get_or_insert_with(|| "closed".into());
        self.quiesce().await;
        self.close_files();
        self.waiters.wake_all();
    }

    /// Guards work that may outlive a close, after which the files may be deleted or reopened.
    pub(crate) fn ensure_open(&self) -> Result<(), StorageError> {
        match &self.state.borrow().closed {
            None => Ok(()),
            Some(reason) => Err(StorageError::Closed {
                path: self.dir.clone(),
                reason: reason.clone(),
            }),
        }
    }

    /// Waits until the log has no I/O in flight, even after a failure, because the next open writes
    /// to the same files.
    pub(crate) async fn quiesce(self: &Rc<Self>) {
        drop(self.lock_retention().await);
        self.until_idle().await;
        self.until_list_written().await;
        self.wait_for_preallocation().await;
        for lock in [
            &self.write_lock,
            &self.journal_lock,
            &self.meta_lock,
            &self.list_lock,
        ] {
            let Ok(_permit) = lock.acquire_permit(1).await else {
                unreachable!("the locks of a log are never closed");
            };
        }
    }

    pub(super) async fn lock_retention(&self) -> Permit<'_> {
        let Ok(permit) = self.retention_lock.acquire_permit(1).await else {
            unreachable!("the locks of a log are never closed");
        };
        permit
    }

    /// See [`crate::Log::retain`].
    pub(crate) async fn retain(
        self: &Rc<Self>,
        stored_before: Option<WallMs>,
        max_bytes: Option<u64>,
        below: Offset,
    ) -> Result<u64, StorageError> {
        let retention_permit = self.lock_retention().await;
        self.ensure_open()?;
        self.seal_if_old(stored_before).await;

        let (expired_segments, deleted_records) = {
            let mut state = self.state.borrow_mut();
            let floor = state.pinned_from().min(below);
            let sealed_count = state.sealed().len();
            let expired = state
                .expiring(stored_before, max_bytes, floor)
                .iter()
                .take(sealed_count);

            let start = expired.clone().fold(state.meta.start(), |start, segment| {
                start.max(segment.totals.end)
            });
            let compacted_offsets: u64 = expired
                .clone()
                .map(|segment| segment.removed(state.meta.start()))
                .sum();
            let expired_segments: Vec<SegmentId> = expired.map(|segment| segment.id).collect();
            let deleted_records =
                (start.0 - state.meta.start().0).saturating_sub(compacted_offsets);

            if !expired_segments.is_empty() {
                assert!(
                    start <= floor.max(state.meta.start()),
                    "retention deletes records that are still needed"
                );
                state.meta.delete_below(start);
            }
            (expired_segments, deleted_records)
        };
        if expired_segments.is_empty() {
            return Ok(0);
        }

        // The new start is durable before any file is deleted, so recovery treats files below it as
        // leftovers.
        self.persist_meta().await?;
        let expired_segments = self.detach(&expired_segments);
        let tombstones = self.unlink_segments(expired_segments).await?;

        // On a full disk the list cannot be written until the segments are freed; it may lag.
        let list_result = self
            .persist_list()
            .await
            .or_else(|error| if error.is_full() { Ok(()) } else { Err(error) });

        // Only tombstones remain, which no other task uses.
        drop(retention_permit);
        remove_tombstones(tombstones).await?;
        list_result.map(|()| deleted_records)
    }

    /// Seals an expired active segment, so that retention can empty an idle log.
    async fn seal_if_old(self: &Rc<Self>, stored_before: Option<WallMs>) {
        if let Some(min) = stored_before {
            self.seal_if(|state, active| state.aged_from(active) < min)
                .await;
        }
    }

    /// Seals the active segment between two groups, if `wanted` holds at that point.
    pub(crate) async fn seal_if(self: &Rc<Self>, wanted: impl Fn(&State, &Segment) -> bool) {
        if self.seal_in_memory_if(wanted).await {
            self.schedule_list_write();
        }
    }

    /// As [`Self::seal_if`], but writes neither the footer nor the list. Returns whether it sealed.
    pub(crate) async fn seal_in_memory_if(
        self: &Rc<Self>,
        wanted: impl Fn(&State, &Segment) -> bool,
    ) -> bool {
        let Ok(_permit) = self.write_lock.acquire_permit(1).await else {
            return false;
        };
        self.wait_for_preallocation().await;

        // The borrow is a shared one, because `wanted` may borrow the state too.
        let is_wanted = {
            let state = self.state.borrow();
            let active = state.active_segment();
            state.closed.is_none() && active.is_some_and(|active| wanted(&state, active))
        };
        if is_wanted {
            self.state.borrow_mut().seal_active();
        }
        is_wanted
    }

    pub(super) fn detach(&self, gone: &[SegmentId]) -> Vec<DetachedSegment> {
        let gone: std::collections::BTreeSet<_> = gone.iter().copied().collect();
        let mut state = self.state.borrow_mut();
        debug_assert!(
            state
                .active_segment()
                .is_none_or(|active| !gone.contains(&active.id)),
            "the active segment is removed"
        );

        state.stored.retain(|id, _| !gone.contains(id));
        state.losses.retain(|id, _| !gone.contains(id));
        state
            .read_aheads
            .retain(|reader| !gone.contains(&reader.segment));

        let detached = state.segments.extract_if(.., |s| gone.contains(&s.id));
        detached
            .map(|segment| (segment.id, segment.file.as_ref().map(Rc::downgrade)))
            .collect()
    }

    /// Durably unlinks these segments and returns their tombstones. A file that is being read gets
    /// none: its space is freed at once when the reader closes it.
    pub(super) async fn unlink_segments(
        &self,
        gone: Vec<DetachedSegment>,
    ) -> Result<Vec<Tombstone>, StorageError> {
        let mut tombstones = Vec::new();
        for (id, file) in gone {
            debug_assert!(
                self.state.borrow().segment(id).is_none(),
                "a segment of the log is deleted"
            );

            let path = self.path_of(id);
            if file.is_some_and(|file| file.strong_count() > 0) {
                disk::remove_file(&path).await?;
            } else {
                tombstones.extend(removal::rename_to_tombstone(&path).await?);
            }
        }
        disk::sync_dir(&self.dir).await?;
        Ok(tombstones)
    }

    /// Deletes one sealed segment at any position, for a WAL segment whose entries are all done.
    pub(crate) fn remove_sealed(
        self: &Rc<Self>,
        id: SegmentId,
        start: Offset,
    ) -> LocalBoxFuture<'_, Result<(), StorageError>> {
        Box::pin(async move {
            {
                let mut state = self.state.borrow_mut();
                assert!(
                    state.active_segment().is_none_or(|active| active.id != id),
                    "active segment removed"
                );
                state.meta.raise_start(start);
            }
            // Save the durable end, so that offsets are not reused even if no segment remains.
            self.persist_meta().await?;
            let gone = self.detach(&[id]);
            self.until_list_written().await;
            self.persist_list().await?;
            remove_tombstones(self.unlink_segments(gone).await?).await
        })
    }

    /// As [`Self::remove_sealed`], but moves the file to `dir`. Returns its path, or `None` if
    /// another task is removing the segment.
    pub(crate) async fn set_sealed_aside(
        self: &Rc<Self>,
        id: SegmentId,
        dir: &Path,
    ) -> Result<Option<PathBuf>, StorageError> {
        self.persist_meta().await?;
        if self.detach(&[id]).is_empty() {
            return Ok(None);
        }
        // Until the rename, a restart finds the segment and its lost entries again.
        let to = dir.join(file_name(id));
        disk::rename(&self.path_of(id), &to).await?;
        self.until_list_written().await;
        self.persist_list().await?;
        Ok(Some(to))
    }
}

/// A segment dropped from the state, and its file handle, which a reader may still hold.
pub(super) type DetachedSegment = (SegmentId, Option<Weak<DiskFile>>);

pub(super) fn remove_tombstones(
    tombstones: Vec<Tombstone>,
) -> LocalBoxFuture<'static, Result<(), StorageError>> {
    Box::pin(async move {
        for tombstone in tombstones {
            tombstone.remove().await?;
        }
        Ok(())
    })
}
