//! A copy in progress on the target of a move.
//!
//! Invariants: bytes are verified and digested on arrival, so the freeze reads nothing back. A
//! restart resumes only from bytes that were synced and recorded. No staging is opened beside a
//! real copy of the same partition (rule R1).

mod at_once;
mod buffer;
mod checkpoint;
mod finish;
mod gate;
mod rescue;
mod rollback;
mod segment;
mod writes;

pub use buffer::StageBuf;
pub use gate::{WriteGate, WritePriority};
pub(crate) use rescue::RESCUED_EPOCH;
pub use rescue::rescue_staging;
pub use rollback::{installed_manifest, roll_back_install};

use crate::disk::{self, DiskFile};
use crate::error::{StageError, StorageError};
use crate::format::list::Marks;
use crate::format::progress::Progress;
use crate::format::segment::{Owner, SegmentIdent, file_name, parse_file_name};
use crate::layout;
use crate::layout::{ACKED_FILE, LIST_FILE, META_FILE};
use crate::limits::{FIRST_EXTENT_BYTES, MAX_SEGMENTS};
use crate::options::Options;
use checkpoint::Checkpoint;
use finish::Prepared;
use narad_core::ids::{MoveId, Offset, PartitionKey};
use narad_core::leases::OffsetRange;
use narad_core::manifest::{SegmentId, SegmentState, find_segment};
use segment::{StagedSegment, Verdict};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::{Path, PathBuf};
use std::rc::Rc;

/// A copy in progress. One task drives it; it lives on one executor.
#[derive(Debug)]
pub struct Staging {
    dir: PathBuf,
    key: PartitionKey,
    move_id: MoveId,
    options: Options,
    segments: Vec<StagedSegment>,
    marks: Marks,
    pending: VecDeque<glommio::Task<Result<(), StorageError>>>,
    gate: Option<Rc<WriteGate>>,
    /// The offsets that the source has declared damaged on its own disk, in order, and the records
    /// that they had.
    declared: BTreeMap<SegmentId, (Vec<OffsetRange>, u64)>,
    /// The counts of writes started and of writes ended.
    queued: u64,
    written: u64,
    checkpoint: Option<Checkpoint>,
    meta_file: Option<Rc<DiskFile>>,
    acked_file: Option<Rc<DiskFile>>,
    list_file: Option<Rc<DiskFile>>,
    /// The length of the list file.
    list_file_bytes: u64,
    /// The list that is on the disk.
    written_list: Vec<u8>,
    /// The copy whose mark "no capture" is on the disk.
    prepared: Option<Prepared>,
    /// `dir` is the real directory of the prepared copy.
    installed: bool,
    /// The space that the next preparation writes behind the last segment.
    tail_room_bytes: u64,
    failed: bool,
    dir_dirty: bool,
}

impl Staging {
    /// Opens the staging of a move, or creates an empty one. Resumes from the saved progress and
    /// drops later bytes.
    ///
    /// # Errors
    /// [`StageError::RealCopyExists`] (rule R1), or the disk's error.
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
            marks: Marks::new(),
            pending: VecDeque::new(),
            gate: None,
            declared: BTreeMap::new(),
            queued: 0,
            written: 0,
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

