//! The segmented log that stores a partition or an ingress WAL. An *ingress WAL* holds the records
//! that a node has confirmed but has not yet passed to their partitions' owners.
//!
//! A partition and a WAL have the same needs. A confirmed record must survive a power cut, old
//! records must be cheap to delete, and a restart must not read the whole log. A [`Store`]
//! therefore appends to a sequence of segment files in offset order. Only the last segment can be
//! *active*, which means that it takes appends. The others are *sealed*, and are deleted as whole
//! files. A segment holds one checksummed *frame* for each appended batch. Beside the segments, the
//! *segment list* describes each segment, and the *meta file* saves the start, the frontier and the
//! other durable offsets shown below.
//!
//! ```text
//!      start        frontier              hwm      durable end       next offset
//!        v             v                   v            v                 v
//!   -----+-------------+-------------------+------------+-----------------+
//!   gone |  all acked  |  not all acked    |   hidden   | queued, or in   |
//!        |             |                   |            | flight to disk  |
//!   -----+-------------+-------------------+------------+-----------------+
//!        |<------ visible to readers ----->|
//! ```
//!
//! A record becomes visible only after it is durable. Otherwise a consumer could ack an offset that
//! a crash then assigns to a different record. The high-watermark (`hwm`) normally equals the
//! durable end. The exception is a *fence*, with which a forced promotion hides the copied records
//! that the old owner had not reported as visible.
//!
//! A store belongs to one executor, so other tasks can change its [`State`] only at an `await`.
//! Holding a borrow of the state across an `await` would make those tasks panic, and clippy rejects
//! such code. An operation that spans several awaits either takes one of the store's locks, or
//! checks the state again after each await.
//!
//! This file defines the shared state. The main paths are in [`append`], [`read`] and [`recover`],
//! and `FORMAT.md` describes the files.

pub(crate) mod acked;
pub(crate) mod age;
pub(crate) mod append;
pub(crate) mod bad_blocks;
pub(crate) mod cache;
mod chunks;
pub(crate) mod compact;
pub(crate) mod fill;
mod fill_trial;
mod gaps;
pub(crate) mod group;
mod group_writer;
pub(crate) mod index;
pub(crate) mod installed;
pub(crate) mod journal;
mod list;
pub(crate) mod losses;
pub(crate) mod maintenance;
pub(crate) mod meta;
pub(crate) mod missing;
pub(crate) mod opening;
mod pieces;
pub(crate) mod pins;
pub(crate) mod queued;
pub(crate) mod read;
pub(crate) mod read_ahead;
pub(crate) mod recover;
pub(crate) mod repair;
pub(crate) mod report;
pub(crate) mod scanning;
pub(crate) mod scrub;
mod space;
pub(crate) mod spans;
mod tail;
pub(crate) mod wait;

use crate::disk::DiskFile;
use crate::error::{AppendError, StorageError};
use crate::format::list::{IndexPoint, Marks, Totals};
use crate::format::segment::{Owner, SegmentIdent, file_name};
use crate::limits::OPEN_SEGMENTS;
use crate::options::Options;
use cache::Cache;
use futures::lock::Mutex;
use glommio::sync::Semaphore;
use narad_core::ids::{Epoch, Offset};
use narad_core::manifest::SegmentId;
use narad_core::retention::SizeLimit;
use read_ahead::ReadAhead;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use wait::Waiters;

/// One segment of an open log.
#[derive(Debug)]
pub(crate) struct Segment {
    pub(crate) id: SegmentId,
    /// The length, digest and record counts of the segment's durable part.
    pub(crate) totals: Totals,
    /// Points of the sparse index, for the bytes from `unindexed` on.
    pub(crate) index: Vec<IndexPoint>,
    /// Bytes at the start for which the index has no points yet.
    pub(crate) unindexed: u64,
    /// The file's footer is known to hold every point of `index`.
    pub(crate) has_footer: bool,
    /// A scan is finding the points before those of `index`, so these must stay in memory.
    pub(crate) is_being_indexed: bool,
    /// `None` while the file is closed. [`Store::segment_file`] opens it on demand.
    pub(crate) file: Option<Rc<DiskFile>>,
}

