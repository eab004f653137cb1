//! The *staging*: the copy of a partition that the target of a move is building.
//!
//! A copy can take a long time, and the network or either node can fail meanwhile. An incomplete or
//! corrupt copy must never be served, and a restart should not have to copy everything again. So
//! the copy grows in a directory of its own under `staging/`. It becomes a *real copy*, which is a
//! directory under `partitions/`, by one atomic rename.
//!
//! ```text
//!            write, sync                                    write (the tail)
//!              +----+                                           +----+
//!              v    |   prepare_install            install      v    |    finish
//!   open ---> copying -----------------> prepared ---------> installed ----------> finished
//!                ^                                               |                    |
//!                +--------- roll_back_install, then open --------+--------------------+
//!
//!             |<--------- in staging/ ---------->|           |<----- in partitions/ ----->|
//! ```
//!
//! Frames are verified as they arrive, and each segment keeps a *digest*, a running checksum of all
//! its bytes. The copy can thus be compared with the source without reading it back. Otherwise the
//! freeze, during which the partition takes no appends, would grow with the partition's size.
//!
//! Writes are not synced one by one. A sync or a background checkpoint makes the segments durable,
//! and only then saves their lengths and digests in `staged.json`. A restart resumes from that
//! file. In the opposite order, a power cut could leave a matching digest for bytes that were lost.
//!
//! A move cannot open a staging while this node has a real copy of the partition. A former owner's
//! copy may hold confirmed records that exist nowhere else. Those records must be *salvaged*, that
//! is, sent to the current owner through an ingress WAL, before a new copy takes the old copy's
//! place.
//!
//! The tests are `staging.rs`, `power_moves.rs` and `freeze_cost.rs` in `tests/disk`.

mod at_once;
mod buffer;
mod checkpoint;
mod closing;
mod compare;
mod discard;
mod finish;
mod gate;
mod records;
mod rescue;
mod resume;
mod rollback;
mod segment;
mod writes;

pub use buffer::StageBuf;
pub use gate::{WriteGate, WritePriority};
pub use records::RecordVisitor;
pub(crate) use rescue::RESCUED_EPOCH;
pub use rescue::rescue_staging;
pub use rollback::{installed_manifest, roll_back_install};

use crate::disk::{self, DiskFile};
use crate::error::{StageError, StorageError};
use crate::format::list::Marks;
use crate::format::segment::{Owner, SegmentIdent, file_name};
use crate::layout;
use crate::limits::{FIRST_EXTENT_BYTES, MAX_SEGMENTS};
use crate::options::Options;
use crate::store::queued::raise_mark;
use checkpoint::Checkpoint;
use finish::Prepared;
use narad_core::ids::{MoveId, Offset, PartitionKey};
use narad_core::leases::OffsetRange;
use narad_core::manifest::{SegmentId, SegmentState};
use narad_hooks::tasks;
use records::{FrameAssembler, VerifiedChunk};
use segment::{BadBytes, StagedSegment, Verdict};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::{Path, PathBuf};
use std::rc::Rc;

/// A copy in progress. It is driven by one task, and stays on that task's executor.
#[derive(Debug)]
pub struct Staging {
    dir: PathBuf,
    key: PartitionKey,
    move_id: MoveId,
    options: Options,
    /// Sorted by id, which is offset order.
    segments: Vec<StagedSegment>,
    /// The segments whose files are open: the last ones, and those with I/O in flight.
    open_segments: BTreeSet<SegmentId>,
    /// The deduplication marks of the staged frames: the highest sequence number from each ingress
    /// WAL. The new owner uses them to drop records that a WAL sends again.
    marks: Marks,
    assembler: FrameAssembler,
    /// The writes in flight, oldest first.
    pending: VecDeque<tasks::Task<Result<(), StorageError>>>,
    gate: Option<Rc<WriteGate>>,
    declared_damage: BTreeMap<SegmentId, DeclaredDamage>,
    /// A checkpoint compares these two counters to tell when the writes that it covers have ended.
    writes_started: u64,
    writes_ended: u64,
    checkpoint: Option<Checkpoint>,
    meta_file: Option<Rc<DiskFile>>,
    acked_file: Option<Rc<DiskFile>>,
    list_file: Option<Rc<DiskFile>>,
    /// The length of the list file.
    list_file_bytes: u64,
    /// The encoded segment list as it was last written. An unchanged list is not written again.
    written_list: Vec<u8>,
    /// Set once [`Self::prepare_install`] has succeeded.
    prepared: Option<Prepared>,
    /// Whether the copy has been renamed, so that `dir` is under `partitions/`.
    installed: bool,
    /// The bytes that [`Self::prepare_install`] fills with zeros at the end of the last segment.
    tail_room_bytes: u64,
    /// Whether a disk operation has failed. See [`Self::check_usable`].
    failed: bool,
    /// Whether a file was created or removed since the directory was last synced.
    dir_dirty: bool,
}

