//! Compaction: replaces adjacent sealed segments by one that holds only their unfinished records.
//!
//! Invariants: the new file is synced before it gets its name, and the name before an old file is
//! deleted. From the rename on, recovery completes the replacement. A wanted record that cannot be
//! read, or a pin, leaves all segments as they are.

use super::append::push_point;
use super::index::write_footer;
use super::maintenance::remove_tombstones;
use super::{Segment, State, Store};
use crate::disk::{self, DiskFile};
use crate::error::StorageError;
use crate::format::batch::StoredRecord;
use crate::format::list::IndexPoint;
use crate::format::segment::{SegmentHeader, SegmentIdent};
use crate::format::sparse::SparseFrame;
use crate::limits::{
    COMPACT_READ_RECORDS, COMPACTED_HEAD_MIN_BYTES, IO_CHUNK_BYTES, RECORD_HEAD_BYTES,
    SPARSE_FRAME_BYTES,
};
use crate::scan::{FrameScanner, ScanEvent};
use narad_core::compaction::UnfinishedRecordSizes;
use narad_core::ids::{Offset, WallMs};
use narad_core::leases::OffsetRange;
use narad_core::manifest::SegmentId;
use narad_core::retention::SizeLimit;
use narad_hooks::slices::give_way;
use std::ops::Range;
use std::path::Path;
use std::rc::Rc;

/// The outcome of one [`crate::Log::compact`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Compacted {
    /// The length of the new segment.
    pub written_bytes: u64,
    /// How much shorter the log is.
    pub freed_bytes: u64,
}

/// A compacted segment that is being written.
struct SegmentWriter {
    ident: SegmentIdent,
    file: Rc<DiskFile>,
    frame: SparseFrame,
    unwritten: Vec<u8>,
    /// Sees every written byte, so that the totals are those that a recovery would find.
    scanner: FrameScanner,
    index: Vec<IndexPoint>,
}

impl SegmentWriter {
    async fn create(path: &Path, ident: SegmentIdent) -> Result<Self, StorageError> {
        let file = DiskFile::create(path).await?;
        let since_epoch = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
        let header = SegmentHeader {
            ident,
            block: file.block() as u32,
            created_ms: since_epoch.as_millis() as u64,
            has_extras: true,
        };
        let mut unwritten = header.encode().to_vec();
        unwritten.resize(file.block() as usize, 0);
        Ok(Self {
            ident,
            file,
            frame: SparseFrame::new(ident.id.base),
            unwritten,
            scanner: FrameScanner::new(ident),
            index: Vec::new(),
        })
    }

    async fn push(&mut self, offset: Offset, record: &StoredRecord) -> Result<(), StorageError> {
        if self.frame.payload_bytes() >= SPARSE_FRAME_BYTES {
            self.frame
                .finish(offset, self.ident.seed(), &mut self.unwritten);
        }
        self.frame.push(offset, record);
        match self.unwritten.len() >= IO_CHUNK_BYTES / 2 {
            true => self.write().await,
            false => Ok(()),
        }
    }

    /// Writes the finished frames. They end with a sector, where a move can resume.
    async fn write(&mut self) -> Result<(), StorageError> {
        let mut bytes = std::mem::take(&mut self.unwritten);
        let sector = self.file.sector();
        bytes.resize(bytes.len().next_multiple_of(sector as usize), 0);

        // Compaction may use the disk's reserve, but leaves half of the free space to Raft and the
        // journals.
        let free_bytes = disk::available_bytes(self.file.dir()).await?;
        if free_bytes < self.scanner.fed() + 2 * bytes.len() as u64 {
            let full = std::io::Error::from_raw_os_error(nix::libc::ENOSPC);
            return Err(StorageError::io("write", self.file.path(), full));
        }

        for chunk in bytes.chunks(IO_CHUNK_BYTES) {
            self.file
                .write(disk::buffer_of(chunk, sector), self.scanner.fed())
                .await?;
            let scanned = self.scanner.feed(chunk, &mut |event| {
                let ScanEvent::Frame {
                    pos,
                    header,
                    before,
                } = event
                else {
                    panic!("a compaction has written {event:?}");
                };
                push_point(
                    &mut self.index,
                    IndexPoint {
                        base: header.base,
                        pos,
                        time_before: before.last_time,
                    },
                );
            });
            scanned.expect("the header is this segment's");
        }
        Ok(())
    }

    /// Makes the file durable.
    async fn finish(mut self, end: Offset) -> Result<Segment, StorageError> {
        self.frame
            .finish(end, self.ident.seed(), &mut self.unwritten);
        self.write().await?;
        let totals = self.scanner.totals();
        assert_eq!(totals.end, end, "a compacted segment covers its offsets");
        write_footer(&self.file, self.ident.seed(), totals.len, &self.index).await?;
        Ok(Segment {
            id: self.ident.id,
            totals,
            index: Vec::new(),
            unindexed: totals.len,
            has_footer: true,
            is_being_indexed: false,
            file: None,
        })
    }
}