impl Segment {
    /// Counts the records at or above the log's `start` that compaction has removed.
    pub(crate) fn removed(&self, start: Offset) -> u64 {
        if !self.id.is_compacted() {
            return 0;
        }

        let covered_offsets = self.totals.end.0.saturating_sub(self.id.base.max(start).0);
        let kept_records = self.totals.records.saturating_add(self.totals.missing);
        covered_offsets.saturating_sub(kept_records)
    }
}

/// The size of one open log, and counters of the work that it has done.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogStats {
    /// Durable bytes in all segments.
    pub bytes: u64,
    /// Readable records in all segments.
    pub records: u64,
    /// Records that are damaged or missing.
    pub missing: u64,
    /// The number of segments, including the active segment.
    pub segments: usize,
    /// Segments that take no more appends.
    pub sealed: usize,
    /// Group writes since the log was opened.
    pub writes: u64,
    /// Syncs of segment data since the log was opened.
    pub syncs: u64,
    /// The part of `syncs` that were flushes which other logs could share.
    pub shared_syncs: u64,
    /// The groups that went to the disk before the previous group's callers had their turn.
    pub prompt_groups: u64,
    /// Bytes of group writes since the log was opened.
    pub written_bytes: u64,
    /// The part of `written_bytes` that is padding.
    pub padding_bytes: u64,
    /// Zeros written ahead of small appends, in bytes.
    pub filled_bytes: u64,
    /// The number of extents that were preallocated.
    pub extents: u64,
    /// Reads from the disk for consumers since the log was opened.
    pub reads: u64,
    /// Bytes of those reads.
    pub read_bytes: u64,
    /// Appends (batches) made durable since the log was opened.
    pub appends: u64,
}

/// The mutable state of an open log.
#[derive(Debug)]
pub(crate) struct State {
    /// Sorted by id, which is offset order. Lookups use binary search.
    pub(crate) segments: Vec<Segment>,
    /// Whether the last segment takes appends. If not, the next append creates a segment.
    pub(crate) active: bool,
    preallocation: space::Preallocation,
    fill: fill::ZeroFill,
    pub(crate) queue: queued::AppendQueue,
    pub(crate) meta: meta::MetaState,
    list_writer: list::ListWriter,
    pub(crate) pins: pins::Pins,
    pub(crate) tail: tail::KeptTail,
    pub(crate) acked: acked::AckedRanges,
    pub(crate) journal: Option<journal::Journal>,
    pub(crate) recovered: journal::RecoveredFrames,
    stored: age::StoreTimes,
    /// The deduplication marks: for each ingress WAL, the highest sequence number that is durable
    /// here. The queue has its own marks, which include unwritten appends. Saving those would lose
    /// records, because after a crash their retries would be dropped as duplicates.
    pub(crate) durable_marks: Marks,
    /// The reason why the log refuses appends, once it has been closed or has failed.
    pub(crate) closed: Option<String>,
    cache: Cache,
    read_aheads: Vec<ReadAhead>,
    pieces: pieces::Pieces,
    /// The lost records of each compacted segment in which a read has found damage. The value is
    /// `None` if the lost records could not be counted.
    losses: BTreeMap<SegmentId, Option<Vec<losses::Loss>>>,
    /// The limit of retention by size, if there is one. See [`Self::segment_bytes`].
    pub(crate) size_limit: Option<SizeLimit>,
    /// Only the counters are kept here. [`Store::stats`] computes the sizes.
    work: LogStats,
}