/// Damage that the source has found in a segment on its own disk.
#[derive(Debug)]
struct DeclaredDamage {
    /// The damaged offsets, in ascending order.
    ranges: Vec<OffsetRange>,
    /// The number of records that those offsets held.
    records: u64,
}

impl Staging {
    /// Opens the staging of a move, or creates an empty staging. The copy resumes from the saved
    /// progress, so bytes that were written after the last save must be copied again.
    ///
    /// # Errors
    /// [`StageError::RealCopyExists`] if this node still has a real copy of the partition, or the
    /// disk's error.
    pub async fn open_or_create(
        root: &Path,
        key: PartitionKey,
        move_id: MoveId,
        options: &Options,
    ) -> Result<Self, StageError> {
        if let Some(copy) = layout::real_copy(root, key).await? {
            return Err(StageError::RealCopyExists { copy });
        }
        Self::open(root, key, move_id, options).await
    }

    /// Opens a staging without checking for a real copy. A *rescue*, which salvages staged records
    /// that the source has lost, may skip that check because it never installs the staging.
    async fn open(
        root: &Path,
        key: PartitionKey,
        move_id: MoveId,
        options: &Options,
    ) -> Result<Self, StageError> {
        let dir = layout::staging_dir(root, key, move_id);
        disk::create_dir(&dir).await?;
        let mut staging = Self {
            dir,
            key,
            move_id,
            options: options.bounded(),
            segments: Vec::new(),
            open_segments: BTreeSet::new(),
            marks: Marks::new(),
            assembler: FrameAssembler::default(),
            pending: VecDeque::new(),
            gate: None,
            declared_damage: BTreeMap::new(),
            writes_started: 0,
            writes_ended: 0,
            checkpoint: None,
            meta_file: None,
            acked_file: None,
            list_file: None,
            list_file_bytes: 0,
            written_list: Vec::new(),
            prepared: None,
            installed: false,
            tail_room_bytes: 0,
            failed: false,
            dir_dirty: false,
        };

        let resumed = staging.resume().await;
        staging.wait_for_writes().await?;
        resumed?;
        Ok(staging)
    }

    /// Like [`Self::open_or_create`], but a move that has no staging takes over the latest staging
    /// of the same partition, so that a repeated move need not start from nothing.
    ///
    /// The caller must compare the digests with the source's before it relies on adopted bytes. The
    /// source's log may have changed since the earlier move, and a forced promotion of the stale
    /// copy would then lose records.
    ///
    /// # Errors
    /// As [`Self::open_or_create`].
    pub async fn open_or_adopt(
        root: &Path,
        key: PartitionKey,
        move_id: MoveId,
        options: &Options,
    ) -> Result<Self, StageError> {
        let found = layout::scan_staged(root).await?.stagings;
        let moves = || found.iter().filter(|s| s.key == key).map(|s| s.move_id);
        if let Some(old) = moves().max()
            && moves().all(|id| id != move_id)
        {
            Self::adopt(root, key, old, move_id).await?;
        }
        Self::open_or_create(root, key, move_id, options).await
    }

    /// Durably renames the staging of move `old`, so that it belongs to move `new`.
    ///
    /// # Errors
    /// [`StorageError::Exists`] if the new move already has a staging, or the disk's error.
    pub async fn adopt(
        root: &Path,
        key: PartitionKey,
        old: MoveId,
        new: MoveId,
    ) -> Result<(), StageError> {
        let to = layout::staging_dir(root, key, new);
        if disk::exists(&to).await? {
            return Err(StorageError::Exists { path: to }.into());
        }
        disk::rename(&layout::staging_dir(root, key, old), &to).await?;
        Ok(())
    }

    /// The partition that is being copied.
    pub const fn key(&self) -> PartitionKey {
        self.key
    }

    /// The move to which the staging belongs.
    pub const fn move_id(&self) -> MoveId {
        self.move_id
    }

    /// The staging's directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// The length and digest of each staged segment, in offset order. They include bytes that are
    /// not durable yet.
    pub fn progress(&self) -> Vec<SegmentState> {
        self.segments.iter().map(StagedSegment::state).collect()
    }

    /// The offset after the last whole frame of a staged segment.
    pub fn end_of(&self, segment: SegmentId) -> Option<Offset> {
        let index = self
            .segments
            .binary_search_by_key(&segment, |s| s.id())
            .ok()?;
        Some(self.segments[index].scanner.end())
    }

    /// The number of records that the staged segments lack because of damage at the source.
    pub fn damaged_records(&self) -> u64 {
        let lost = |s: &StagedSegment| self.lost_records(s.id(), s.scanner.edge().missing);
        self.segments.iter().map(lost).sum()
    }