impl State {
    /// The positions of the segments that cover exactly these offsets, if they are sealed, visible
    /// and not pinned.
    fn replaceable(&self, offsets: OffsetRange) -> Option<Range<usize>> {
        let sealed = self.sealed();
        let [from, to] = [offsets.from, offsets.to]
            .map(|at| sealed.partition_point(|segment| segment.id.base < at));
        let found = sealed.get(from..to)?;
        let is_exact =
            found.first()?.id.base == offsets.from && found.last()?.totals.end == offsets.to;
        (is_exact && self.meta.start() < offsets.to && offsets.to <= self.pinned_from())
            .then_some(from..to)
    }

    /// The latest store time of those segments that hold a kept record. A segment without records
    /// may expire at once.
    fn stored_of(&self, old: &[Segment], kept: &[OffsetRange]) -> WallMs {
        let holds_kept = |segment: &&Segment| {
            let next = kept.get(kept.partition_point(|run| run.to <= segment.id.base));
            next.is_some_and(|run| run.from < segment.totals.end)
        };
        old.iter()
            .filter(holds_kept)
            .map(|segment| self.stored_at(segment))
            .fold(WallMs(1), WallMs::max)
    }
}

impl Store {
    /// Visits the records of ascending runs. Damage to any of them is an error.
    async fn visit(
        self: &Rc<Self>,
        runs: &[OffsetRange],
        mut visit: impl AsyncFnMut(Offset, &StoredRecord) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        for &OffsetRange { mut from, to } in runs {
            while from < to {
                self.ensure_open()?;
                let count = (to.0 - from.0).min(COMPACT_READ_RECORDS) as usize;
                let batch = self.read(from, count, IO_CHUNK_BYTES).await?;

                let count_in_run = batch.records.partition_point(|(offset, _)| *offset < to);
                let records = &batch.records[..count_in_run];
                let covered = OffsetRange {
                    from,
                    to: batch.next.min(to),
                };
                // The read must advance, and return every record that no compaction has removed.
                if covered.to <= from || batch.not_removed(covered) != records.len() as u64 {
                    let problem =
                        format!("an unfinished record from offset {from} on cannot be read");
                    return Err(StorageError::damaged(&self.dir, problem));
                }

                for (offset, record) in records {
                    visit(*offset, record).await?;
                }
                from = covered.to;
                give_way().await;
            }
        }
        Ok(())
    }

    /// See [`crate::Log::record_sizes`].
    pub(crate) async fn record_sizes(
        self: &Rc<Self>,
        runs: &[OffsetRange],
    ) -> Result<UnfinishedRecordSizes, StorageError> {
        let mut sizes = UnfinishedRecordSizes::default();
        let counted = self.visit(runs, async |offset, record| {
            sizes.push(offset, (record.bytes() + RECORD_HEAD_BYTES) as u64);
            Ok(())
        });
        counted.await.map(|()| sizes)
    }

    /// See [`crate::Log::cut_to_limit`].
    pub(crate) async fn cut_to_limit(
        self: &Rc<Self>,
        limit: SizeLimit,
    ) -> Result<Option<Compacted>, StorageError> {
        // Only sealed segments can be compacted.
        self.seal_if(|state, _| state.segments.len() == 1).await;

        let retention_permit = self.lock_retention().await;
        let (offsets, start, first_bytes) = {
            let state = self.state.borrow();
            let first = state
                .segments
                .first()
                .map(|segment| (segment.id.base, segment.totals));
            let Some((from, totals)) = first else {
                return Ok(None);
            };
            (
                OffsetRange {
                    from,
                    to: totals.end,
                },
                state.meta.start(),
                totals.len,
            )
        };

        let is_replaceable = || self.state.borrow().replaceable(offsets).is_some();
        if !is_replaceable() {
            return Ok(None);
        }

        let later_bytes = self.stats().bytes - first_bytes;
        let retained = OffsetRange {
            from: start.max(offsets.from),
            ..offsets
        };
        let from = self
            .first_within_limit(retained, later_bytes, limit)
            .await?;

        // A move or a backup may have begun during the read.
        if !is_replaceable() {
            return Ok(None);
        }

        self.state.borrow_mut().meta.delete_below(from);
        // The new start is durable before any record is left out, so that none of them counts as
        // acked.
        self.persist_meta().await?;
        drop(retention_permit);

        self.compact(offsets, &[OffsetRange { from, ..offsets }])
            .await
    }

