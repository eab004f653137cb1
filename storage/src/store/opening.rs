//! Recovery of a log's segments: which are trusted from the list, and how scans of the others are
//! applied.
//!
//! Invariants: no acked record is cut. A cut lies at or above every known durable end, and is
//! reported like damage.

use super::append::push_point;
use super::index::footer_at;
use super::missing::MissingSegment;
use super::queued::raise_mark;
use super::report::{Cut, Damage, RecoveryReport};
use super::scanning::scan_file;
use super::{Segment, repair};
use crate::disk::{self, DiskFile};
use crate::error::StorageError;
use crate::format::FormatError;
use crate::format::crc;
use crate::format::list::{IndexPoint, ListEntry, Marks, SegmentList, Totals};
use crate::format::meta::{self, Meta};
use crate::format::segment::{Owner, SegmentIdent, file_name};
use crate::layout::{LIST_FILE, META_FILE};
use crate::limits::MAX_HOLES;
use crate::scan::{Hole, ScanEvent, torn_tail};
use narad_core::ids::{Epoch, Offset, Origin};
use narad_core::manifest::SegmentId;
use narad_core::plural::count_with_noun;
use std::path::Path;
use std::rc::Rc;

/// The result of scanning one segment.
struct SegmentScan {
    totals: Totals,
    index: Vec<IndexPoint>,
    origins: Vec<(Origin, Offset)>,
    holes: Vec<Hole>,
    last_frame: Option<u64>,
    max_durable_end: Offset,
}

/// The state of a log during recovery.
pub(crate) struct Recovery<'a> {
    pub(crate) dir: &'a Path,
    pub(crate) owner: Owner,
    pub(crate) report: RecoveryReport,
    pub(crate) marks: Marks,
    pub(crate) segments: Vec<Segment>,
    pub(crate) active: bool,
    pub(crate) allocated: u64,
}

