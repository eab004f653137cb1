//! Appending: the queue, and the single writer that merges queued batches into group writes.
//!
//! Invariants: one group is in flight at a time. A group starts on a fresh physical sector, so a
//! sector with acked bytes is never rewritten. Nothing is acked before the sync that covers it.
//! After a failed write or sync nothing is written until the log is reopened.

use super::cache::CachedFrame;
use super::group::{GroupPosition, Layout, WrittenGroup};
use super::queued::{AppendedRange, QueuedAppend, Submission, has_extras, raise_mark};
use super::{Segment, State, Store};
use crate::disk::{self, DiskFile, PriorityWrite};
use crate::error::{AppendError, StorageError};
use crate::format::batch::Batch;
use crate::format::list::{IndexPoint, Totals};
use crate::limits::{
    FIRST_EXTENT_BYTES, GROUP_BYTES, INDEX_STEP_BYTES, MAX_FRAME_PAYLOAD_BYTES, MAX_FRAME_RECORDS,
};
use narad_core::ids::{Offset, Origin};
use narad_core::manifest::SegmentId;
use std::rc::Rc;
use std::sync::Arc;

/// The reason why a group did not become durable.
pub(crate) enum GroupError {
    /// Nothing was written: there is no room.
    Full { needed: u64, available: u64 },
    /// Any part of the group may have been written.
    Failed(StorageError),
}

impl From<StorageError> for GroupError {
    fn from(error: StorageError) -> Self {
        Self::Failed(error)
    }
}

impl Store {
    /// Queues records; the receiver tells when they are durable.
    pub(crate) fn submit(
        self: &Rc<Self>,
        batch: Batch,
        origin: Option<Origin>,
    ) -> Result<Submission, AppendError> {
        let mut state = self.state.borrow_mut();
        state.check_open()?;
        if batch.is_empty() {
            let end = state.queue.next();
            return Ok((AppendedRange { base: end, end }, None));
        }

        let too_large = |bytes, limit| Err(AppendError::TooLarge { bytes, limit });
        if batch.len() > MAX_FRAME_RECORDS {
            return too_large(batch.len(), MAX_FRAME_RECORDS);
        }
        if batch.largest() > self.options.max_record_bytes {
            return too_large(batch.largest(), self.options.max_record_bytes);
        }
        let payload_len = batch.payload_len();
        if payload_len > MAX_FRAME_PAYLOAD_BYTES {
            return too_large(payload_len, MAX_FRAME_PAYLOAD_BYTES);
        }

        let submission = state.queue.push(batch, origin, self.options.queue_bytes)?;
        let needs_writer = state.queue.start_writer();
        drop(state);
        if needs_writer {
            glommio::spawn_local(self.clone().run_writer()).detach();
        }
        Ok(submission)
    }

    /// Writes the queued appends group by group, until none is left.
    async fn run_writer(self: Rc<Self>) {
        loop {
            let Ok(_permit) = self.write_lock.acquire_permit(1).await else {
                return;
            };
            // Let the callers that the last group answered append again, so that all of them share
            // the next group instead of alternating.
            glommio::executor().yield_now().await;

            let mut group = self.state.borrow_mut().take_group(&self.options);
            if group.is_empty() {
                self.waiters.wake_all();
                return;
            }

            let began = std::time::Instant::now();
            let written = self.write_group(&mut group).await;
            let duration = began.elapsed();
            self.state.borrow_mut().fill.time_group(began, duration);

            match written {
                Ok((place, written)) => self.complete(group, &place, written),
                Err(GroupError::Full { needed, available }) => {
                    self.refuse(group, needed, available);
                }
                Err(GroupError::Failed(error)) => self.stop(error.to_string(), group),
            }
        }
    }