    /// The first record of a range that the newer ones need to fill the limit, once the range is
    /// compacted.
    async fn first_within_limit(
        self: &Rc<Self>,
        range: OffsetRange,
        later_bytes: u64,
        limit: SizeLimit,
    ) -> Result<Offset, StorageError> {
        let min_bytes = |record: &StoredRecord| {
            let record = record.get();
            (record.content_bytes() + record.extras.0.len() + COMPACTED_HEAD_MIN_BYTES) as u64
        };

        let range = [range];
        let mut log_bytes = later_bytes;
        let mut first_kept = None;
        // The first pass sums the log's size. The second takes the oldest records off that sum.
        let summing = self.visit(&range, async |_, record| {
            log_bytes += min_bytes(record);
            Ok(())
        });
        summing.await?;

        let search = self.visit(&range, async |offset, record| {
            let is_done = false;
            if !limit.deletes(log_bytes, min_bytes(record), is_done) {
                first_kept.get_or_insert(offset);
            }
            log_bytes = log_bytes.saturating_sub(min_bytes(record));
            Ok(())
        });
        search.await?;
        Ok(first_kept.unwrap_or(range[0].to))
    }

    /// See [`crate::Log::compact`].
    pub(crate) async fn compact(
        self: &Rc<Self>,
        offsets: OffsetRange,
        kept: &[OffsetRange],
    ) -> Result<Option<Compacted>, StorageError> {
        let retention_permit = self.lock_retention().await;
        self.ensure_open()?;

        let old_indexes = self.state.borrow().replaceable(offsets);
        let Some(id) = old_indexes.and_then(|indexes| {
            self.state.borrow().segments[indexes.start]
                .id
                .next_generation()
        }) else {
            return Ok(None);
        };

        // The old frames are the only other place of the dispatch marks and the durable end.
        self.persist_list().await?;
        self.persist_meta().await?;

        let temporary = self.path_of(id).with_extension("seg.tmp");
        let written = async {
            let mut writer = SegmentWriter::create(&temporary, self.ident(id)).await?;
            self.visit(kept, async |offset, record| {
                writer.push(offset, record).await
            })
            .await?;
            writer.finish(offsets.to).await
        };
        let segment = match written.await {
            Ok(segment) => segment,
            Err(error) => {
                // The next open removes the file if this fails too.
                let _ = disk::remove_file(&temporary).await;
                return Err(error);
            }
        };

        // A file that the state does not know would replace later compactions at the next open, so
        // the log has to recover.
        let replaced = self.replace(&temporary, segment, kept).await;
        let replaced = replaced.inspect_err(|error| self.stop(error.to_string(), Vec::new()))?;
        let Some((old_segments, compacted)) = replaced else {
            return Ok(None);
        };

        // With the list's version, the offline commands of an older release refuse the log before
        // anything is missing.
        let list_result = self.persist_list().await;
        let tombstones = self.unlink_segments(old_segments).await?;
        drop(retention_permit);
        remove_tombstones(tombstones).await?;
        list_result.map(|()| Some(compacted))
    }

    /// Gives a written segment its name and its place, unless a pin has come meanwhile. Returns the
    /// replaced segments.
    async fn replace(
        &self,
        temporary: &Path,
        segment: Segment,
        kept: &[OffsetRange],
    ) -> Result<Option<(Vec<super::maintenance::DetachedSegment>, Compacted)>, StorageError> {
        let path = self.path_of(segment.id);
        let end = segment.totals.end;
        disk::rename(temporary, &path).await?;

        let old_indexes = self.state.borrow().replaceable(OffsetRange {
            from: segment.id.base,
            to: end,
        });
        let Some(old_indexes) = old_indexes else {
            disk::remove_file(&path).await?;
            return disk::sync_dir(&self.dir).await.map(|()| None);
        };

        let mut state = self.state.borrow_mut();
        let replaced = &state.segments[old_indexes.clone()];
        let ids: Vec<SegmentId> = replaced.iter().map(|old| old.id).collect();
        let old_bytes: u64 = replaced.iter().map(|old| old.totals.len).sum();
        let written_bytes = segment.totals.len;
        let stored = state.stored_of(replaced, kept);
        debug_assert!(!ids.contains(&segment.id), "the new file would be deleted");

        state.stored.insert(segment.id, (end, stored));
        state.segments.insert(old_indexes.end, segment);
        // The cache may hold records that the compaction has left out.
        if state.cache.from(Offset(end.0 - 1)).is_some() {
            state.cache.clear();
        }
        drop(state);

        let freed_bytes = old_bytes.saturating_sub(written_bytes);
        Ok(Some((
            self.detach(&ids),
            Compacted {
                written_bytes,
                freed_bytes,
            },
        )))
    }
}
