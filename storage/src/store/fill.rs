//! Zero-filling ahead of small appends.
//!
//! A sync after a write into preallocated space costs a journal commit; a sync after an overwrite
//! does not.
//!
//! Invariants: zeros go only to unwritten space, and the writer never writes where zeros are in
//! flight. [`Store::wait_for_fill`] orders the two. A fill ends with its own sync: the file system
//! takes a later write there for an overwrite, and may then answer O_DSYNC without making the
//! fill's extents durable.

use super::fill_trial::FillTrial;
use super::wait::WaitUntil;
use super::{State, Store};
use crate::disk::DiskFile;
use crate::error::StorageError;
use crate::limits::{
    FILL_AFTER_GROUPS, FILL_ALWAYS_BYTES, FILL_BYTES, FILL_GROUP_BYTES, FILL_HORIZON,
    FILL_LEAD_BYTES, PAGE_BYTES, SMALL_FILL_BYTES,
};
use glommio::io::DmaBuffer;
use narad_hooks::cold;
use std::ops::Range;
use std::rc::Rc;
use std::time::{Duration, Instant};

thread_local! {
    /// All logs write the same zeros, so that no fill clears or maps memory.
    static WHOLE_FILL: Rc<DmaBuffer> = zeros(FILL_BYTES);
    static SMALL_FILL: Rc<DmaBuffer> = zeros(SMALL_FILL_BYTES);
}

fn zeros(len: u64) -> Rc<DmaBuffer> {
    let mut zeros = glommio::allocate_dma_buffer_global(len as usize);
    zeros.as_bytes_mut().fill(0);
    Rc::new(zeros)
}

/// The written space of the active segment's file, and what is known about the groups that go
/// there.
#[derive(Debug, Default)]
pub(super) struct ZeroFill {
    /// The file is written, with data or zeros, up to this position.
    written_end: u64,
    /// The latest fills that adjoin each other.
    zeroed: Range<u64>,
    /// The start of the fill in flight.
    in_flight: Option<u64>,
    /// The error of a fill, for the group that waits for its space.
    error: Option<StorageError>,
    /// Groups written since the segment was created, opened or trimmed.
    groups: u64,
    /// An exponential moving average of the group size.
    mean_group_bytes: u64,
    /// When the latest group began.
    last_began: Option<Instant>,
    /// An exponential moving average of the time from one group to the next.
    mean_interval: Duration,
    trial: FillTrial,
}

impl ZeroFill {
    pub(super) const fn written_end(&self) -> u64 {
        self.written_end
    }

    /// Whether a write to these bytes replaces zeros, and so changes no metadata.
    pub(super) const fn is_zeroed(&self, bytes: Range<u64>) -> bool {
        self.zeroed.start <= bytes.start && bytes.end <= self.zeroed.end
    }

    pub(super) const fn take_error(&mut self) -> Option<StorageError> {
        self.error.take()
    }

    /// Notes that the file has no written space from `len` on.
    pub(super) fn restart(&mut self, len: u64) {
        self.written_end = self.written_end.min(len);
        self.zeroed = 0..0;
        self.groups = 0;
    }

    /// Notes when a group began and how long it took, whether or not it became durable.
    pub(super) fn time_group(&mut self, began: Instant, took: Duration) {
        if let Some(before) = self.last_began.replace(began) {
            // The bound lets a log that was idle for hours count as busy after a few groups.
            let interval = began.duration_since(before).min(FILL_HORIZON);
            self.mean_interval = (3 * self.mean_interval + interval) / 4;
        }
        self.trial.record(took);
    }

    /// Notes a durable group of `len` bytes, whose padding ends at `end`.
    pub(super) fn add_group(&mut self, len: u64, end: u64) {
        self.written_end = self.written_end.max(end);
        self.groups += 1;
        self.mean_group_bytes = (3 * self.mean_group_bytes + len) / 4;
    }

    /// The bytes that the log will write within [`FILL_HORIZON`] at its present rate. `None` if
    /// its groups are too rare for a fill.
    fn expected_bytes(&self) -> Option<u64> {
        let groups = (FILL_HORIZON.as_micros() / self.mean_interval.as_micros().max(1)) as u64;
        let bytes = groups.saturating_mul(self.mean_group_bytes);
        (groups >= FILL_AFTER_GROUPS).then_some(bytes)
    }

    /// Claims the next range to fill after a segment's `len` bytes, if appends are small and
    /// frequent, and the filled space is running out.
    fn claim_next(&mut self, len: u64, reserved_end: u64) -> Option<(u64, u64)> {
        let max_group_bytes = match self.trial.fills() {
            true => FILL_GROUP_BYTES,
            false => FILL_ALWAYS_BYTES,
        };
        let is_small = self.groups >= FILL_AFTER_GROUPS && self.mean_group_bytes <= max_group_bytes;
        if !is_small || self.in_flight.is_some() {
            return None;
        }

        // The lead and the fill each get half of what the log is expected to use.
        let half_bytes = self.expected_bytes()? / 2;
        let lead_bytes = half_bytes.min(FILL_LEAD_BYTES);
        let max_fill_bytes = match self.mean_group_bytes <= FILL_ALWAYS_BYTES {
            true => SMALL_FILL_BYTES,
            false => FILL_BYTES,
        };
        let fill_bytes = half_bytes.min(max_fill_bytes).next_multiple_of(PAGE_BYTES);

        let from = self.written_end.max(len).next_multiple_of(PAGE_BYTES);
        let to = reserved_end.min(from + fill_bytes);
        if from > len + lead_bytes || to <= from {
            return None;
        }
        self.in_flight = Some(from);
        Some((from, to))
    }