        staging.resume().await?;
        Ok(staging)
    }

    /// As [`Self::open_or_create`], but a move without a staging adopts that of the partition's
    /// latest earlier move. Adopted bytes count only after their digests match the source's (rule
    /// R4).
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

    /// Gives the staging of an earlier move to another one, durably.
    ///
    /// # Errors
    /// [`StorageError::Exists`] when the new move has one already, or the disk's error.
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

    /// The partition.
    pub const fn key(&self) -> PartitionKey {
        self.key
    }

    /// The move.
    pub const fn move_id(&self) -> MoveId {
        self.move_id
    }

    /// The staging's directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Everything staged, in offset order, with running digests.
    pub fn progress(&self) -> Vec<SegmentState> {
        self.segments.iter().map(StagedSegment::state).collect()
    }

    /// The offset after the last whole frame of a staged segment.
    pub fn end_of(&self, segment: SegmentId) -> Option<Offset> {
        let at = self.segments.binary_search_by_key(&segment, |s| s.id());
        Some(self.segments[at.ok()?].scanner.end())
    }

    /// Records in staged frames that are damaged at the source.
    pub fn damaged_records(&self) -> u64 {
        let lost = |s: &StagedSegment| self.lost_records(s.id(), s.scanner.edge().missing);
        self.segments.iter().map(lost).sum()
    }

    /// Corrects a scan's count of `missing` records. Only the source knows what a compacted segment
    /// has held.
    fn lost_records(&self, segment: SegmentId, missing: u64) -> u64 {
        let declared = self
            .declared
            .get(&segment)
            .filter(|_| segment.is_compacted());
        declared.map_or(missing, |(_, records)| missing.min(*records))
    }

    /// Accepts these offsets and their `records` as damaged, after the source has confirmed the
    /// damage on its own disk. The declaration is not saved.
    pub fn declare_damage(&mut self, segment: SegmentId, damaged: &[OffsetRange], records: u64) {
        self.declared.insert(segment, (damaged.to_vec(), records));
    }

    /// Sets the limit that later writes share with other copies; `None` removes the limit.
    pub fn set_gate(&mut self, gate: Option<Rc<WriteGate>>) {
        self.gate = gate;
    }

    /// An aligned buffer of `len` bytes for [`Self::write`].
    pub fn buffer(&self, len: usize) -> StageBuf {
        StageBuf::new(len)
    }

    /// Verifies and digests the next bytes of a segment and starts writing them; [`Self::sync`]
    /// makes them durable. `at` must be the staged length. Multiples of 4096 bytes are fastest. If
    /// the future is dropped midway, the staging must be reopened.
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
        self.check_usable()?;
        let index = self.segment(segment, at).await?;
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

        let end = at + bytes.len() as u64;
        let is_large = at == 0 && self.is_large_like_the_last(index, bytes.len());
        let staged = &mut self.segments[index];
        let reservation = staged
            .reserve(&self.dir, end, is_large, &self.options)
            .await;
        // After `Full` the call may be repeated; any other error needs a reopening.
        self.failed |= matches!(&reservation, Err(e) if !matches!(e, StageError::Full { .. }));
        reservation?;

        let staged = &mut self.segments[index];
        let declared_damage = self
            .declared
            .get(&segment)
            .map_or(&[][..], |(runs, _)| runs);
        let Verdict { bad, marks } = staged.verify(bytes.as_ref(), declared_damage);
        if let Some((at, what)) = bad {
            // Writes in flight may overlap the position at which the segment resumes.
            self.drain().await?;
            self.drop_high_marks();
            return Err(StageError::BadBytes { segment, at, what });
        }

        for (origin, end) in marks {
            crate::store::queued::raise_mark(&mut self.marks, origin, end);
        }
        let result = self.start_write(index, at, bytes).await;
        self.failed |= result.is_err();
        result
    }

    /// Whether a segment that begins with so many bytes follows one of a whole extent or more.
    fn is_large_like_the_last(&self, index: usize, first_bytes: usize) -> bool {
        let before = self.segments[..index].last();
        first_bytes as u64 >= FIRST_EXTENT_BYTES
            && before.is_some_and(|segment| segment.len() >= self.options.extent_bytes)
    }

    /// Checks that `bytes` more fit without using the reserve. Call it before a copy starts, so
    /// that a copy that cannot finish takes no space.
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

    async fn segment(&mut self, id: SegmentId, at: u64) -> Result<usize, StageError> {
        match self.segments.binary_search_by_key(&id, |s| s.id()) {
            Ok(i) => Ok(i),
            Err(_) if at != 0 => Err(StageError::NotContiguous {
                segment: id,
                at,
                staged: 0,
            }),
            Err(i) => {
                if self.segments.len() >= MAX_SEGMENTS {
                    return Err(StorageError::damaged(&self.dir, "too many segments").into());
                }
                let file = DiskFile::create(&self.dir.join(file_name(id))).await?;
                let ident = self.ident(id);
                self.segments.insert(i, StagedSegment::new(ident, file));
                self.dir_dirty = true;
                Ok(i)
            }
        }
    }

    const fn ident(&self, id: SegmentId) -> SegmentIdent {
        SegmentIdent {
            owner: Owner::Partition(self.key),
            id,
        }
    }

    /// Makes all staged bytes durable and saves the progress, so that a restart resumes from here.
    /// On return, also with an error, no write is in flight.
    ///
    /// # Errors
    /// The disk's error: open the staging again.
    pub async fn sync(&mut self) -> Result<(), StageError> {
        let drained = self.drain().await;
        self.join_checkpoint().await?;
        drained?;
        self.check_usable()?;
        let result = self.sync_all().await;
        self.failed |= result.is_err();
        result
    }

    /// Waits until no write or checkpoint is in flight, without syncing. The staging can then be
    /// reopened at its last saved progress.
    pub async fn wait_idle(&mut self) {
        for ended in [self.drain().await, self.join_checkpoint().await] {
            if let Err(error) = ended {
                tracing::debug!(key = %self.key, %error, "a copy that is opened again");
            }
        }
    }

    async fn sync_all(&mut self) -> Result<(), StageError> {
        let count = self.segments.len();
        for (i, segment) in self.segments.iter_mut().enumerate() {
            // A later segment exists, so this one is complete and gets its footer.
            if i + 1 < count {
                segment.write_footer().await?;
            }
            segment.sync().await?;
        }
        // `replace_file` syncs the directory. If a power cut still loses a new segment's name, that
        // segment is copied again.
        self.dir_dirty = false;
        let bytes = self.progress_to_save().encode();
        disk::replace_file(&self.dir.join(layout::STAGED_FILE), bytes).await?;
        Ok(())
    }

    /// Removes the files that the saved progress does not describe, and reopens those that it does.
    async fn resume(&mut self) -> Result<(), StageError> {
        let path = self.dir.join(layout::STAGED_FILE);
        let max_bytes = crate::limits::MAX_LIST_BYTES * 4;
        let names = disk::list_dir(&self.dir).await?;
        if names.is_empty() {
            return Ok(());
        }

        let progress = match disk::read_small(&path, max_bytes).await? {
            Some(bytes) => Progress::decode(&path, &bytes)?,
            None => Progress::default(),
        };

        let saved_ids: BTreeSet<_> = progress.segments.iter().map(|saved| saved.id()).collect();
        for name in &names {
            // A list or meta file is left from an install that did not happen or was rolled back.
            let is_saved = parse_file_name(name).is_some_and(|id| saved_ids.contains(&id));
            let is_staging_file = parse_file_name(name).is_some()
                || name == LIST_FILE
                || name == META_FILE
                || name == ACKED_FILE
                || Path::new(name).extension().is_some_and(|e| e == "tmp");
            if is_staging_file && !is_saved {
                disk::remove_file(&self.dir.join(name)).await?;
            }
        }

        for saved_segment in &progress.segments {
            let path = self.dir.join(file_name(saved_segment.id()));
            // A segment whose file is missing or too short has to be copied again.
            if !disk::exists(&path).await? {
                continue;
            }
            let file = DiskFile::open(&path).await?;
            if file.len()? < saved_segment.totals().len {
                continue;
            }
            let ident = self.ident(saved_segment.id());
            let mut segment = StagedSegment::resume(ident, file, saved_segment.totals()).await?;
            if let Some((len, digest)) = saved_segment.staged {
                segment.resume_inside_group(len, digest).await?;
            }
            self.segments.push(segment);
        }

        self.segments.sort_by_key(StagedSegment::id);
        self.marks = progress.marks();
        self.drop_high_marks();
        Ok(())
    }

    /// Drops the marks of frames that are not staged. A missing mark costs a duplicate, but a mark
    /// that is too high loses a record.
    fn drop_high_marks(&mut self) {
        let end = self.segments.last().map(|s| s.scanner.edge().end);
        self.marks
            .retain(|_, (_, at)| end.is_some_and(|end| *at <= end));
    }

    /// Keeps only these segments, which are in offset order, each cut to the given durable length.
    /// A prefix that was cut is read again to know its digest.
    pub async fn truncate_to(&mut self, keep: &[SegmentState]) -> Result<(), StageError> {
        assert!(keep.is_sorted_by_key(|segment| segment.id));
        self.drain().await?;
        self.join_checkpoint().await?;
        self.check_usable()?;
        for segment in std::mem::take(&mut self.segments) {
            match find_segment(keep, segment.id()) {
                Some(k) if k.durable_len >= segment.len() => self.segments.push(segment),
                Some(k) => self.segments.push(segment.cut(k.durable_len).await?),
                None => self.remove_segment(&segment).await?,
            }
        }
        self.drop_high_marks();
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

    async fn remove_segment(&mut self, segment: &StagedSegment) -> Result<(), StageError> {
        let path = self.dir.join(file_name(segment.id()));
        disk::remove_file(&path).await?;
        self.dir_dirty = true;
        Ok(())
    }

    /// Durably moves the given segments, if staged without damage, into `damaged/`, where nothing
    /// is deleted. The source's version has changed, so these may be the only good copies. Returns
    /// their paths.
    pub async fn keep_for_operator(
        &mut self,
        root: &Path,
        ids: &[SegmentId],
    ) -> Result<Vec<PathBuf>, StageError> {
        self.drain().await?;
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
            let target = layout::damaged_segment(root, self.key, self.move_id, *id).await?;
            let Some(target) = target else {
                continue;
            };

            self.segments[index].sync().await?;
            disk::rename(&self.dir.join(file_name(*id)), &target).await?;
            self.segments.remove(index);
            kept_paths.push(target);
        }

        self.drop_high_marks();
        Ok(kept_paths)
    }

    /// Durably moves the staging aside and returns its path. It may be the last copy, so it stays
    /// until [`layout::delete_asides`].
    pub async fn set_aside(mut self, root: &Path) -> Result<PathBuf, StageError> {
        self.drain().await?;
        self.join_checkpoint().await?;

        let parent = root.join(layout::ASIDE);
        Ok(layout::move_staged_to(&parent, &self.dir, self.key, self.move_id).await?)
    }
}
