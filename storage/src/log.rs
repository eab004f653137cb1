//! The log of one partition.
//!
//! Invariants: an acked append is durable, and visible unless a fence hides it. The manifest
//! describes only durable bytes.

use crate::backup::BackupPin;
use crate::disk;
use crate::error::{AppendError, StorageError};
use crate::format::batch::{Batch, StoredRecord};
use crate::format::list::Totals;
use crate::format::segment::Owner;
use crate::layout;
use crate::options::Options;
use crate::store::installed::InstalledCopy;
use crate::store::queued::AppendedRange;
use crate::store::read::{OnReadError, ReadBatch};
use crate::store::report::RecoveryReport;
use crate::store::scanning::scan_file;
use crate::store::spans::Span;
use crate::store::{LogStats, OnDurable, State, Store};
use futures::channel::oneshot;
use narad_core::ids::{CopyId, Offset, Origin, PartitionKey, WalId, WalSeq, WallMs};
use narad_core::leases::OffsetRange;
use narad_core::manifest::{InstallMark, Manifest, SegmentId, SegmentState};
use narad_core::moves::tail::BufferedLogTail;
use std::path::{Path, PathBuf};
use std::rc::Rc;

mod compaction;
mod cursors;
mod leases;
mod salvage;
mod upkeep;

pub use crate::store::pins::Pin;
pub use leases::Saved;
pub use salvage::{SalvageBatch, SalvageReader};

/// An open partition log. Clones share it; it lives on one executor.
#[derive(Clone, Debug)]
pub struct Log(Rc<Store>);

/// An append that was queued; see [`Log::submit`].
#[derive(Debug)]
pub struct PendingAppend {
    appended: AppendedRange,
    done: Option<oneshot::Receiver<Result<(), AppendError>>>,
}

impl PendingAppend {
    /// The offsets assigned to the records.
    pub const fn range(&self) -> AppendedRange {
        self.appended
    }

    /// Waits until the records are durable. Dropping the future does not undo the append.
    ///
    /// # Errors
    /// As [`Log::append`].
    pub async fn durable(self) -> Result<AppendedRange, AppendError> {
        if let Some(done) = self.done {
            done.await.unwrap_or_else(|_| {
                Err(AppendError::Closed {
                    reason: "the log was dropped".into(),
                })
            })?;
        }
        Ok(self.appended)
    }
}

impl Log {
    /// Creates an empty log. Only its directory exists until the first append.
    ///
    /// # Errors
    /// [`StorageError::Exists`] when the copy exists already.
    pub async fn create(
        root: &Path,
        copy: CopyId,
        options: &Options,
    ) -> Result<Self, StorageError> {
        let dir = layout::partition_dir(root, copy);
        if disk::exists(&dir).await? {
            return Err(StorageError::Exists { path: dir });
        }
        layout::copy_index::add(root, copy);
        disk::create_dir(&dir).await?;
        Ok(Self(Store::new(
            &dir,
            Owner::Partition(copy.key),
            copy.epoch,
            options,
            State::empty(options.cache_bytes),
        )))
    }

    /// Opens a copy and recovers it. The work is bounded by the active segment. When the newest
    /// segment is of an earlier epoch it is sealed; the next append starts one of this epoch.
    ///
    /// # Errors
    /// [`StorageError::NoSuchCopy`], [`StorageError::NewerVersion`], [`StorageError::Foreign`], or
    /// the disk's error. Damage is not an error: it is in the report, and reads skip it.
    pub async fn open(
        root: &Path,
        copy: CopyId,
        options: &Options,
    ) -> Result<(Self, RecoveryReport), StorageError> {
        let dir = layout::partition_dir(root, copy);
        if !disk::exists(&dir).await? {
            return Err(StorageError::NoSuchCopy { copy, path: dir });
        }
        let owner = Owner::Partition(copy.key);
        let (store, report) = Store::open(&dir, owner, copy.epoch, options, None).await?;
        Ok((Self(store), report))
    }

    /// As [`Self::open`], for a copy that was just installed: the state comes from the install. The
    /// disk is read only if a staged segment holds no records.
    ///
    /// # Errors
    /// As [`Self::open`].
    pub async fn open_installed(
        root: &Path,
        installed: InstalledCopy,
        options: &Options,
    ) -> Result<(Self, RecoveryReport), StorageError> {
        let copy = installed.copy();
        let dir = layout::partition_dir(root, copy);
        let owner = Owner::Partition(copy.key);
        let known = Some(installed);
        let (store, report) = Store::open(&dir, owner, copy.epoch, options, known).await?;
        Ok((Self(store), report))
    }

