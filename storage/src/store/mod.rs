//! The segmented log under partitions and WALs: state, group commit, recovery, reading.
//!
//! Invariants: a store runs on one executor, so state changes between two awaits are atomic. No borrow of the state is
//! held across an await. Visible records are durable. Segments are in offset order, and only the last may be active.
//! `durable` never exceeds the last completed sync. `next` is the offset of the next append.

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
pub(crate) mod losses;
pub(crate) mod maintenance;
pub(crate) mod meta;
pub(crate) mod opening;
mod pieces;
pub(crate) mod queued;
pub(crate) mod read;
pub(crate) mod read_ahead;
pub(crate) mod recover;
pub(crate) mod repair;
pub(crate) mod report;
pub(crate) mod scanning;
pub(crate) mod scrub;
mod space;
pub(crate) mod wait;

use crate::disk::DiskFile;
use crate::error::AppendError;
use crate::format::journal::Frame;
use crate::format::list::{IndexPoint, Marks, Totals};
use crate::format::segment::{Owner, SegmentIdent, file_name};
use crate::limits::OPEN_SEGMENTS;
use crate::options::Options;
use cache::Cache;
use glommio::sync::Semaphore;
use narad_core::fanout::Cursor;
use narad_core::ids::{Epoch, Offset};
use narad_core::leases::OffsetRange;
use narad_core::manifest::{InstallMark, SegmentId};
use narad_core::retention::SizeLimit;
use queued::QueuedAppend;
use read_ahead::ReadAhead;
use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::ops::Range;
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
    /// Space reserved in the active segment's file.
    pub(crate) allocated: u64,
    /// The value of `allocated` when the segment was created, opened or trimmed.
    pub(crate) extents_from: u64,
    /// A background preallocation is in flight.
    pub(crate) reserving: bool,
    /// The value of `allocated` at which a background preallocation failed, or 0.
    pub(crate) reserve_after: u64,
    /// The active segment's file is written, with data or zeros, up to this position.
    pub(crate) filled: u64,
    /// The latest zero-fills of the active segment that adjoin each other. A write there changes no metadata.
    pub(crate) zeroed: Range<u64>,
    /// The error of a zero-fill, for the group that waits for its space.
    pub(crate) fill_error: Option<crate::error::StorageError>,
    /// The start of the zero-fill in flight.
    pub(crate) filling: Option<u64>,
    /// Groups written to the active segment since it was created, opened or trimmed.
    pub(crate) segment_groups: u64,
    /// An exponential moving average of the group size.
    pub(crate) mean_group_bytes: u64,
    pub(crate) trial: fill_trial::FillTrial,
    pub(crate) next: Offset,
    pub(crate) durable: Offset,
    pub(crate) start: Offset,
    pub(crate) frontier: Offset,
    /// The recovered ranges acked above the frontier.
    pub(crate) acked: Vec<OffsetRange>,
    pub(crate) journal: Option<journal::Journal>,
    /// The journal's frames, from recovery until a lease table is restored from them.
    pub(crate) recovered: Vec<Frame>,
    /// One of those frames has described the whole table.
    pub(crate) was_whole: bool,
    pub(crate) cursors: Vec<Cursor>,
    pub(crate) stored: age::StoreTimes,
    pub(crate) fence: Option<(Offset, Offset)>,
    pub(crate) install: Option<InstallMark>,
    /// Marks of everything queued.
    pub(crate) marks: Marks,
    /// Marks of everything durable.
    pub(crate) durable_marks: Marks,
    pub(crate) queue: VecDeque<QueuedAppend>,
    pub(crate) queue_bytes: usize,
    pub(crate) writer_running: bool,
    pub(crate) closed: Option<String>,
    pub(crate) cache: Cache,
    /// The last groups as they are on the disk, while a move wants them.
    pub(crate) tail: Option<narad_core::moves::tail::BufferedLogTail>,
    pub(crate) keeps_tail: bool,
    pub(crate) read_aheads: Vec<ReadAhead>,
    pub(crate) pieces: pieces::Pieces,
    /// The losses of compacted segments in which a read has met damage; `None` if they could not be counted.
    pub(crate) losses: BTreeMap<SegmentId, Option<Vec<losses::Loss>>>,
    /// The retention by size, for which segments are kept short.
    pub(crate) size_limit: Option<SizeLimit>,
    pub(crate) meta_generation: u64,
    pub(crate) meta_dirty: bool,
    pub(crate) listed_len: u64,
    pub(crate) list_writer_running: bool,
    pub(crate) list_dirty: bool,
    pub(crate) pins: BTreeMap<Offset, usize>,
    pub(crate) work: LogStats,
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
            allocated: 0,
            extents_from: 0,
            reserving: false,
            reserve_after: 0,
            filled: 0,
            zeroed: 0..0,
            fill_error: None,
            filling: None,
            segment_groups: 0,
            mean_group_bytes: 0,
            trial: Default::default(),
            next: Offset(0),
            durable: Offset(0),
            start: Offset(0),
            frontier: Offset(0),
            acked: Vec::new(),
            journal: None,
            recovered: Vec::new(),
            was_whole: false,
            cursors: Vec::new(),
            stored: BTreeMap::new(),
            fence: None,
            install: None,
            marks: Marks::new(),
            durable_marks: Marks::new(),
            queue: VecDeque::new(),
            queue_bytes: 0,
            writer_running: false,
            closed: None,
            cache: Cache::new(cache_bytes),
            tail: None,
            keeps_tail: false,
            read_aheads: Vec::new(),
            pieces: Default::default(),
            losses: BTreeMap::new(),
            size_limit: None,
            meta_generation: 0,
            meta_dirty: false,
            listed_len: 0,
            list_writer_running: false,
            list_dirty: false,
            pins: BTreeMap::new(),
            work: LogStats::default(),
        }
    }

    pub(crate) fn hwm(&self) -> Offset {
        self.fence.map_or(self.durable, |(from, _)| from)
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
            .keys()
            .next()
            .map_or(self.hwm(), |pin| self.hwm().min(*pin))
    }

    /// Moves the durable end to `end`, and lifts a fence that it passes.
    pub(crate) fn advance(&mut self, end: Offset) {
        assert!(end >= self.durable, "the durable end went back");
        self.durable = end;
        if self.fence.is_some_and(|(_, to)| end > to) {
            self.fence = None;
            self.meta_dirty = true;
        }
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
        let sealed = self.segments.len() - usize::from(self.active);
        let open = self.segments[..sealed].iter().filter(|s| s.file.is_some());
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

    /// Whether a segment has left the log. Its file may be cut short then, so that no read of it counts.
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
            sealed: state.segments.len() - usize::from(state.active),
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