/// One open log: the common base of a partition's `Log` and of a `Wal`.
#[derive(Debug)]
pub(crate) struct Store {
    pub(crate) dir: PathBuf,
    pub(crate) owner: Owner,
    pub(crate) epoch: Epoch,
    pub(crate) options: Options,
    pub(crate) state: RefCell<State>,
    pub(crate) waiters: Waiters,
    /// Held to write to, seal or trim the active segment. Without it, a trim could cut off a group
    /// that is being written.
    pub(crate) write_lock: Semaphore,
    /// Held to write the journal. A journal write may save the meta file, so this lock must be
    /// taken before the meta lock to avoid a deadlock.
    pub(crate) journal_lock: Semaphore,
    /// Held to write the meta file. Two concurrent saves would choose the same slot.
    pub(crate) meta_lock: Semaphore,
    /// Held to write the segment list, so that an older list cannot replace a newer one.
    pub(crate) list_lock: Semaphore,
    /// Held by retention and compaction from choosing segments until the list omits them, so that
    /// neither deletes a segment on which the other is working.
    pub(crate) retention_lock: Semaphore,
    /// Held to rebuild an index, so that concurrent readers cause only one scan.
    index_scan_lock: Arc<Mutex<()>>,
    pub(crate) meta_file: RefCell<Option<Rc<DiskFile>>>,
    /// Called after each durable group.
    pub(crate) on_durable: RefCell<Option<OnDurable>>,
}

/// A callback that receives the total size of a group's keys and values, in bytes.
#[derive(Clone)]
pub(crate) struct OnDurable(pub(crate) Rc<dyn Fn(u64)>);

impl fmt::Debug for OnDurable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("OnDurable")
    }
}

impl State {
    pub(crate) fn empty(cache_bytes: usize) -> Self {
        Self {
            segments: Vec::new(),
            active: false,
            preallocation: Default::default(),
            fill: Default::default(),
            queue: Default::default(),
            meta: Default::default(),
            list_writer: Default::default(),
            pins: Default::default(),
            tail: Default::default(),
            acked: Default::default(),
            journal: None,
            recovered: Default::default(),
            stored: BTreeMap::new(),
            durable_marks: Marks::new(),
            closed: None,
            cache: Cache::new(cache_bytes),
            read_aheads: Vec::new(),
            pieces: Default::default(),
            losses: BTreeMap::new(),
            size_limit: None,
            work: LogStats::default(),
        }
    }

    pub(crate) fn hwm(&self) -> Offset {
        self.meta.hwm()
    }

    /// The segments that take no more appends.
    pub(crate) fn sealed(&self) -> &[Segment] {
        &self.segments[..self.segments.len() - usize::from(self.active)]
    }

    /// The segment that takes appends.
    pub(crate) fn active_segment(&self) -> Option<&Segment> {
        if self.active {
            self.segments.last()
        } else {
            None
        }
    }

    /// The size at which the active segment counts as full. Retention deletes whole segments, so a
    /// log with a size limit needs short segments to stay close to the limit.
    pub(crate) fn segment_bytes(&self, options: &Options) -> u64 {
        let Some(limit) = self.size_limit else {
            return options.segment_bytes;
        };
        options
            .segment_bytes
            .min(limit.segment_bytes(self.segments.len()))
    }

    /// The first offset that must not be deleted, because a move or a backup has pinned it or
    /// because it is not visible yet.
    pub(crate) fn pinned_from(&self) -> Offset {
        match self.pins.first() {
            Some(pin) => self.hwm().min(pin),
            None => self.hwm(),
        }
    }

    /// The index of a segment in `segments`. The index is valid only until the next await.
    pub(crate) fn position_of(&self, id: SegmentId) -> Option<usize> {
        self.segments.binary_search_by_key(&id, |s| s.id).ok()
    }

    fn segment(&self, id: SegmentId) -> Option<&Segment> {
        self.position_of(id).map(|at| &self.segments[at])
    }

    fn segment_mut(&mut self, id: SegmentId) -> Option<&mut Segment> {
        self.position_of(id).map(|at| &mut self.segments[at])
    }

    pub(crate) fn check_open(&self) -> Result<(), AppendError> {
        match &self.closed {
            None => Ok(()),
            Some(reason) => Err(AppendError::Closed {
                reason: reason.clone(),
            }),
        }
    }

