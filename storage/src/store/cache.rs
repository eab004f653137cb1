//! Recent frames in memory, so that a consumer at the tail reads no disk.
//!
//! Invariants: a cache holds contiguous offsets that end at the durable end. All caches of an
//! executor share one budget.

use crate::format::batch::Batch;
use crate::limits::EXECUTOR_CACHE_BYTES;
use narad_core::ids::Offset;
use std::cell::Cell;
use std::collections::VecDeque;
use std::sync::Arc;

thread_local! {
    static CACHED_BYTES: Cell<usize> = const { Cell::new(0) };
    /// The bytes that all readers of this executor have requested or keep decoded.
    pub(super) static REQUESTED_BYTES: Cell<u64> = const { Cell::new(0) };
    static LIMIT_BYTES: Cell<usize> = const { Cell::new(EXECUTOR_CACHE_BYTES) };
}

/// Sets the memory that all logs of this executor may keep: half for recent frames, half for
/// read-ahead.
pub fn limit_caches(bytes: u64) {
    LIMIT_BYTES.set(usize::try_from(bytes / 2).unwrap_or(usize::MAX));
}

/// The memory that all logs of this executor keep.
pub fn cached_bytes() -> u64 {
    CACHED_BYTES.get() as u64 + REQUESTED_BYTES.get()
}

/// What recent frames may take, and read-ahead as well.
pub(super) fn limit_bytes() -> usize {
    LIMIT_BYTES.get()
}

/// Counts bytes against the executor's budget until dropped.
#[derive(Debug, Default)]
pub(super) struct BudgetGuard(pub(super) u64);

impl BudgetGuard {
    pub(super) fn new(bytes: u64) -> Self {
        REQUESTED_BYTES.set(REQUESTED_BYTES.get() + bytes);
        Self(bytes)
    }
}

impl Drop for BudgetGuard {
    fn drop(&mut self) {
        let _ = REQUESTED_BYTES.try_with(|a| a.set(a.get().saturating_sub(self.0)));
    }
}

#[derive(Clone, Debug)]
pub(crate) struct CachedFrame {
    pub(crate) base: Offset,
    pub(crate) batch: Arc<Batch>,
    pub(crate) bytes: usize,
}

#[derive(Debug)]
pub(crate) struct Cache {
    frames: VecDeque<CachedFrame>,
    bytes: usize,
    limit: usize,
}

impl Cache {
    pub(crate) const fn new(limit: usize) -> Self {
        Self {
            frames: VecDeque::new(),
            bytes: 0,
            limit,
        }
    }

    /// Adds the newest frame and evicts the oldest beyond the limits. If other logs have used up
    /// the executor's budget, nothing stays, and readers go to the disk.
    pub(crate) fn push(&mut self, frame: CachedFrame) {
        if let Some(last) = self.frames.back()
            && last.base.0 + last.batch.len() as u64 != frame.base.0
        {
            self.clear();
        }
        self.add(frame.bytes as isize);
        self.frames.push_back(frame);
        while self.bytes > self.limit || CACHED_BYTES.get() > limit_bytes() {
            let Some(old) = self.frames.pop_front() else {
                return;
            };
            self.add(-(old.bytes as isize));
        }
    }

    fn add(&mut self, bytes: isize) {
        self.bytes = self.bytes.wrapping_add_signed(bytes);
        CACHED_BYTES.set(CACHED_BYTES.get().wrapping_add_signed(bytes));
    }

    /// The frames from the one that holds `from`; `None` if that offset is not cached.
    pub(crate) fn from(&self, from: Offset) -> Option<impl Iterator<Item = &CachedFrame>> {
        let first = self.frames.front()?;
        if from < first.base {
            return None;
        }
        let at = self.frames.partition_point(|f| f.base <= from) - 1;
        Some(self.frames.iter().skip(at))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.frames.is_empty()
    }

    pub(crate) fn clear(&mut self) {
        self.add(-(self.bytes as isize));
        self.frames = VecDeque::new();
    }
}

impl Drop for Cache {
    fn drop(&mut self) {
        let bytes = self.bytes;
        let _ = CACHED_BYTES.try_with(|c| c.set(c.get().saturating_sub(bytes)));
    }
}
