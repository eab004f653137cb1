//! What one move measures of its copies and its freeze.
//!
//! Invariants: each byte and each wait counts once. Bytes that are followed between two copies
//! belong to neither, since the link may have idled meanwhile.

use crate::history::{CopiedBytesAndTime, MoveFreezeTimings, micros_since};
use narad_core::moves::bottleneck::CopyTimes;
use std::cell::Cell;
use std::rc::Rc;
use std::time::Instant;

/// The measurements of one move.
#[derive(Default)]
pub(super) struct MoveMeasurements {
    /// Bytes that are staged, and of which the state machine has not heard yet.
    live_bytes: Cell<u64>,
    /// The part of the next chunk that has arrived.
    pub(super) arriving_bytes: Rc<Cell<usize>>,
    /// When the pass or drain in progress began.
    copy_began: Cell<Option<Instant>>,
    finished_copies: Cell<CopiedBytesAndTime>,
    times: Cell<CopyTimes>,
    freeze: Cell<MoveFreezeTimings>,
}

impl MoveMeasurements {
    pub(super) fn begin_copy(&self) {
        self.copy_began.set(Some(Instant::now()));
    }

    pub(super) fn count_staged(&self, bytes: u64) {
        self.live_bytes.update(|sum| sum + bytes);
        self.arriving_bytes.set(0);
    }

    /// Returns the bytes that were staged since the last call, and the time of their copy.
    pub(super) fn end_copy(&self) -> CopiedBytesAndTime {
        let bytes = self.live_bytes.take();
        let Some(began) = self.copy_began.take() else {
            return CopiedBytesAndTime { bytes, us: 0 };
        };

        let us = micros_since(began);
        self.finished_copies.update(|sum| sum.plus(bytes, us));
        CopiedBytesAndTime { bytes, us }
    }

    pub(super) fn live_bytes(&self) -> u64 {
        self.live_bytes.get()
    }

    /// The bytes and time of all copies, including the one in progress.
    pub(super) fn copied_so_far(&self) -> CopiedBytesAndTime {
        let finished = self.finished_copies.get();
        match self.copy_began.get() {
            Some(began) => finished.plus(self.live_bytes(), micros_since(began)),
            None => finished,
        }
    }

    /// Where the move's time has gone so far.
    pub(super) fn times(&self) -> CopyTimes {
        self.times.get()
    }

    pub(super) fn add_times(&self, add: impl FnOnce(&mut CopyTimes)) {
        let mut times = self.times.get();
        add(&mut times);
        self.times.set(times);
    }

    /// Runs `work`, and counts its time for this node's disk.
    pub(super) async fn on_target_disk<T>(&self, work: impl Future<Output = T>) -> T {
        let began = Instant::now();
        let result = work.await;
        self.add_times(|times| times.target_disk_us += micros_since(began));
        result
    }

    pub(super) fn freeze(&self) -> MoveFreezeTimings {
        self.freeze.get()
    }

    /// Discards the timings of an earlier handoff.
    pub(super) fn forget_freeze(&self) {
        self.freeze.take();
    }

    pub(super) fn note_freeze(&self, note: impl FnOnce(&mut MoveFreezeTimings)) {
        let mut freeze = self.freeze.get();
        note(&mut freeze);
        self.freeze.set(freeze);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_byte_counts_once_and_followed_bytes_for_no_copy() {
        let measurements = MoveMeasurements::default();
        measurements.begin_copy();
        measurements.count_staged(10);
        assert_eq!(measurements.copied_so_far().bytes, 10);
        assert_eq!(measurements.end_copy().bytes, 10);

        measurements.count_staged(5);
        assert_eq!(measurements.live_bytes(), 5);
        assert_eq!(measurements.end_copy().bytes, 5);

        assert_eq!(measurements.live_bytes(), 0);
        assert_eq!(measurements.copied_so_far().bytes, 10);
    }
}
