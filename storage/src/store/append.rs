//! The append path: group commit by a single writer task.
//!
//! An append is confirmed only after a sync, and one sync for each append would limit a log to the
//! disk's sync rate. So appends wait in a queue, and the writer takes the waiting appends as one
//! *group* that shares a sync. There is no timer: the next group collects while the current group
//! is being written, so groups grow with the load.
//!
//! ```text
//!   submit --> queue --> write_group --+-- durable ---> complete: make visible, then confirm
//!   (assigns             (reserve,     +-- no space --> refuse:   fail the queue, stay open
//!    offsets)             write, sync) +-- I/O error -> stop:     fail the queue, close the log
//! ```
//!
//! Three rules protect confirmed records:
//!
//! * Only one group is in flight. Otherwise a later group could be confirmed while an earlier group
//!   is torn, and recovery would erase both.
//! * Each group starts on a new physical sector. A power cut can destroy a sector that is being
//!   written, so a sector with confirmed bytes is never written again.
//! * After a failed write or sync, the log takes no appends until it is reopened. The contents of
//!   the file are unknown then, and a later successful sync would not prove that the earlier bytes
//!   reached the disk. Only recovery can find out what the file holds.
//!
//! Space is prepared in two ways. To *reserve* or *preallocate* space is to allocate disk blocks
//! without writing them (`space.rs`). A *fill* writes zeros to reserved space ahead of small
//! appends, because an overwrite is cheaper to sync than a first write (`fill.rs`).
//!
//! The tests are `power.rs` and `faults.rs` in `tests/disk`.

use super::cache::CachedFrame;
use super::group::{GroupPosition, Layout};
use super::group_writer::{Dispatch, SyncMode, WrittenGroup};
use super::queued::{AppendedRange, QueuedAppend, Submission, has_extras, raise_mark};
use super::{Segment, State, Store};
use crate::disk::{self, DiskFile, PriorityWrite};
use crate::error::{AppendError, StorageError};
use crate::format::batch::Batch;
use crate::format::crc;
use crate::format::list::{IndexPoint, Totals};
use crate::limits::{
    FIRST_EXTENT_BYTES, GROUP_BYTES, INDEX_STEP_BYTES, MAX_FRAME_PAYLOAD_BYTES, MAX_FRAME_RECORDS,
    PROMPT_AFTER_RECORDS,
};
use narad_core::ids::{Offset, Origin};
use narad_core::manifest::SegmentId;
use narad_hooks::tasks;
use std::rc::Rc;
use std::sync::Arc;

/// The reason why a group did not become durable.
pub(crate) enum GroupError {
    /// The disk has no room. Nothing was written, so the log can stay open.
    Full { needed: u64, available: u64 },
    /// An I/O error. Any part of the group may have been written, so the log must stop.
    Failed(StorageError),
}

impl From<StorageError> for GroupError {
    fn from(error: StorageError) -> Self {
        Self::Failed(error)
    }
}

impl Store {
    /// Assigns offsets to a batch and queues it. The returned receiver completes when the batch is
    /// durable or has failed. Dropping the receiver does not cancel the append. An empty batch has
    /// nothing to wait for, and gets no receiver.
    ///
    /// `origin` names the ingress WAL that sent the batch, and the sequence number of its last
    /// record there. The log keeps the highest number from each WAL as a *deduplication mark*, by
    /// which a repeated batch is recognised.
    pub(crate) fn submit(
        self: &Rc<Self>,
        batch: Batch,
        origin: Option<Origin>,
    ) -> Result<Submission, AppendError> {
        let mut state = self.state.borrow_mut();
        state.check_open()?;

        // An appended frame must hold at least one record, so an empty batch is not written.
        if batch.is_empty() {
            let end = state.queue.next();
            return Ok((AppendedRange { base: end, end }, None));
        }

        // A batch becomes one frame. Readers treat a frame beyond the format's limits as damage, so
        // such a batch would be confirmed and then be unreadable. The limit on a single record is a
        // setting, not a limit of the format.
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

        // The new task may start to run inside `spawn`, and it borrows the state. The task is
        // detached because a caller that gives up must not cancel a group that others share.
        drop(state);
        if needs_writer {
            tasks::spawn(self.clone().run_writer()).detach();
        }
        Ok(submission)
    }

