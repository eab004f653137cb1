//! The sparse index of a segment, read from its footer or rebuilt by a scan.
//!
//! After a restart, the index of the active segment begins where recovery began its scan. Reads
//! from there on need nothing more. The first read of an older record scans the rest. If the
//! segment is sealed before that, its footer is *partial*: one point at position 0 stands for the
//! front. No frame lies there, and a reader that takes it for an ordinary point finds every record.
//!
//! Invariants: an index only says where to start reading. A missing or damaged footer costs a scan,
//! never a record.

use super::append::push_point;
use super::scanning::scan_file;
use super::{Segment, Store};
use crate::disk::{self, DiskFile};
use crate::error::StorageError;
use crate::format::list::{IndexPoint, Totals, decode_footer, encode_footer, footer_len};
use crate::limits::{IO_CHUNK_BYTES, PAGE_BYTES};
use crate::scan::ScanEvent;
use narad_core::ids::{Offset, WallMs};
use narad_core::manifest::SegmentId;
use narad_hooks::tasks;
use std::rc::Rc;

/// Where a sealed segment's footer begins.
pub(crate) const fn footer_at(durable_len: u64) -> u64 {
    durable_len.next_multiple_of(PAGE_BYTES)
}

/// Writes the footer of a sealed segment, trims the file to it and syncs it.
pub(crate) async fn write_footer(
    file: &DiskFile,
    seed: u32,
    durable_len: u64,
    points: &[IndexPoint],
) -> Result<(), StorageError> {
    let bytes = disk::buffer_of(&encode_footer(seed, durable_len, points), PAGE_BYTES);
    let at = footer_at(durable_len);
    let end = at + bytes.len() as u64;
    file.write(bytes, at).await?;
    file.truncate(end).await?;
    file.sync().await
}

impl Segment {
    /// The points for this segment's footer, if it lacks any that are in memory.
    pub(super) fn unsaved_footer(&self) -> Option<Vec<IndexPoint>> {
        if self.has_footer || self.index.is_empty() {
            return None;
        }

        // What is left of a lost tail lies where the footer would go.
        if self.totals.missing > 0 {
            return None;
        }

        let front = (self.unindexed > 0).then_some(IndexPoint {
            base: self.id.base,
            pos: 0,
            time_before: WallMs(0),
        });
        Some(front.into_iter().chain(self.index.clone()).collect())
    }

    /// Whether [`Self::close`] would release anything.
    pub(super) fn is_open(&self) -> bool {
        self.file.is_some() || (self.has_footer && !self.index.is_empty())
    }

    /// Drops the file, and an index that its footer can restore. A TiB has 384 MiB of indexes.
    pub(super) fn close(&mut self) {
        self.file = None;
        self.drop_saved_index();
    }

    pub(super) fn drop_saved_index(&mut self) {
        if self.has_footer && !self.is_being_indexed {
            self.index = Vec::new();
            self.unindexed = self.totals.len;
        }
    }
}

impl Store {
    /// Loads or rebuilds the index, unless its first point `is_early_enough` for the caller.
    pub(crate) async fn ensure_index(
        self: &Rc<Self>,
        id: SegmentId,
        is_early_enough: &dyn Fn(&IndexPoint) -> bool,
    ) -> Result<(), StorageError> {
        let is_lacking = || {
            self.state.borrow().segment(id).is_some_and(|segment| {
                segment.unindexed > 0 && !segment.index.first().is_some_and(is_early_enough)
            })
        };

        let loading = async {
            self.load_footer(id).await?;
            if !is_lacking() {
                return Ok(());
            }

            // The previous holder may have scanned this segment, and written its footer.
            let guard = self.index_scan_lock.clone().lock_owned().await;
            self.load_footer(id).await?;
            if !is_lacking() {
                return Ok(());
            }

            // The scan outlives its caller. Callers with a timeout would begin it again for ever.
            let store = self.clone();
            let scan = tasks::spawn(async move {
                let _guard = guard;
                store.set_being_indexed(id, true);
                let outcome = store.scan_index(id).await;
                store.set_being_indexed(id, false);
                outcome
            });
            scan.detach().await.expect("nothing cancels the scan")
        };

        // A segment that was deleted meanwhile needs no index, and its errors mean nothing.
        match loading.await {
            Err(_) if self.is_gone(id) => Ok(()),
            outcome => outcome,
        }
    }

    /// Gives a sealed segment without an index that of its footer, if it has an intact one.
    async fn load_footer(&self, id: SegmentId) -> Result<(), StorageError> {
        let len = {
            let state = self.state.borrow();
            let sealed = state.position_of(id).and_then(|at| state.sealed().get(at));
            match sealed {
                Some(segment) if segment.index.is_empty() => segment.totals.len,
                Some(_) | None => return Ok(()),
            }
        };
        let Some(file) = self.readable_segment_file(id).await? else {
            return Ok(());
        };
        let points = self.read_footer(&file, self.ident(id).seed(), len).await?;

        let mut state = self.state.borrow_mut();
        let segment = state
            .segment_mut(id)
            .filter(|segment| segment.index.is_empty());
        if let Some((segment, mut points)) = segment.zip(points) {
            segment.unindexed = 0;
            if let [IndexPoint { pos: 0, .. }, first_frame, ..] = points[..] {
                segment.unindexed = first_frame.pos.min(len);
                points.remove(0);
            }
            segment.index = points;
            segment.has_footer = true;
        }
        Ok(())
    }