    /// The identity of this copy.
    pub fn copy(&self) -> CopyId {
        CopyId {
            key: self.key(),
            epoch: self.0.epoch,
        }
    }

    fn key(&self) -> PartitionKey {
        match self.0.owner {
            Owner::Partition(key) => key,
            Owner::Wal(_) => unreachable!("a log is made for partitions only"),
        }
    }

    /// The copy's directory.
    pub fn dir(&self) -> &Path {
        &self.0.dir
    }

    /// Appends records as one frame and returns when they are durable. Concurrent appends share one
    /// write and one sync. Dropping the future after its first poll does not undo the append. An
    /// empty batch succeeds without a write.
    ///
    /// # Errors
    /// [`AppendError`]. After `Closed` the outcome is unknown; after the other errors nothing was
    /// written.
    pub async fn append(
        &self,
        records: impl Into<Batch>,
        origin: Option<Origin>,
    ) -> Result<AppendedRange, AppendError> {
        self.submit(records, origin)?.durable().await
    }

    /// The first half of [`Self::append`]. It queues the records without awaiting, so the caller's
    /// preceding checks still hold.
    ///
    /// # Errors
    /// As [`Self::append`].
    pub fn submit(
        &self,
        records: impl Into<Batch>,
        origin: Option<Origin>,
    ) -> Result<PendingAppend, AppendError> {
        let (appended, done) = self.0.submit(records.into(), origin)?;
        Ok(PendingAppend { appended, done })
    }

    /// Sets the callback that receives the key and value bytes of each durable group, even if the
    /// appends were abandoned. Replaces the previous callback.
    pub fn on_durable(&self, callback: impl Fn(u64) + 'static) {
        let callback = OnDurable(Rc::new(callback));
        self.0.on_durable.replace(Some(callback));
    }

    /// The high-watermark: the exclusive bound of the readable offsets.
    pub fn hwm(&self) -> Offset {
        self.0.state.borrow().hwm()
    }

    /// Retention's lower bound: the first offset that may be read.
    pub fn start(&self) -> Offset {
        self.0.state.borrow().meta.start()
    }

    /// The consumers' committed offset.
    pub fn frontier(&self) -> Offset {
        self.0.state.borrow().meta.frontier()
    }

    /// Offset after the last durable record, hidden ones included.
    pub fn end(&self) -> Offset {
        self.0.state.borrow().meta.durable()
    }

    /// The offset of the next append: [`Self::end`] plus the records queued or in flight.
    pub fn next(&self) -> Offset {
        self.0.state.borrow().queue.next()
    }

    /// The visibility fence, if any: records from `.0` up to `.1` are hidden.
    pub fn fence(&self) -> Option<(Offset, Offset)> {
        self.0.state.borrow().meta.fence()
    }

    /// How this copy was installed, until [`Self::clear_install_mark`].
    pub fn install_mark(&self) -> Option<InstallMark> {
        self.0.state.borrow().meta.install()
    }

    /// Moves the committed offset forward (an earlier one is ignored); durable with the next
    /// [`Self::persist_meta`].
    pub fn set_frontier(&self, frontier: Offset) {
        let mut state = self.0.state.borrow_mut();
        let frontier = frontier.min(state.hwm());
        state.meta.raise_frontier(frontier);
    }

    /// The ranges acked above the frontier, as the move that brought this copy told them. A lease
    /// table has the later ones.
    pub fn acked(&self) -> Vec<OffsetRange> {
        self.0.state.borrow().acked.to_vec()
    }

    /// Whether a record is in one of the [acked ranges](Self::acked).
    pub fn is_acked_ahead(&self, offset: Offset) -> bool {
        self.0.state.borrow().acked.contains(offset)
    }

    /// Whether changes wait for [`Self::persist_meta`].
    pub fn meta_dirty(&self) -> bool {
        self.0.state.borrow().meta.is_dirty()
    }

    /// The log's end, if [`Self::persist_meta`] has not saved it. After a crash, damage in the last
    /// write before such an end cannot be told from an unfinished write.
    pub fn unsaved_end(&self) -> Option<Offset> {
        self.0.state.borrow().meta.unsaved_end()
    }

    /// Whether [`Self::persist_meta`] has saved no end inside the newest segment. After a crash,
    /// the loss of that file could go unnoticed.
    pub fn has_unsaved_segment(&self) -> bool {
        let state = self.0.state.borrow();
        let newest = state.segments.last();
        newest.is_some_and(|newest| !state.meta.has_saved_beyond(newest.id.base))
    }