    /// Writes the queued appends group by group, until none is left.
    async fn run_writer(self: Rc<Self>) {
        let mut dispatch = Dispatch::AfterTurn;
        loop {
            // The lock is released after each group, so that a busy log can still be sealed.
            // Acquiring fails only on a closed semaphore, and nothing closes this one.
            let Ok(_permit) = self.write_lock.acquire_permit(1).await else {
                return;
            };

            // Let the callers that the previous group confirmed submit their next batches. Without
            // this yield, callers would split into two sets that take turns, and each sync would
            // serve only one set.
            glommio::executor().yield_now().await;

            let mut group = self.state.borrow_mut().take_group(&self.options);
            if group.is_empty() {
                // `take_group` has marked the writer as stopped, so the next `submit` starts a new
                // writer. Wake the tasks that wait for the queue to become idle.
                self.waiters.wake_all();
                return;
            }

            let began = std::time::Instant::now();
            let written = self.write_group(&mut group, dispatch).await;
            let duration = began.elapsed();
            self.state.borrow_mut().fill.time_group(began, duration);

            // The disk would be idle while this group's answers are built and sent. A lone client's
            // next call finds this writer ended, so it does not pay for the prompt way.
            let record_count: usize = group.iter().map(|append| append.batch.len()).sum();
            dispatch = match record_count >= PROMPT_AFTER_RECORDS {
                true => Dispatch::Prompt,
                false => Dispatch::AfterTurn,
            };

            match written {
                Ok((place, written)) => self.complete(group, &place, written),
                Err(GroupError::Full { needed, available }) => {
                    self.refuse(group, needed, available);
                }
                Err(GroupError::Failed(error)) => self.stop(error.to_string(), group),
            }
        }
    }

    /// Writes a group and makes it durable. The group is not visible to readers yet.
    async fn write_group(
        self: &Rc<Self>,
        group: &mut [QueuedAppend],
        dispatch: Dispatch,
    ) -> Result<(GroupPosition, WrittenGroup), GroupError> {
        let group_bytes: usize = group.iter().map(QueuedAppend::room).sum();
        let place = self
            .place_group(group[0].base, group_bytes as u64, has_extras(group))
            .await?;

        // The waits below need the end of the layout, so the layout comes first. A fill may advance
        // `filled_end` meanwhile, but a value that is too low only costs some padding.
        let filled_end = self.state.borrow().fill.written_end();
        let layout = Layout::of(group, &place, filled_end, self.options.io_chunk_bytes);
        let end = place.pos + layout.end as u64;

        // Reserve the space first. A full disk then refuses the group cleanly, whereas a write that
        // ran out of space halfway would stop the log.
        self.reserve(&place, end).await?;

        // A background task writes zeros ahead of the log. If zeros for this range were still in
        // flight, they could land after the group and erase it.
        self.wait_for_fill(end).await;
        if let Some(error) = self.state.borrow_mut().fill.take_error() {
            return Err(error.into());
        }

        let previous_digest = self.digest_before(&place);

        // Both guards must live until the group is durable. The first makes throttled copies yield
        // the disk, and the second tells other logs that there is a group to share a flush with.
        let _priority = PriorityWrite::begin();
        let flight = place.file.begin_flight();

        // A shared flush empties the disk's cache, but does not commit this file's metadata. That
        // is enough only if the group overwrites synced zeros. Anywhere else, a power cut could
        // leave the extent marked as unwritten, and the confirmed group would read as zeros.
        let is_zeroed = self.state.borrow().fill.is_zeroed(place.pos..end);
        let shares_sync = is_zeroed && flight.has_company();
        let sync_mode = if shares_sync {
            SyncMode::Deferred
        } else {
            SyncMode::WithWrite
        };
        let written = self
            .write_frames(group, &place, layout, previous_digest, sync_mode, dispatch)
            .await?;
        self.state.borrow_mut().work.prompt_groups += u64::from(dispatch == Dispatch::Prompt);

        if shares_sync {
            place.file.sync_overwrites().await?;
            self.state.borrow_mut().work.shared_syncs += 1;
        } else if !written.is_durable {
            place.file.sync().await?;
        }

        // Syncing a file does not make its name durable. Without this step, a power cut could lose
        // a new segment together with its confirmed records.
        if place.new_segment.is_some() {
            disk::sync_dir(&self.dir).await?;
        }
        Ok((place, written))
    }