    /// Writes a group and makes it durable, with the name of its segment if that is new.
    async fn write_group(
        self: &Rc<Self>,
        group: &mut [QueuedAppend],
    ) -> Result<(GroupPosition, WrittenGroup), GroupError> {
        let group_bytes: usize = group.iter().map(QueuedAppend::room).sum();
        let place = self
            .place(group[0].base, group_bytes as u64, has_extras(group))
            .await?;

        let filled_end = self.state.borrow().fill.written_end();
        let layout = Layout::of(group, &place, filled_end, self.options.io_chunk_bytes);
        let end = place.pos + layout.end as u64;
        self.reserve(&place, end).await?;

        // Zeros that are still on their way would overwrite the group.
        self.wait_for_fill(end).await;
        if let Some(error) = self.state.borrow_mut().fill.take_error() {
            return Err(error.into());
        }

        let digest_before = self.digest_before(&place);
        let _priority = PriorityWrite::begin();
        let flight = place.file.begin_flight();
        // A shared flush suffices only for an overwrite of synced zeros, which changes no metadata.
        let is_zeroed = self.state.borrow().fill.is_zeroed(place.pos..end);
        let shares_sync = is_zeroed && flight.has_company();
        let written = self
            .write_frames(group, &place, layout, digest_before, !shares_sync)
            .await?;

        // The group is durable before it is returned, because `complete` makes it visible.
        if shares_sync {
            place.file.sync_overwrites().await?;
            self.state.borrow_mut().work.shared_syncs += 1;
        } else if !written.durable {
            place.file.sync().await?;
        }

        if place.fresh.is_some() {
            disk::sync_dir(&self.dir).await?;
        }
        Ok((place, written))
    }

    /// Digest of the segment up to where a group begins.
    fn digest_before(&self, place: &GroupPosition) -> u32 {
        if place.fresh.is_some() {
            return 0;
        }
        let state = self.state.borrow();
        let totals = state.segments[state.segments.len() - 1].totals;
        // There is a gap if this disk's sector is larger than that of the disk that wrote the
        // segment.
        let gap = vec![0; (place.pos - totals.len) as usize];
        crc32c::crc32c_append(totals.digest, &gap)
    }

    /// Finds the segment for a group, sealing the active one when it is full, or of version 1 where
    /// the group needs 2.
    async fn place(
        self: &Rc<Self>,
        base: Offset,
        frames_bytes: u64,
        has_extras: bool,
    ) -> Result<GroupPosition, GroupError> {
        let needs_sealing = {
            let state = self.state.borrow();
            state.active_segment().is_some_and(|segment| {
                let is_full =
                    segment.totals.len + frames_bytes > state.segment_bytes(&self.options);
                (is_full || (has_extras && !segment.totals.has_extras))
                    && segment.totals.end > segment.id.base
            })
        };
        if needs_sealing {
            self.wait_for_preallocation().await;
            self.state.borrow_mut().seal_active();
            self.schedule_list_write();
        }

        let active = {
            let state = self.state.borrow();
            state
                .active_segment()
                .map(|segment| (segment.id, segment.totals.len))
        };
        if let Some((id, len)) = active {
            let Some(file) = self.segment_file(id).await? else {
                unreachable!("the active segment is never removed while the writer holds it");
            };
            let pos = len.next_multiple_of(file.sector());
            return Ok(GroupPosition {
                file,
                pos,
                fresh: None,
            });
        }

        let id = SegmentId {
            base,
            epoch: self.epoch,
        };
        self.require_free_bytes(FIRST_EXTENT_BYTES.min(self.options.extent_bytes))
            .await?;
        let to_group_error = |e: StorageError| match e.is_full() {
            true => GroupError::Full {
                needed: frames_bytes,
                available: 0,
            },
            false => GroupError::Failed(e),
        };

        if self.state.borrow().meta.generation() == 0 {
            // Reserve the meta file early, because retention must write it on a full disk.
            self.open_meta_file().await.map_err(to_group_error)?;
        }

        let file = DiskFile::create(&self.path_of(id))
            .await
            .map_err(to_group_error)?;
        self.state.borrow_mut().restart_space(0);
        Ok(GroupPosition {
            file,
            pos: 0,
            fresh: Some(id),
        })
    }

