//! The sparse index of a segment, read from its footer or rebuilt by a scan.
//!
//! Invariants: an index only says where to start reading. A missing or damaged footer costs a scan,
//! never a record.

use super::Store;
use super::append::push_point;
use super::scanning::scan_file;
use crate::disk::{self, DiskFile};
use crate::error::StorageError;
use crate::format::list::{IndexPoint, Totals, decode_footer, encode_footer, footer_len};
use crate::limits::{IO_CHUNK_BYTES, PAGE_BYTES};
use crate::scan::ScanEvent;
use narad_core::ids::{Offset, WallMs};
use narad_core::manifest::SegmentId;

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

impl Store {
    /// Loads or rebuilds the index, so that it covers the whole segment.
    pub(crate) async fn ensure_index(&self, id: SegmentId) -> Result<(), StorageError> {
        let (totals, unindexed, is_sealed) = {
            let state = self.state.borrow();
            let Some(index) = state.position_of(id) else {
                return Ok(());
            };
            let segment = &state.segments[index];
            let is_sealed = !(state.active && index + 1 == state.segments.len());
            (segment.totals, segment.unindexed, is_sealed)
        };
        if unindexed == 0 {
            return Ok(());
        }

        let Some(file) = self.segment_file(id).await? else {
            return Ok(());
        };
        let seed = self.ident(id).seed();
        if is_sealed && let Some(points) = self.read_footer(&file, seed, totals.len).await? {
            let has_footer = true;
            self.set_index(id, points, has_footer);
            return Ok(());
        }

        // Without a usable footer, rebuild the missing part of the index from the frames.
        let mut points = Vec::new();
        let ident = self.ident(id);
        let mut sink = |event| {
            if let ScanEvent::Frame {
                pos,
                header,
                before,
            } = event
            {
                push_point(
                    &mut points,
                    IndexPoint {
                        base: header.base,
                        pos,
                        time_before: before.last_time,
                    },
                );
            }
        };
        let from = Totals::empty(id.base);
        let (scanner, read_bytes) = scan_file(&file, ident, from, unindexed, &mut sink).await?;

        drop(scanner);
        self.state.borrow_mut().work.read_bytes += read_bytes;
        let has_footer = false;
        self.set_index(id, points, has_footer);
        Ok(())
    }

    fn set_index(&self, id: SegmentId, mut points: Vec<IndexPoint>, whole: bool) {
        let mut state = self.state.borrow_mut();
        let Some(i) = state.position_of(id) else {
            return;
        };
        let segment = &mut state.segments[i];
        if segment.unindexed == 0 {
            return;
        }
        if !whole {
            points.append(&mut segment.index);
        }
        segment.index = points;
        segment.unindexed = 0;
        segment.has_footer |= whole;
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
        if len > IO_CHUNK_BYTES {
            return Ok(None);
        }
        let bytes = file.read(at, len).await?;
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
            // An incomplete index may lack points for the first frames.
            0 if state.segments[i].unindexed > 0 => 0,
            0 => index.first().map_or(0, |p| p.pos),
            n => index[n - 1].pos,
        }
    }

    /// Estimates a record's position from the index points around it. `None` while the index is
    /// incomplete.
    pub(crate) fn estimate_position(&self, id: SegmentId, offset: Offset) -> Option<u64> {
        let state = self.state.borrow();
        let segment = &state.segments[state.position_of(id)?];
        let index = &segment.index;
        let totals = segment.totals;
        let after = index.partition_point(|p| p.base <= offset);
        let before = index[..after].last().filter(|_| segment.unindexed == 0)?;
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