    /// Ends the fill of a claimed range.
    fn finish(&mut self, from: u64, to: u64, result: Result<(), StorageError>) {
        self.in_flight = None;
        if let Err(error) = result {
            self.error = Some(error);
            return;
        }
        self.written_end = self.written_end.max(to);
        if self.zeroed.end != from {
            self.zeroed.start = from;
        }
        self.zeroed.end = to;
    }
}

impl State {
    fn next_fill(&mut self) -> Option<(u64, u64)> {
        let active = self.active_segment().filter(|_| self.closed.is_none())?;
        let len = active.totals.len;
        self.fill.claim_next(len, self.preallocation.end())
    }
}

impl Store {
    /// Starts the next fill in the background. Only the writer calls this, after each group.
    pub(crate) fn fill_ahead(self: &Rc<Self>, file: &Rc<DiskFile>) {
        let Some((from, to)) = self.state.borrow_mut().next_fill() else {
            return;
        };

        let store = self.clone();
        let file = file.clone();
        cold::spawn(async move {
            let zeros = match to - from {
                FILL_BYTES => WHOLE_FILL.with(Rc::clone),
                SMALL_FILL_BYTES => SMALL_FILL.with(Rc::clone),
                len => zeros(len),
            };
            let result = match file.write(zeros, from).await {
                Ok(()) => file.sync().await,
                failed => failed,
            };

            {
                let mut state = store.state.borrow_mut();
                match &result {
                    Ok(()) => state.work.filled_bytes += to - from,
                    Err(error) => {
                        // The disk fails at the position of the next appends, so stop the log.
                        state.closed.get_or_insert(error.to_string());
                    }
                }
                state.fill.finish(from, to, result);
            }
            store.waiters.wake_all();
        })
        .detach();
    }

    /// Waits until bytes below `end` of the active segment may be written.
    pub(crate) async fn wait_for_fill(self: &Rc<Self>, end: u64) {
        WaitUntil::new(self.clone(), move |store: &Store| {
            store
                .state
                .borrow()
                .fill
                .in_flight
                .is_none_or(|from| end <= from)
        })
        .await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A log whose groups take a page each, and whose fills end at once.
    struct Writer {
        fill: ZeroFill,
        len: u64,
        now: Instant,
    }

    impl Writer {
        fn new() -> Self {
            Self {
                fill: ZeroFill::default(),
                len: 0,
                now: Instant::now(),
            }
        }

        /// Writes groups at this interval, and returns the lengths of the fills.
        fn write(&mut self, groups: u64, interval_ms: u64) -> Vec<u64> {
            let mut fills = Vec::new();
            for _ in 0..groups {
                self.now += Duration::from_millis(interval_ms);
                self.len += PAGE_BYTES;
                self.fill.time_group(self.now, Duration::ZERO);
                self.fill.add_group(PAGE_BYTES, self.len);

                if let Some((from, to)) = self.fill.claim_next(self.len, u64::MAX) {
                    self.fill.finish(from, to, Ok(()));
                    fills.push(to - from);
                }
            }
            fills
        }

        fn bytes_ahead(&self) -> u64 {
            self.fill.written_end - self.len
        }
    }

    #[test]
    fn a_quiet_log_gets_no_zeros() {
        assert_eq!(Writer::new().write(100, 2_500).len(), 0);
    }

    #[test]
    fn a_slow_log_gets_no_more_zeros_than_it_uses_within_the_horizon() {
        let mut log = Writer::new();
        log.write(30, 500);

        for _ in 0..100 {
            log.write(1, 500);
            assert!((PAGE_BYTES..=20 * PAGE_BYTES).contains(&log.bytes_ahead()));
        }
    }

    #[test]
    fn a_busy_log_gets_whole_fills_from_the_start_and_soon_after_a_long_pause() {
        let mut log = Writer::new();
        assert_eq!(log.write(FILL_AFTER_GROUPS, 1), [SMALL_FILL_BYTES]);

        log.write(1, 86_400_000);
        log.fill.restart(log.len);
        assert_eq!(log.write(FILL_AFTER_GROUPS, 1), [SMALL_FILL_BYTES]);

        let fills = log.write(1_000, 1);
        assert!(fills.iter().all(|bytes| *bytes == SMALL_FILL_BYTES));
        assert!(log.bytes_ahead() >= FILL_LEAD_BYTES);
    }
}