    /// Closes the oldest files of sealed segments, except `keep`, until at most [`OPEN_SEGMENTS`]
    /// are open. Otherwise a replay of a long log could exhaust the file descriptors. A read in
    /// flight is not affected, because it holds its own reference to the file.
    pub(crate) fn close_others(&mut self, keep: SegmentId) {
        let sealed = self.sealed().len();
        let open = self.sealed().iter().filter(|s| s.is_open());
        let mut surplus = open.count().saturating_sub(OPEN_SEGMENTS);

        for segment in &mut self.segments[..sealed] {
            if surplus == 0 {
                return;
            }
            if segment.id != keep && segment.is_open() {
                segment.close();
                surplus -= 1;
            }
        }
    }
}

impl Store {
    pub(crate) fn new(
        dir: &Path,
        owner: Owner,
        epoch: Epoch,
        options: &Options,
        state: State,
    ) -> Rc<Self> {
        Rc::new(Self {
            dir: dir.to_path_buf(),
            owner,
            epoch,
            options: options.bounded(),
            state: RefCell::new(state),
            waiters: Waiters::default(),
            write_lock: Semaphore::new(1),
            journal_lock: Semaphore::new(1),
            meta_lock: Semaphore::new(1),
            list_lock: Semaphore::new(1),
            retention_lock: Semaphore::new(1),
            index_scan_lock: Arc::default(),
            meta_file: RefCell::new(None),
            on_durable: RefCell::new(None),
        })
    }

    pub(crate) fn ident(&self, id: SegmentId) -> SegmentIdent {
        SegmentIdent {
            owner: self.owner,
            id,
        }
    }

    pub(crate) fn path_of(&self, id: SegmentId) -> PathBuf {
        self.dir.join(file_name(id))
    }

    /// Whether a segment has been removed from the log. Check this after a read: a removed file is
    /// truncated in steps, so a read that overlaps the removal would report false damage.
    pub(crate) fn is_gone(&self, id: SegmentId) -> bool {
        self.state.borrow().position_of(id).is_none()
    }

    pub(crate) fn stats(&self) -> LogStats {
        let state = self.state.borrow();
        // The sums saturate, because damaged segments can claim huge numbers of missing records.
        let sum =
            |f: fn(&Segment) -> u64| state.segments.iter().map(f).fold(0, u64::saturating_add);
        LogStats {
            bytes: sum(|s| s.totals.len),
            records: sum(|s| s.totals.records),
            missing: sum(|s| s.totals.missing),
            segments: state.segments.len(),
            sealed: state.sealed().len(),
            ..state.work
        }
    }

    /// As [`Self::segment_file`], for a reader. It also works after an error has made the file
    /// system read-only. Such a handle is not kept, or it would fail a write after the repair.
    pub(crate) async fn readable_segment_file(
        &self,
        id: SegmentId,
    ) -> Result<Option<Rc<DiskFile>>, StorageError> {
        match self.segment_file(id).await {
            Err(error) if error.is_read_only() => {}
            outcome => return outcome,
        }

        let opened = DiskFile::open_read_only(&self.path_of(id)).await;
        match self.is_gone(id) {
            true => Ok(None),
            false => opened.map(Some),
        }
    }

    /// Returns the file of a segment, and opens it if necessary. Returns `None` if the segment has
    /// been removed from the log.
    pub(crate) async fn segment_file(
        &self,
        id: SegmentId,
    ) -> Result<Option<Rc<DiskFile>>, StorageError> {
        {
            let state = self.state.borrow();
            let Some(index) = state.position_of(id) else {
                return Ok(None);
            };
            if let Some(file) = &state.segments[index].file {
                return Ok(Some(file.clone()));
            }
        }

        let opened = DiskFile::open(&self.path_of(id)).await;

        // Retention may have deleted the segment during the await. Check that before the result of
        // the open, or a normal deletion would be reported as a disk error.
        let mut state = self.state.borrow_mut();
        let Some(index) = state.position_of(id) else {
            return Ok(None);
        };

        // If another task has opened the file meanwhile, both tasks use that task's handle.
        let file = state.segments[index].file.get_or_insert(opened?).clone();
        state.close_others(id);
        Ok(Some(file))
    }
}