    /// Makes the frontier, cursors and the rest of the meta file durable.
    ///
    /// # Errors
    /// The disk's error: the previous state stays intact, and the call may be repeated.
    /// [`StorageError::Closed`]: the log has stopped or was closed, and nothing was written; a
    /// successful close has saved the state.
    pub async fn persist_meta(&self) -> Result<(), StorageError> {
        // A close waits for every save that has passed this check.
        self.0.ensure_open()?;
        self.0.persist_meta().await
    }

    /// Highest dispatched sequence of a WAL that was appended or is being appended; 0 when none.
    pub fn mark(&self, wal: WalId) -> WalSeq {
        self.0.state.borrow().queue.mark(wal)
    }

    /// Reads visible records from `from`: at most `max_records`, and at most `max_bytes` of keys
    /// and values, but at least one record. An empty batch with `next == from` means that nothing
    /// is visible there yet. Damaged and deleted records are skipped and counted; those that
    /// compaction has removed are listed apart.
    pub async fn read(
        &self,
        from: Offset,
        max_records: usize,
        max_bytes: usize,
    ) -> Result<ReadBatch, StorageError> {
        self.0.read(from, max_records, max_bytes).await
    }

    /// As [`Self::read`], but blocks that the disk cannot read count as damage: their records are
    /// skipped and the others are returned. Meant for read errors that persist.
    ///
    /// # Errors
    /// The disk's error if no block at all is readable, because the data may then be intact.
    pub async fn read_skipping_bad_blocks(
        &self,
        from: Offset,
        max_records: usize,
        max_bytes: usize,
    ) -> Result<ReadBatch, StorageError> {
        let on_error = OnReadError::Skip;
        self.0.read_as(from, max_records, max_bytes, on_error).await
    }

    /// Continues after [`Self::read_skipping_bad_blocks`]: bad blocks that its read-ahead skipped
    /// are not retried. Any other read error is returned.
    pub async fn read_without_retry(
        &self,
        from: Offset,
        max_records: usize,
        max_bytes: usize,
    ) -> Result<ReadBatch, StorageError> {
        let on_error = OnReadError::FailUnlessSkipped;
        self.0.read_as(from, max_records, max_bytes, on_error).await
    }

    /// The whole frames around a record. `None` if the record is in memory or cannot be located.
    pub async fn span_around(&self, offset: Offset) -> Option<Span> {
        self.0.span_around(offset).await
    }

    /// Reads the intact records of a span, and nothing ahead. They keep their frames in memory.
    pub async fn read_span(&self, span: Span) -> Result<Vec<(Offset, StoredRecord)>, StorageError> {
        self.0.read_span(span).await
    }

    /// First visible offset whose record has this time or a later one; the high-watermark when
    /// there is none.
    pub async fn offset_at(&self, time: WallMs) -> Result<Offset, StorageError> {
        self.0.offset_at(time).await
    }

    /// Waits until the high-watermark is above `offset`, or the log has stopped.
    pub async fn wait_past(&self, offset: Offset) {
        self.0.past(offset).await;
    }

    /// Waits until no append is queued or in flight. The caller must have stopped new appends.
    pub async fn wait_idle(&self) {
        self.0.until_idle().await;
    }

    /// Waits until a log that has [stopped](Self::failed) has no write in flight, so that it can be
    /// opened a second time. It stays readable.
    pub async fn wait_for_writes(&self) {
        self.0.quiesce().await;
    }

    /// Describes the durable bytes. No I/O.
    pub fn manifest(&self) -> Manifest {
        let state = self.0.state.borrow();
        let last_index = state.segments.len().wrapping_sub(1);
        Manifest {
            segments: state
                .segments
                .iter()
                .enumerate()
                .filter(|(_, segment)| segment.totals.end > state.meta.start())
                .map(|(index, segment)| SegmentState {
                    id: segment.id,
                    durable_len: segment.totals.len,
                    digest: segment.totals.digest,
                    end: segment.totals.end,
                    sealed: !(state.active && index == last_index),
                })
                .collect(),
            start: state.meta.start(),
            hwm: state.hwm(),
            frontier: state.meta.frontier(),
            acked: state.acked.to_vec(),
            cursors: state.meta.cursors().to_vec(),
            stored: state
                .segments
                .iter()
                .map(|segment| (segment.id, state.stored_at(segment)))
                .collect(),
            marks: state
                .durable_marks
                .iter()
                .map(|(wal, (seq, _))| Origin {
                    wal: *wal,
                    seq: *seq,
                })
                .collect(),
            fence: state.meta.fence(),
        }
    }

