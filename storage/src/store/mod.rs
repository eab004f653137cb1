//! The segmented log under partitions and WALs: state, group commit, recovery, reading.
//!
//! Invariants: a store runs on one executor, so state changes between two awaits are atomic. No
//! borrow of the state is held across an await. Visible records are durable. Segments are in offset
//! order, and only the last may be active. Each part of the state has a type that keeps its own
//! invariants.

pub(crate) mod acked;
pub(crate) mod age;
pub(crate) mod append;
pub(crate) mod bad_blocks;
pub(crate) mod cache;
mod chunks;
pub(crate) mod compact;
pub(crate) mod fill;
mod fill_trial;
pub(crate) mod group;
pub(crate) mod index;
pub(crate) mod installed;
pub(crate) mod journal;
mod list;
pub(crate) mod losses;
pub(crate) mod maintenance;
pub(crate) mod meta;
pub(crate) mod opening;
mod pieces;
mod pins;
pub(crate) mod queued;
pub(crate) mod read;
pub(crate) mod read_ahead;
pub(crate) mod recover;
pub(crate) mod repair;
pub(crate) mod report;
pub(crate) mod scanning;
pub(crate) mod scrub;
mod space;
mod tail;
pub(crate) mod wait;

use crate::disk::DiskFile;
use crate::error::AppendError;
use crate::format::list::{IndexPoint, Marks, Totals};
use crate::format::segment::{Owner, SegmentIdent, file_name};
use crate::limits::OPEN_SEGMENTS;
use crate::options::Options;
use cache::Cache;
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
use wait::Waiters;

/// One segment of an open log.
#[derive(Debug)]
pub(crate) struct Segment {
    pub(crate) id: SegmentId,
    /// The totals up to the durable length.
    pub(crate) totals: Totals,
    /// Points of the sparse index, for the bytes from `unindexed` on.
    pub(crate) index: Vec<IndexPoint>,
    /// Bytes at the start for which the index has no points yet.
    pub(crate) unindexed: u64,
    pub(crate) has_footer: bool,
    pub(crate) file: Option<Rc<DiskFile>>,
}

impl Segment {
    /// The offsets from the log's `start` on whose records compaction has removed.
    pub(crate) fn removed(&self, start: Offset) -> u64 {
        let offsets = self.totals.end.0.saturating_sub(self.id.base.max(start).0);
        let held = self.totals.records.saturating_add(self.totals.missing);
        if self.id.is_compacted() {
            offsets.saturating_sub(held)
        } else {
            0
        }
    }
}

/// Counts of work done by one open log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogStats {
    /// Durable bytes in all segments.
    pub bytes: u64,
    /// Readable records in all segments.
    pub records: u64,
    /// Records that are damaged or missing.
    pub missing: u64,
    /// Segments.
    pub segments: usize,
    /// Segments that take no more appends.
    pub sealed: usize,
    /// Group writes since the log was opened.
    pub writes: u64,
    /// Syncs of segment data since the log was opened.
    pub syncs: u64,
    /// The part of `syncs` that were flushes which other logs could share.
    pub shared_syncs: u64,
    /// Bytes of group writes since the log was opened.
    pub written_bytes: u64,
    /// The part of `written_bytes` that is padding.
    pub padding_bytes: u64,
    /// Zeros written ahead of small appends, in bytes.
    pub filled_bytes: u64,
    /// Times space was reserved ahead.
    pub extents: u64,
    /// Reads from the disk for consumers since the log was opened.
    pub reads: u64,
    /// Bytes of those reads.
    pub read_bytes: u64,
    /// Appends (batches) made durable since the log was opened.
    pub appends: u64,
}

#[derive(Debug)]
pub(crate) struct State {
    pub(crate) segments: Vec<Segment>,
    /// The last segment takes appends.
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
    /// Marks of everything durable.
    pub(crate) durable_marks: Marks,
    pub(crate) closed: Option<String>,
    cache: Cache,
    read_aheads: Vec<ReadAhead>,
    pieces: pieces::Pieces,
    /// The losses of compacted segments in which a read has met damage; `None` if they could not be
    /// counted.
    losses: BTreeMap<SegmentId, Option<Vec<losses::Loss>>>,
    /// The retention by size, for which segments are kept short.
    pub(crate) size_limit: Option<SizeLimit>,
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
    /// Held to write to, seal or trim the active segment.
    pub(crate) write_lock: Semaphore,
    /// Held to write the journal. It is taken before the meta lock.
    pub(crate) journal_lock: Semaphore,
    /// Held to write the meta file.
    pub(crate) meta_lock: Semaphore,
    /// Held to write the list.
    pub(crate) list_lock: Semaphore,
    /// Held by retention and compaction from choosing segments until the list omits them.
    pub(crate) retention_lock: Semaphore,
    pub(crate) meta_file: RefCell<Option<Rc<DiskFile>>>,
    /// Called after each durable group.
    pub(crate) on_durable: RefCell<Option<OnDurable>>,
}

/// A callback that takes the key and value bytes of a group.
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
        self.segments.last().filter(|_| self.active)
    }

    /// The size beyond which the active segment does not grow.
    pub(crate) fn segment_bytes(&self, options: &Options) -> u64 {
        let for_limit = self
            .size_limit
            .map(|limit| limit.segment_bytes(self.segments.len()));
        options.segment_bytes.min(for_limit.unwrap_or(u64::MAX))
    }

    /// The first offset that is pinned or not visible.
    pub(crate) fn pinned_from(&self) -> Offset {
        self.pins
            .first()
            .map_or(self.hwm(), |pin| self.hwm().min(pin))
    }

    pub(crate) fn position_of(&self, id: SegmentId) -> Option<usize> {
        self.segments.binary_search_by_key(&id, |s| s.id).ok()
    }

    pub(crate) fn check_open(&self) -> Result<(), AppendError> {
        match &self.closed {
            None => Ok(()),
            Some(reason) => Err(AppendError::Closed {
                reason: reason.clone(),
            }),
        }
    }

    /// Keeps the number of open files of sealed segments bounded; `keep` stays open.
    pub(crate) fn close_others(&mut self, keep: SegmentId) {
        let sealed = self.sealed().len();
        let open = self.sealed().iter().filter(|s| s.file.is_some());
        let mut surplus = open.count().saturating_sub(OPEN_SEGMENTS);
        for segment in &mut self.segments[..sealed] {
            if surplus == 0 {
                return;
            }
            if segment.id != keep && segment.file.take().is_some() {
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

    /// Whether a segment has left the log. Its file may be cut short then, so that no read of it
    /// counts.
    pub(crate) fn is_gone(&self, id: SegmentId) -> bool {
        self.state.borrow().position_of(id).is_none()
    }

    pub(crate) fn stats(&self) -> LogStats {
        let state = self.state.borrow();
        // Damage may add more missing offsets to segments than there can be records.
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

    /// An open file of the segment, for reading or, if it is the active one, writing.
    pub(crate) async fn segment_file(
        &self,
        id: SegmentId,
    ) -> Result<Option<Rc<DiskFile>>, crate::error::StorageError> {
        {
            let state = self.state.borrow();
            match state.position_of(id) {
                None => return Ok(None),
                Some(i) if state.segments[i].file.is_some() => {
                    return Ok(state.segments[i].file.clone());
                }
                Some(_) => {}
            }
        }
        let file = DiskFile::open(&self.path_of(id)).await;
        let mut state = self.state.borrow_mut();
        let Some(i) = state.position_of(id) else {
            return Ok(None);
        };
        let file = state.segments[i].file.get_or_insert(file?).clone();
        state.close_others(id);
        Ok(Some(file))
    }
}