    /// Makes a durable group visible to readers, and answers its appends.
    fn complete(
        self: &Rc<Self>,
        group: Vec<QueuedAppend>,
        place: &GroupPosition,
        written: WrittenGroup,
    ) {
        let mut guard = self.state.borrow_mut();
        let state = &mut *guard;
        if let Some(id) = place.fresh {
            state.segments.push(Segment {
                id,
                totals: Totals::empty(id.base),
                index: Vec::new(),
                unindexed: 0,
                has_footer: false,
                file: Some(place.file.clone()),
            });
            state.active = true;
            state.list_writer.count_from(0);
        }

        let Some(segment) = state.segments.last_mut() else {
            unreachable!("a group was written to no segment");
        };
        let len = place.pos + written.len;
        segment.totals.digest = written.digest;
        state.work.writes += 1;
        state.work.syncs += 1;
        state.work.written_bytes += written.bytes;
        state.work.padding_bytes += written.padding as u64;
        segment.totals.len = len;
        state.tail.push(segment.id, place.pos, written.image);

        let mut senders = Vec::with_capacity(group.len());
        let mut content_bytes = 0;
        for (pending, pos) in group.into_iter().zip(&written.positions) {
            segment.add_frame(*pos, &pending);
            if let Some(origin) = pending.origin {
                raise_mark(&mut state.durable_marks, origin, pending.end());
            }
            state.work.appends += 1;
            content_bytes += pending.batch.bytes() as u64;
            senders.push(pending.done);
            if pending.batch.has_lost_memory() {
                // This frame cannot be cached, and the cache must have no gap.
                state.cache.clear();
                continue;
            }
            state.cache.push(CachedFrame {
                base: pending.base,
                bytes: pending.batch.memory(),
                batch: Arc::new(pending.batch),
            });
        }

        let end = segment.totals.end;
        let is_checkpoint_due = state.list_writer.is_due(len);
        state.meta.advance(end);
        state.fill.add_group(written.len, place.pos + written.end);
        drop(guard);

        self.reserve_ahead(&place.file);
        self.fill_ahead(&place.file);
        if is_checkpoint_due {
            self.schedule_list_write();
        }

        // The state is up to date first, so that a caller who is told finds its records.
        for done in senders {
            let _ = done.send(Ok(()));
        }
        self.waiters.wake_all();
        let callback = self.on_durable.borrow().clone();
        if let Some(callback) = callback {
            (callback.0)(content_bytes);
        }
    }

    /// Fails the group and all queued appends as full; none of them was written.
    fn refuse(&self, group: Vec<QueuedAppend>, needed: u64, available: u64) {
        let mut state = self.state.borrow_mut();
        let waiting = state.queue.take_all();
        state.restart_queue();
        drop(state);
        for pending in group.into_iter().chain(waiting) {
            let _ = pending
                .done
                .send(Err(AppendError::Full { needed, available }));
        }
    }

    /// Stops the log until it is reopened.
    pub(super) fn stop(&self, reason: String, group: Vec<QueuedAppend>) {
        tracing::error!(dir = %self.dir.display(), %reason, "log stopped");
        let mut state = self.state.borrow_mut();
        let waiting = state.queue.take_all();
        state.closed.get_or_insert(reason.clone());
        drop(state);
        for pending in group.into_iter().chain(waiting) {
            let _ = pending.done.send(Err(AppendError::Closed {
                reason: reason.clone(),
            }));
        }
        self.waiters.wake_all();
    }
}

impl State {
    fn take_group(&mut self, options: &crate::Options) -> Vec<QueuedAppend> {
        // A group lies in one segment, which retention by size needs to be short.
        let most = match self.size_limit {
            Some(_) => self.segment_bytes(options).min(GROUP_BYTES as u64) as usize,
            None => GROUP_BYTES,
        };
        self.queue.next_group(most)
    }

    /// Lets the next append follow the durable records. Nothing may be queued.
    pub(crate) fn restart_queue(&mut self) {
        self.queue
            .restart(self.meta.durable(), self.durable_marks.clone());
    }

    /// Closes the active segment to appends, without I/O.
    pub(crate) fn seal_active(&mut self) {
        self.active = false;
        self.preallocation.restart(0);
    }
}

impl Segment {
    fn add_frame(&mut self, pos: u64, pending: &QueuedAppend) {
        push_point(
            &mut self.index,
            IndexPoint {
                base: pending.base,
                pos,
                time_before: self.totals.last_time,
            },
        );
        let t = &mut self.totals;
        t.end = pending.end();
        t.records += pending.batch.len() as u64;
        t.first_time = t.first_time.min(pending.batch.encoding().first_time);
        t.has_extras |= pending.batch.encoding().has_extras;
        t.has_ids |= pending.batch.has_ids();
        if pending.batch.has_due_stamp() {
            t.last_due = t.last_due.max(pending.batch.last_due());
        }
        t.last_time = t.last_time.max(pending.batch.last_time());
    }
}

/// Adds a point to a sparse index when it is far enough from the last.
pub(crate) fn push_point(index: &mut Vec<IndexPoint>, point: IndexPoint) {
    if index
        .last()
        .is_none_or(|last| point.pos - last.pos >= INDEX_STEP_BYTES)
    {
        index.push(point);
    }
}