    /// The digest of the segment's bytes before the group at `place`.
    fn digest_before(&self, place: &GroupPosition) -> u32 {
        if place.new_segment.is_some() {
            return 0;
        }

        let state = self.state.borrow();
        let totals = state.segments[state.segments.len() - 1].totals;

        // If the segment was written on a disk with smaller sectors, zeros lie between its end and
        // this group. The digest must include them, or it would not match a copy of the file.
        let gap = vec![0; (place.pos - totals.len) as usize];
        crc::append(totals.digest, &gap)
    }

    /// Chooses the segment and the position for a group. Seals the active segment if it cannot take
    /// the group, and creates a segment file if no segment is active.
    async fn place_group(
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
                // Extras (headers, due times and dedup ids) need format version 2. The version is
                // in the segment's header, which is never rewritten.
                let needs_newer_format = has_extras && !segment.totals.has_extras;
                // The successor of an empty segment would have the same base offset and file name.
                // This check is only defensive: a segment becomes active with its first group, and
                // recovery removes an empty last segment. So extras never follow an old header.
                let has_records = segment.totals.end > segment.id.base;

                (is_full || needs_newer_format) && has_records
            })
        };
        if needs_sealing {
            // This waits for both the fill and the preallocation. Zeros in flight could overwrite
            // the sealed segment's footer. A preallocation that ended later would also be counted
            // as space of the next segment.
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

            // Skip the rest of the last sector, which holds confirmed bytes.
            let pos = len.next_multiple_of(file.sector());
            return Ok(GroupPosition {
                file,
                pos,
                new_segment: None,
            });
        }

        let id = SegmentId {
            base,
            epoch: self.epoch,
        };

        // `reserve` checks the space too, but only after the file exists. Checking here avoids
        // creating an empty segment file on a disk that is already full.
        self.require_free_bytes(FIRST_EXTENT_BYTES.min(self.options.extent_bytes))
            .await?;

        // No record has been written yet, so running out of space here need not stop the log.
        let to_group_error = |error: StorageError| {
            if error.is_full() {
                GroupError::Full {
                    needed: frames_bytes,
                    available: 0,
                }
            } else {
                GroupError::Failed(error)
            }
        };

        if self.state.borrow().meta.generation() == 0 {
            // Allocate the meta file while there is room. Retention saves the meta file before it
            // deletes a segment, so without the file it could not free space on a full disk.
            self.open_meta_file().await.map_err(to_group_error)?;
        }

        let file = DiskFile::create(&self.path_of(id))
            .await
            .map_err(to_group_error)?;
        self.state.borrow_mut().restart_space(0);
        Ok(GroupPosition {
            file,
            pos: 0,
            new_segment: Some(id),
        })
    }

    /// Makes a durable group visible to readers, and confirms its appends. There is no await here,
    /// so no other task can see a partly updated state.
    fn complete(
        self: &Rc<Self>,
        group: Vec<QueuedAppend>,
        place: &GroupPosition,
        written: WrittenGroup,
    ) {
        let mut guard = self.state.borrow_mut();
        let state = &mut *guard;
        debug_assert_eq!(
            group[0].base,
            state.meta.durable(),
            "a group continues the log"
        );
        debug_assert_eq!(
            written.positions.len(),
            group.len(),
            "every append was written"
        );

        // A new segment joins the log only now. If it had joined before the write, the segment list
        // or a move could have named a file that was not durable.
        if let Some(id) = place.new_segment {
            state.segments.push(Segment {
                id,
                totals: Totals::empty(id.base),
                index: Vec::new(),
                unindexed: 0,
                has_footer: false,
                is_being_indexed: false,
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

        // The tail keeps the latest raw file bytes for a move's target. The cache, below, keeps the
        // latest batches for consumers.
        state.tail.push(segment.id, place.pos, written.image);

        let mut senders = Vec::with_capacity(group.len());
        let mut content_bytes = 0;
        for (mut pending, pos) in group.into_iter().zip(&written.positions) {
            segment.add_frame(*pos, &pending);
            if let Some(origin) = pending.origin {
                raise_mark(&mut state.durable_marks, origin, pending.end());
            }
            state.work.appends += 1;
            content_bytes += pending.batch.bytes() as u64;
            senders.push(pending.done);

            if pending.batch.has_lost_memory() {
                // A large batch lends its buffer to the write, and gets it back only if no other
                // reference remains. The runtime normally drops its reference when the write ends.
                // If it has not, the batch has no bytes to cache. Readers expect the cache to reach
                // the durable end without a gap, so older frames go too.
                state.cache.clear();
                continue;
            }
            pending.batch.make_room_for_writes();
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

        // The calls below, including the callback, may borrow the state again.
        drop(guard);

        self.reserve_ahead(&place.file);
        self.fill_ahead(&place.file);
        if is_checkpoint_due {
            self.schedule_list_write();
        }

        // Confirm only after the state is updated, so that a caller can read its records as soon as
        // it has the confirmation. A send fails only if the caller has stopped waiting.
        for done in senders {
            let _ = done.send(Ok(()));
        }
        self.waiters.wake_all();

        let callback = self.on_durable.borrow().clone();
        if let Some(callback) = callback {
            (callback.0)(content_bytes);
        }
    }

    /// Fails a group for lack of space, and leaves the log open.
    ///
    /// The queued appends fail too, because their offsets follow the group's and would leave a gap.
    fn refuse(&self, group: Vec<QueuedAppend>, needed: u64, available: u64) {
        let mut state = self.state.borrow_mut();
        let waiting = state.queue.take_all();
        // Take back the offsets and deduplication marks of the failed appends. If the marks stayed,
        // a retry would be dropped as a duplicate of records that were never written.
        state.restart_queue();

        // Ending the borrow here and in `stop` is only a precaution. Waking a task schedules it,
        // but does not run it.
        drop(state);

        for pending in group.into_iter().chain(waiting) {
            let _ = pending
                .done
                .send(Err(AppendError::Full { needed, available }));
        }
    }

    /// Stops the log until it is reopened, and fails `group` and all queued appends. The outcome of
    /// `group` is unknown: recovery keeps its frames if they reached the disk intact.
    pub(super) fn stop(&self, reason: String, group: Vec<QueuedAppend>) {
        tracing::error!(
            dir = %self.dir.display(), %reason,
            "log stopped after a storage failure; appends fail until the node has reopened it, \
             which it retries. Check the disk"
        );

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
    /// Takes the next group from the queue. If the group is empty, the writer must exit.
    fn take_group(&mut self, options: &crate::Options) -> Vec<QueuedAppend> {
        // A group is never split between segments. A group of the usual size could therefore make
        // a segment much longer than retention by size allows.
        let max_bytes = match self.size_limit {
            Some(_) => self.segment_bytes(options).min(GROUP_BYTES as u64) as usize,
            None => GROUP_BYTES,
        };
        self.queue.next_group(max_bytes)
    }

    /// Resets the queue's next offset and marks to the durable state. The queue must be empty.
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
    /// Adds a durable frame at file position `pos` to the index and the totals.
    fn add_frame(&mut self, pos: u64, pending: &QueuedAppend) {
        // The index point needs the latest time before this frame, so the totals change afterwards.
        push_point(
            &mut self.index,
            IndexPoint {
                base: pending.base,
                pos,
                time_before: self.totals.last_time,
            },
        );

        let totals = &mut self.totals;
        totals.end = pending.end();
        totals.records += pending.batch.len() as u64;
        totals.first_time = totals.first_time.min(pending.batch.encoding().first_time);
        totals.has_extras |= pending.batch.encoding().has_extras;
        totals.has_ids |= pending.batch.has_ids();

        // The *due stamp* at the end of a frame holds its records' latest due time. A scan takes
        // due times only from stamps, and these totals must equal those that a scan computes.
        if pending.batch.has_due_stamp() {
            totals.last_due = totals.last_due.max(pending.batch.last_due());
        }
        totals.last_time = totals.last_time.max(pending.batch.last_time());
    }
}

/// Adds a point to a sparse index, unless it is within [`INDEX_STEP_BYTES`] of the previous point.
/// The size of the index thus depends on the segment's length, and not on its number of frames.
pub(crate) fn push_point(index: &mut Vec<IndexPoint>, point: IndexPoint) {
    if index
        .last()
        .is_none_or(|last| point.pos - last.pos >= INDEX_STEP_BYTES)
    {
        index.push(point);
    }
}