    /// Corrects the scanner's count of `missing` records. The scanner counts every offset in a gap
    /// as lost, but compaction may have removed most of those records before the damage. Only the
    /// source knows how many records a compacted segment held.
    fn lost_records(&self, segment: SegmentId, missing: u64) -> u64 {
        if let Some(damage) = self.declared_damage.get(&segment)
            && segment.is_compacted()
        {
            return missing.min(damage.records);
        }
        missing
    }

    /// Makes [`Self::write`] accept damage that the source has found on its own disk. Without this,
    /// a damaged partition could never move. `damaged` must be in ascending order, and `records` is
    /// the number of records lost there. A reopened staging forgets the declaration.
    pub fn declare_damage(&mut self, segment: SegmentId, damaged: &[OffsetRange], records: u64) {
        let ranges = damaged.to_vec();
        self.declared_damage
            .insert(segment, DeclaredDamage { ranges, records });
    }

    /// Sets the limit that later writes share with other copies; `None` removes the limit.
    pub fn set_gate(&mut self, gate: Option<Rc<WriteGate>>) {
        self.gate = gate;
    }

    /// An aligned buffer of `len` bytes for [`Self::write`].
    pub fn buffer(&self, len: usize) -> StageBuf {
        StageBuf::new(len)
    }

    /// Verifies the next bytes of a segment, and starts writing them. [`Self::sync`] makes them
    /// durable. `at` must be the segment's staged length. Multiples of 4096 bytes are fastest.
    ///
    /// If the future is dropped midway, the staging must be reopened, because the digest may then
    /// include bytes that were never written.
    ///
    /// A frame with a wrong checksum is refused, because the network may have corrupted it.
    /// [Declared](Self::declare_damage) damage is accepted and counted in
    /// [`Self::damaged_records`].
    ///
    /// # Errors
    /// - [`StageError::NotContiguous`]: nothing was written.
    /// - [`StageError::Full`]: the disk's reserve would be used; nothing was written, and the call
    ///   may be repeated.
    /// - [`StageError::BadBytes`]: the segment was rewound to an earlier frame; see
    ///   [`Self::progress`].
    /// - The disk's error: reopen the staging.
    pub async fn write(
        &mut self,
        segment: SegmentId,
        at: u64,
        bytes: StageBuf,
    ) -> Result<(), StageError> {
        self.write_visiting(segment, at, bytes, None).await
    }

    /// As [`Self::write`], and shows a visitor the records that these bytes complete.
    ///
    /// # Errors
    /// As [`Self::write`].
    pub async fn write_visiting(
        &mut self,
        segment: SegmentId,
        at: u64,
        bytes: StageBuf,
        visitor: Option<&mut dyn RecordVisitor>,
    ) -> Result<(), StageError> {
        self.check_usable()?;

        // The scanner and the digest need every byte exactly once, and in order.
        let index = self.find_or_create_segment(segment, at).await?;
        let staged = &mut self.segments[index];
        if at != staged.len() {
            return Err(StageError::NotContiguous {
                segment,
                at,
                staged: staged.len(),
            });
        }
        if bytes.is_empty() {
            return Ok(());
        }

        self.ensure_open(index).await?;

        // Reserve space before verifying, because verifying advances the staged length. A full disk
        // then leaves the segment unchanged, and the caller can repeat the call.
        let end = at + bytes.len() as u64;
        let is_large = at == 0 && self.expects_large_segment(index, bytes.len());
        let staged = &mut self.segments[index];
        let reservation = staged
            .reserve(&self.dir, end, is_large, &self.options)
            .await;
        if let Err(error) = reservation {
            if !matches!(error, StageError::Full { .. }) {
                self.failed = true;
            }
            return Err(error);
        }

        let staged = &mut self.segments[index];
        let damaged_ranges = match self.declared_damage.get(&segment) {
            Some(damage) => damage.ranges.as_slice(),
            None => &[],
        };
        let Verdict { bad, frames } = staged.verify(bytes.as_ref(), damaged_ranges);
        if let Some(BadBytes { at, what }) = bad {
            // The segment was rewound. A write in flight may hold the start of the corrupt frame,
            // and must not land on top of the correct bytes that the caller fetches next.
            self.wait_for_writes().await?;
            self.forget_dropped_frames();
            return Err(StageError::BadBytes { segment, at, what });
        }

        for (_, header) in &frames {
            if let Some(origin) = header.origin {
                raise_mark(&mut self.marks, origin, header.end());
            }
        }

        if let Some(visitor) = visitor {
            let chunk = VerifiedChunk {
                segment,
                at,
                bytes: bytes.as_ref(),
                frames: &frames,
                open_frame: staged.scanner.open_frame(),
            };
            self.assembler.visit(&chunk, visitor);
        }

        let result = self.start_write(index, at, bytes).await;
        self.failed |= result.is_err();
        result
    }