    fn set_being_indexed(&self, id: SegmentId, is_being_indexed: bool) {
        if let Some(segment) = self.state.borrow_mut().segment_mut(id) {
            segment.is_being_indexed = is_being_indexed;
        }
    }

    /// Rebuilds the missing front of an index from the frames.
    async fn scan_index(self: &Rc<Self>, id: SegmentId) -> Result<(), StorageError> {
        let unindexed = match self.state.borrow().segment(id) {
            Some(segment) => segment.unindexed,
            None => return Ok(()),
        };
        let Some(file) = self.readable_segment_file(id).await? else {
            return Ok(());
        };

        let mut points = Vec::new();
        let mut sink = |event| {
            if let ScanEvent::Frame {
                pos,
                header,
                before,
            } = event
            {
                let point = IndexPoint {
                    base: header.base,
                    pos,
                    time_before: before.last_time,
                };
                push_point(&mut points, point);
            }
        };
        let from = Totals::empty(id.base);
        let (_, read_bytes) = scan_file(&file, self.ident(id), from, unindexed, &mut sink).await?;

        let mut state = self.state.borrow_mut();
        state.work.read_bytes += read_bytes;
        let Some(segment) = state.segment_mut(id) else {
            return Ok(());
        };
        points.extend(segment.index.iter().filter(|point| point.pos >= unindexed));
        segment.index = points;
        segment.unindexed = 0;
        segment.has_footer = false;

        // With a footer, the index can leave memory, and no later start has to scan again.
        let is_sealed = state.active_segment().is_none_or(|active| active.id != id);
        if is_sealed && state.closed.is_none() {
            drop(state);
            self.schedule_list_write();
        }
        Ok(())
    }

    async fn read_footer(
        &self,
        file: &DiskFile,
        seed: u32,
        durable_len: u64,
    ) -> Result<Option<Vec<IndexPoint>>, StorageError> {
        let at = footer_at(durable_len);
        let page = PAGE_BYTES as usize;
        let head = file.read(at, page).await?;
        let Some(len) = footer_len(&head).map(|len| len.next_multiple_of(page)) else {
            return Ok(None);
        };
        if len <= head.len() {
            return Ok(decode_footer(&head, seed, durable_len));
        }
        if at.saturating_add(len as u64) > file.len()? || len as u64 > durable_len {
            return Ok(None);
        }

        // The footer of a segment of several GiB is longer than one request may be.
        let mut bytes = Vec::new();
        for done in (0..len).step_by(IO_CHUNK_BYTES) {
            let chunk = file.read(at + done as u64, IO_CHUNK_BYTES.min(len - done));
            bytes.extend_from_slice(&chunk.await?);
        }
        Ok(decode_footer(&bytes, seed, durable_len))
    }

    /// Position from which to look for the frame that holds `offset`.
    pub(crate) fn locate(&self, id: SegmentId, offset: Offset) -> u64 {
        let state = self.state.borrow();
        let Some(i) = state.position_of(id) else {
            return 0;
        };
        let index = &state.segments[i].index;
        match index.partition_point(|p| p.base <= offset) {
            // The index is incomplete, or its scan has misread the first frames.
            0 => 0,
            n => index[n - 1].pos,
        }
    }

    /// Estimates a record's position from the index points around it. `None` if the index
    /// begins after it.
    pub(crate) fn estimate_position(&self, id: SegmentId, offset: Offset) -> Option<u64> {
        let state = self.state.borrow();
        let segment = &state.segments[state.position_of(id)?];
        let index = &segment.index;
        let totals = segment.totals;
        let after = index.partition_point(|p| p.base <= offset);
        let before = index[..after].last()?;
        let (end, len) = index
            .get(after)
            .map_or((totals.end, totals.len), |p| (p.base, p.pos));
        let [passed, all] = [offset.min(end), end].map(|at| at.0.saturating_sub(before.base.0));
        let bytes = u128::from(len.saturating_sub(before.pos)) * u128::from(passed);
        Some(before.pos + (bytes / u128::from(all.max(1))) as u64)
    }

    /// Offset in a segment from which to look for the first record at or after `time`.
    pub(crate) fn locate_time(&self, id: SegmentId, time: WallMs) -> Offset {
        let state = self.state.borrow();
        let Some(i) = state.position_of(id) else {
            return id.base;
        };
        let index = &state.segments[i].index;
        // The last point before which every record is older than `time`.
        match index.partition_point(|p| p.time_before < time) {
            0 => id.base,
            n => index[n - 1].base,
        }
    }
}