impl Recovery<'_> {
    fn newer(&self, name: &str, found: u32) -> StorageError {
        StorageError::NewerVersion {
            path: self.dir.join(name),
            found,
            supported: crate::format::known_below(found),
        }
    }

    fn foreign(&self, name: &str, found: Owner) -> StorageError {
        StorageError::Foreign {
            path: self.dir.join(name),
            found: found.to_string(),
            expected: self.owner.to_string(),
        }
    }

    /// Reads the meta file.
    pub(crate) fn meta(
        &mut self,
        bytes: Option<&[u8]>,
        used: bool,
    ) -> Result<Option<Meta>, StorageError> {
        let file = meta::decode_file(bytes.unwrap_or(&[])).map_err(|v| self.newer(META_FILE, v))?;
        if let Some(meta) = &file.newest
            && meta.owner != self.owner
        {
            return Err(self.foreign(META_FILE, meta.owner));
        }
        if let damaged @ 1.. = file.damaged.len() {
            self.report.note(format!(
                "meta: {}",
                count_with_noun(damaged, "damaged slot", "damaged slots")
            ));
        }
        if file.newest.is_none() && used {
            self.report
                .note("meta: none; everything recovered is visible and is delivered again".into());
        }
        Ok(file.newest)
    }

    /// Reads the segment list.
    pub(crate) fn list(
        &mut self,
        bytes: Option<&[u8]>,
        used: bool,
    ) -> Result<Option<SegmentList>, StorageError> {
        let Some(bytes) = bytes else {
            if used {
                self.report
                    .note(format!("{LIST_FILE}: none; all segments are read"));
            }
            return Ok(None);
        };
        match SegmentList::decode(bytes) {
            Ok(list) if list.owner == self.owner => Ok(Some(list)),
            Ok(list) => Err(self.foreign(LIST_FILE, list.owner)),
            Err(FormatError::Newer(found)) => Err(self.newer(LIST_FILE, found)),
            Err(FormatError::Damaged(problem)) => {
                self.report
                    .note(format!("{LIST_FILE}: {problem}; all segments are read"));
                Ok(None)
            }
        }
    }

    /// Trusts, scans or repairs each segment file, in order.
    pub(crate) async fn segments(
        &mut self,
        files: &[(SegmentId, u64)],
        list: Option<SegmentList>,
        meta: Option<&Meta>,
        epoch: Epoch,
    ) -> Result<(), StorageError> {
        let start = meta.map_or(Offset(0), |meta| meta.start);
        let wal_end = list.as_ref().map_or(Offset(0), SegmentList::wal_end);
        let (mut entries, marks): (Vec<ListEntry>, _) =
            list.map_or_else(Default::default, |list| (list.entries, list.marks));
        self.marks = marks;
        let mut replaced = Vec::new();

        // A new owner opens its log inside the freeze, so entries and files are paired in one walk.
        entries.sort_unstable_by_key(|entry| entry.id);
        let mut unpaired = entries.iter().peekable();
        let mut without_file = Vec::new();

        for (index, (id, len)) in files.iter().enumerate() {
            while let Some(entry) = unpaired.next_if(|entry| entry.id < *id) {
                without_file.push(entry);
            }
            let entry = unpaired.next_if(|entry| entry.id == *id);
            let next = files.get(index + 1).map(|(next, _)| *next);
            if next.is_some_and(|next| next.replaces(next.base, *id)) || self.is_replaced(*id) {
                replaced.push(*id);
                continue;
            }
            if id.epoch > epoch && !id.is_compacted() {
                return Err(StorageError::damaged(
                    &self.dir.join(file_name(*id)),
                    format!("is of epoch {}, this copy is of epoch {epoch}", id.epoch),
                ));
            }
            // A compacted segment was whole before it got its name, so it has no torn tail. One
            // that was being deleted was sealed, and the log may have gone on in deleted ones.
            let was_being_deleted = entry.is_none() && id.base < wal_end;
            let is_newest = next.is_none() && !id.is_compacted() && !was_being_deleted;
            match entry {
                // A sealed entry is trusted without a scan, if its file is long enough.
                Some(entry) if !entry.active && entry.totals.len <= *len => {
                    if entry.totals.end <= start && self.owner_is_partition() {
                        self.drop_file(*id).await?;
                        continue;
                    }
                    self.add_listed(entry);
                }
                _ if is_newest => {
                    let durable_end = meta.map_or(Offset(0), |meta| meta.durable_end);
                    self.recover_newest(*id, *len, entry, durable_end, epoch)
                        .await?;
                }
                _ => {
                    self.recover_inner(*id, *len, entry, next.map(|next| next.base))
                        .await?
                }
            }
        }

        without_file.extend(unpaired);
        without_file.retain(|entry| !self.is_replaced(entry.id));
        match self.owner {
            Owner::Partition(_) => self.report_missing_files(&without_file, start),
            Owner::Wal(_) => self.report_missing_wal_files(&without_file, meta).await,
        }

        for id in replaced {
            // The name of its replacement may not be durable yet.
            disk::sync_dir(self.dir).await?;
            self.drop_file(id).await?;
        }
        Ok(())
    }

    /// Whether a compacted segment that was recovered has taken this one's place.
    fn is_replaced(&self, id: SegmentId) -> bool {
        let count = self
            .segments
            .partition_point(|segment| segment.id.base <= id.base);
        let before = &self.segments[..count];
        before
            .last()
            .is_some_and(|segment| segment.id.replaces(segment.totals.end, id))
    }

    pub(super) const fn owner_is_partition(&self) -> bool {
        matches!(self.owner, Owner::Partition(_))
    }

    fn report_missing_files(&mut self, entries: &[&ListEntry], start: Offset) {
        for entry in entries {
            if entry.totals.end > start {
                self.report.damage.push(Damage {
                    segment: entry.id,
                    at: 0,
                    from: entry.id.base,
                    until: entry.totals.end,
                });
                self.report
                    .note(format!("{}: the file is gone", file_name(entry.id)));
            }
        }
    }

    async fn report_missing_wal_files(&mut self, entries: &[&ListEntry], meta: Option<&Meta>) {
        let frontier = meta.map_or(Offset(0), |meta| meta.frontier);
        let durable_end = meta.map_or(Offset(0), |meta| meta.durable_end);
        let losses = entries
            .iter()
            .filter_map(|entry| MissingSegment::of(entry, frontier, durable_end));

        for missing in losses {
            // A full disk must not keep the WAL's other records from their owners.
            let is_lost = missing.save(self.dir).await.unwrap_or_else(|error| {
                tracing::warn!(
                    %error,
                    "failed to save the note of a missing WAL segment; only this log reports the \
                     loss"
                );
                true
            });
            if is_lost {
                self.report.missing.push(missing);
            }
        }
    }

    fn add_listed(&mut self, entry: &ListEntry) {
        self.segments.push(Segment {
            id: entry.id,
            totals: entry.totals,
            index: Vec::new(),
            unindexed: entry.totals.len,
            has_footer: false,
            is_being_indexed: false,
            file: None,
        });
    }

    async fn drop_file(&mut self, id: SegmentId) -> Result<(), StorageError> {
        disk::remove_file(&self.dir.join(file_name(id))).await?;
        disk::sync_dir(self.dir).await
    }

    /// Scans a segment from `from` to byte `upto`, and notes a damaged header or repeated frames.
    async fn scan(
        &mut self,
        file: &Rc<DiskFile>,
        id: SegmentId,
        from: Totals,
        upto: u64,
    ) -> Result<SegmentScan, StorageError> {
        let ident = SegmentIdent {
            owner: self.owner,
            id,
        };
        let mut outcome = SegmentScan {
            totals: from,
            index: Vec::new(),
            origins: Vec::new(),
            holes: Vec::new(),
            last_frame: None,
            max_durable_end: Offset(0),
        };

        let mut repeated_frames = 0u64;
        let mut sink = |event| match event {
            ScanEvent::Frame {
                pos,
                header,
                before,
            } => {
                outcome.last_frame = Some(pos);
                let point = IndexPoint {
                    base: header.base,
                    pos,
                    time_before: before.last_time,
                };
                push_point(&mut outcome.index, point);
                outcome
                    .origins
                    .extend(header.origin.map(|origin| (origin, header.end())));
            }
            ScanEvent::Hole(hole) if outcome.holes.len() < MAX_HOLES => outcome.holes.push(hole),
            ScanEvent::Hole(hole) => {
                // Holes beyond the limit are merged into the last one.
                if let Some(last) = outcome.holes.last_mut() {
                    last.to = hole.to;
                    last.until = hole.until;
                }
            }
            ScanEvent::Repeated { .. } => repeated_frames += 1,
        };

        let (mut scanner, read_bytes) = scan_file(file, ident, from, upto, &mut sink).await?;
        scanner.finish(&mut sink);
        outcome.totals = *scanner.edge();
        outcome.max_durable_end = scanner.max_durable_end();
        self.report.bytes_read += read_bytes;
        self.report.scanned_segments += 1;

        if scanner.header_damaged() && outcome.last_frame.is_some() {
            self.report
                .note(format!("{}: damaged header", file_name(id)));
        }
        if repeated_frames > 0 {
            self.report.note(format!(
                "{}: {} offsets, not used",
                file_name(id),
                count_with_noun(repeated_frames, "frame repeats", "frames repeat")
            ));
        }
        Ok(outcome)
    }

    fn start_of(id: SegmentId, len: u64, entry: Option<&ListEntry>) -> Totals {
        entry
            .filter(|e| e.totals.len <= len)
            .map_or_else(|| Totals::empty(id.base), |e| e.totals)
    }

    /// Recovers a segment that is compacted or has a successor, but is not listed as sealed. All
    /// its records were acked.
    async fn recover_inner(
        &mut self,
        id: SegmentId,
        len: u64,
        entry: Option<&ListEntry>,
        next_base: Option<Offset>,
    ) -> Result<(), StorageError> {
        let file = DiskFile::open(&self.dir.join(file_name(id))).await?;
        let from = Self::start_of(id, len, entry);
        let scanned = self.scan(&file, id, from, len).await?;
        if scanned.totals.end == id.base && next_base == Some(id.base) {
            return self.drop_file(id).await;
        }
        self.add_scanned(id, from, scanned, file.sector(), |h| {
            // The bytes after the last frame are the footer or the rest of a lost frame.
            h.until.is_some()
        });

        // A gap between a WAL's segments is normal, so only the list can tell of a lost end.
        if let Some(entry) = entry.filter(|_| !self.owner_is_partition()) {
            self.report_lost_end(entry.totals.end);
        }
        file.sync().await
    }

    /// Recovers the newest segment, the only one that can have a torn tail.
    async fn recover_newest(
        &mut self,
        id: SegmentId,
        len: u64,
        entry: Option<&ListEntry>,
        known_durable: Offset,
        epoch: Epoch,
    ) -> Result<(), StorageError> {
        let file = DiskFile::open(&self.dir.join(file_name(id))).await?;
        let from = Self::start_of(id, len, entry);
        let mut scanned = self.scan(&file, id, from, len).await?;
        let mut len = len;

        let known_durable = known_durable.max(entry.map_or(Offset(0), |e| e.totals.end));
        let durable = known_durable.max(scanned.max_durable_end);
        let torn_hole = torn_tail(&scanned.holes, durable);
        if let Some(hole) = torn_hole {
            let cut_position = hole.before.len;
            len = repair::clear_from(&file, cut_position, len).await?;
            self.report.cut = Some(Cut {
                segment: id,
                at: cut_position,
                end: hole.from,
            });
            if scanned.last_frame.is_some_and(|pos| pos >= cut_position) {
                // Intact frames behind the hole were cut off too, so the first scan no longer
                // holds.
                scanned = self.scan(&file, id, from, len).await?;
                self.report.scanned_segments -= 1;
            } else {
                scanned
                    .holes
                    .retain(|other| other.before.len < cut_position);
                scanned.totals = hole.before;
            }
        }

        // The segment has no record, and is not known to have had one.
        if scanned.totals.end == id.base && durable <= id.base {
            return self.drop_file(id).await;
        }

        let has_grown = scanned.totals.len > from.len;
        let is_tail_lost = scanned.totals.end < durable;
        let has_changes = scanned.last_frame.is_some() || torn_hole.is_some();
        // A log that stopped may have left zeros there whose extents are not durable. An orderly
        // close leaves no space.
        let has_space = len > footer_at(scanned.totals.len);
        self.add_scanned(id, from, scanned, file.sector(), |_| true);
        self.report_lost_end(durable);

        if has_grown || has_changes || has_space {
            file.sync().await?;
        }
        if entry.is_none() {
            // The process may have died between the segment's first group and the sync of its name.
            disk::sync_dir(self.dir).await?;
        }

        if id.epoch == epoch && !is_tail_lost {
            self.active = true;
            self.allocated = len;
        }
        Ok(())
    }

    /// Reports the durable records that are missing at the end of the last segment, if any. Their
    /// offsets must not be used again.
    fn report_lost_end(&mut self, durable: Offset) {
        let last = self.segments.last_mut();
        let Some(Segment { id, totals, .. }) = last.filter(|last| last.totals.end < durable) else {
            return;
        };

        self.report.damage.push(Damage {
            segment: *id,
            at: totals.len,
            from: totals.end,
            until: durable,
        });
        totals.missing += durable.0 - totals.end.0;
        totals.end = durable;
    }

    /// Adds a scanned segment with its marks, and reports the holes that are damage.
    fn add_scanned(
        &mut self,
        id: SegmentId,
        from: Totals,
        scanned: SegmentScan,
        sector: u64,
        is_damage: impl Fn(&Hole) -> bool,
    ) {
        for hole in scanned.holes.iter().filter(|hole| is_damage(hole)) {
            self.report.damage.push(Damage {
                segment: id,
                at: hole.before.len,
                from: hole.from,
                until: hole.until.unwrap_or(hole.from),
            });
        }

        for (origin, end) in &scanned.origins {
            raise_mark(&mut self.marks, *origin, *end);
        }

        self.segments.push(Segment {
            id,
            totals: pad(scanned.totals, sector),
            index: scanned.index,
            unindexed: from.len,
            has_footer: false,
            is_being_indexed: false,
            file: None,
        });
    }
}

/// Extends `totals` with zeros to the end of the block.
pub(crate) fn pad(totals: Totals, block: u64) -> Totals {
    let len = totals.len.next_multiple_of(block);
    let zeros = vec![0; (len - totals.len) as usize];
    Totals {
        len,
        digest: crc::append(totals.digest, &zeros),
        ..totals
    }
}