    /// Guesses whether a new segment will be large: its first chunk is large, and the previous
    /// segment fills at least one extent.
    fn expects_large_segment(&self, index: usize, first_chunk_bytes: usize) -> bool {
        let previous = self.segments[..index].last();
        first_chunk_bytes as u64 >= FIRST_EXTENT_BYTES
            && previous.is_some_and(|segment| segment.len() >= self.options.extent_bytes)
    }

    /// Checks that the disk has room for `bytes` beyond the reserve that copies must leave free.
    /// Call this before copying, so that a copy that cannot finish does not fill the disk first.
    ///
    /// # Errors
    /// [`StageError::Full`]; the disk's error.
    pub async fn check_room(&self, bytes: u64) -> Result<(), StageError> {
        let free = disk::available_bytes(&self.dir).await?;
        let available = free.saturating_sub(self.options.staging_reserve_bytes);
        if available < bytes {
            let needed = bytes;
            return Err(StageError::Full { needed, available });
        }
        Ok(())
    }

    /// Fails if an earlier disk operation has failed. The digests describe the bytes that arrived,
    /// so after a failed write they would match the source although the files do not. Reopening the
    /// staging goes back to the last state that is known to be durable.
    fn check_usable(&self) -> Result<(), StageError> {
        if self.failed {
            return Err(StorageError::Closed {
                path: self.dir.clone(),
                reason: "a write or sync of the copy failed".into(),
            }
            .into());
        }
        Ok(())
    }

    /// Returns the index of a segment. Only a write at position 0 may create the segment.
    async fn find_or_create_segment(
        &mut self,
        id: SegmentId,
        at: u64,
    ) -> Result<usize, StageError> {
        let index = match self.segments.binary_search_by_key(&id, |s| s.id()) {
            Ok(index) => return Ok(index),
            Err(insert_at) => insert_at,
        };
        if at != 0 {
            return Err(StageError::NotContiguous {
                segment: id,
                at,
                staged: 0,
            });
        }

        // The ids come from another node, and each segment costs a file and a list entry.
        if self.segments.len() >= MAX_SEGMENTS {
            return Err(StorageError::damaged(&self.dir, "too many segments").into());
        }

        let file = DiskFile::create(&self.dir.join(file_name(id))).await?;
        let ident = self.ident(id);
        self.segments.insert(index, StagedSegment::new(ident, file));
        self.open_segments.insert(id);
        self.dir_dirty = true;
        Ok(index)
    }

    const fn ident(&self, id: SegmentId) -> SegmentIdent {
        SegmentIdent {
            owner: Owner::Partition(self.key),
            id,
        }
    }

    /// Makes all staged bytes durable and saves the progress, so that a restart resumes from here.
    /// No write is in flight when this returns, even after an error.
    ///
    /// # Errors
    /// The disk's error: open the staging again.
    pub async fn sync(&mut self) -> Result<(), StageError> {
        // A sync covers only writes that have ended. Wait for the checkpoint even if a write has
        // failed, or it could later replace a newer `staged.json` with its older progress.
        let writes_result = self.wait_for_writes().await;
        self.join_checkpoint().await?;
        writes_result?;
        self.check_usable()?;

        let result = self.sync_all().await;
        self.failed |= result.is_err();
        result
    }

    /// Waits until no write or checkpoint is in flight, without syncing. The staging can then be
    /// reopened at its last saved progress.
    pub async fn wait_idle(&mut self) {
        for ended in [self.wait_for_writes().await, self.join_checkpoint().await] {
            if let Err(error) = ended {
                tracing::debug!(key = %self.key, %error, "a copy that is opened again");
            }
        }
    }

    /// Syncs the segments, and then saves the progress that describes them.
    async fn sync_all(&mut self) -> Result<(), StageError> {
        self.close_sealed().await?;
        for segment in &mut self.segments {
            segment.sync().await?;
        }

        // `replace_file` ends with a sync of the directory, which also covers the names of new
        // segments. If a power cut before that sync keeps the progress but loses a segment's name,
        // `resume` notices the missing file and the segment is copied again.
        self.dir_dirty = false;
        let bytes = self.progress_to_save().encode();
        disk::replace_file(&self.dir.join(layout::STAGED_FILE), bytes).await?;
        Ok(())
    }

    /// Forgets what is known of frames beyond the staged end. Call this whenever the staging
    /// shrinks. A missing deduplication mark can only cause a duplicate. A mark without its frame
    /// loses records, because the new owner would drop them when a WAL sends them again.
    fn forget_dropped_frames(&mut self) {
        self.assembler.reset();

        let Some(last) = self.segments.last() else {
            self.marks.clear();
            return;
        };
        let staged_end = last.scanner.edge().end;
        self.marks
            .retain(|_, (_, frame_end)| *frame_end <= staged_end);
    }
}