    /// Digest of the first `len` bytes of a segment, from the disk; `None` when there is no such
    /// segment or it is shorter.
    pub async fn digest_prefix(
        &self,
        segment: SegmentId,
        len: u64,
    ) -> Result<Option<u32>, StorageError> {
        let listed_totals = {
            let state = self.0.state.borrow();
            let totals = state
                .position_of(segment)
                .map(|index| state.segments[index].totals);
            totals.filter(|totals| totals.len >= len)
        };
        let Some(totals) = listed_totals else {
            return Ok(None);
        };
        if totals.len == len {
            return Ok(Some(totals.digest));
        }

        let Some(file) = self.0.readable_segment_file(segment).await? else {
            return Ok(None);
        };
        let ident = self.0.ident(segment);
        let start_totals = Totals::empty(segment.base);
        match scan_file(&file, ident, start_totals, len, &mut |_| {}).await {
            Ok((scanner, _)) => Ok((scanner.fed() == len).then(|| scanner.digest())),
            // A retry would fail for ever; a fresh copy can skip the bad block.
            Err(error) if crate::store::bad_blocks::is_block_error(&error) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// The last segment and its durable length.
    pub fn last_segment(&self) -> Option<(SegmentId, u64)> {
        let state = self.0.state.borrow();
        state.segments.last().map(|last| (last.id, last.totals.len))
    }

    /// Path of a segment's file, for sending it below its durable length.
    pub fn segment_path(&self, segment: SegmentId) -> Option<PathBuf> {
        let state = self.0.state.borrow();
        state.position_of(segment)?;
        Some(self.0.path_of(segment))
    }

    /// Keeps retention and compaction from deleting records at or above `from` while the pin lives.
    #[must_use]
    pub fn pin(&self, from: Offset) -> Pin {
        Pin::new(&self.0, from)
    }

    /// Pins all records for a backup.
    pub fn pin_for_backup(&self) -> BackupPin {
        BackupPin::new(&self.0)
    }

    /// Sets whether the last durable bytes stay in memory, for [`Self::tail_after`].
    pub fn keep_tail(&self, keeps: bool) {
        self.0.state.borrow_mut().tail.set_wanted(keeps);
    }

    /// What a copy that ends with this segment and length lacks of the last segment, if that is in
    /// memory.
    pub fn tail_after(&self, staged: (SegmentId, u64)) -> Option<BufferedLogTail> {
        let state = self.0.state.borrow();
        state.tail.after(staged, state.active_segment()?)
    }

    /// Sizes and counts of work.
    pub fn stats(&self) -> LogStats {
        self.0.stats()
    }

    /// A counter that changes whenever the log appends, reads from the disk or writes its meta
    /// file.
    pub fn activity(&self) -> u64 {
        self.0.activity()
    }

    /// Whether [`Self::trim`] would release open files, cached records or reserved space.
    pub fn holds_resources(&self) -> bool {
        self.0.holds_resources()
    }

    /// The reason why the log takes no appends, if it has stopped or was closed.
    pub fn failed(&self) -> Option<String> {
        self.0.state.borrow().closed.clone()
    }

    /// Removes the install mark once the flip is known, which makes this an ordinary copy.
    ///
    /// # Errors
    /// The disk's error, or [`StorageError::Closed`] if the log has stopped or was closed. The mark
    /// stays unless the meta file was written.
    pub async fn clear_install_mark(&self) -> Result<(), StorageError> {
        self.0.ensure_open()?;
        if !self.0.remove_install_mark().await? {
            return Ok(());
        }
        // These steps are idempotent, so a concurrent close does no harm.
        disk::remove_file(&self.0.dir.join(layout::STAGED_FILE)).await?;
        self.0.trim_copied().await
    }

    /// Releases the reserved space, memory and open files of an idle partition. Appends and reads
    /// may continue at any time.
    pub async fn trim(&self) -> Result<(), StorageError> {
        self.0.trim().await
    }

    /// Whether the log holds any file open.
    pub fn has_open_files(&self) -> bool {
        self.0.has_open_files()
    }

    /// Closes the files without disk I/O, for a process near its descriptor limit. Appends and
    /// reads reopen them on demand.
    pub fn close_files(&self) {
        self.0.close_files();
    }

    /// As [`Self::close`], for a copy that will not be served: the files stay as a crash would
    /// leave them.
    pub async fn abandon(self) {
        self.0.abandon().await;
    }

    /// Stops appends on all clones, waits for those in flight, and saves the list and the meta
    /// file.
    ///
    /// # Errors
    /// The disk's error; the next open recovers.
    pub async fn close(self) -> Result<(), StorageError> {
        self.0.close().await
    }
}
