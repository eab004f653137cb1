//! Applies the throttle for partition copies: a fixed rate from the metadata, no limit, or an
//! adaptive limit.
//!
//! Invariants: the limit applies separately to outbound and inbound bytes; on an idle node, a check
//! costs only a few atomic loads.

use crate::ControlCore;
use narad_core::throttle::{
    AdaptiveCopyThrottle, CopyThrottleLimits, THROTTLE_WINDOW_MS, ThrottleWindowStats,
};
use narad_wire::bulk::BulkServer;
use narad_wire::runtime::cold;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// The rate in the metadata that means "no limit"; an absent rate means "adaptive".
pub const UNLIMITED_COPY_RATE: u64 = u64::MAX;

/// Interval between checks for new client traffic that running copies could slow down.
const LOOK: Duration = Duration::from_millis(100);

/// Spawns the task that updates the copy throttle until the node stops.
pub(super) fn spawn_copy_throttle_updater(core: Rc<ControlCore>, bulk: Arc<BulkServer>) {
    cold::spawn(async move {
        let mut stop = core.ctx.stop.clone();
        let mut meta = core.ctx.meta.clone();
        let mut windows = Windows::new();
        let mut adaptive_limits = CopyThrottleLimits::UNTHROTTLED;
        let mut previous_limit = None;

        while !*stop.borrow_and_update() {
            let (fixed_limit, applied) = {
                let state = meta.borrow_and_update();
                (state.throttle_bytes_per_s, state.applied)
            };
            // Until the node is confirmed, the limit counts as new every time: a starting node
            // applies many entries at once, and would miss a limit that came and went.
            if previous_limit != Some(fixed_limit) {
                let since = &core.ctx.pace.setting_since;
                since.store(applied.0, Ordering::Relaxed);
                previous_limit = core.ctx.confirmed.borrow().then_some(fixed_limit);
            }

            if windows.left().is_zero() || windows.should_end_early(&core, &bulk) {
                // The adaptive throttle keeps measuring while a fixed limit is set.
                adaptive_limits = windows.end(&core, &bulk, fixed_limit);
            }
            let limits = match fixed_limit {
                Some(UNLIMITED_COPY_RATE) => CopyThrottleLimits::UNTHROTTLED,
                Some(limit) => CopyThrottleLimits {
                    bytes_per_s: Some(limit),
                    ..CopyThrottleLimits::UNTHROTTLED
                },
                None => adaptive_limits,
            };
            apply(&core, &bulk, limits);

            // File deletion follows the adaptive limit, even if copies have a fixed one.
            narad_storage::set_low_priority_removal(CopyThrottleLimits::yields_to_client_io(
                adaptive_limits.in_flight_max_bytes,
            ));

            // A new fixed limit applies at once, but does not end the measurement window: the
            // metadata changes constantly during moves, and a window of a few milliseconds is too
            // noisy.
            let metadata_changed = std::pin::pin!(meta.changed());
            let timer = std::pin::pin!(glommio::timer::sleep(windows.next_look()));
            futures::future::select(metadata_changed, timer).await;
        }
    })
    .detach();
}

/// The consecutive measurement windows that feed the adaptive throttle.
struct Windows {
    machine: AdaptiveCopyThrottle,
    began: Instant,
    calls_before: Vec<u64>,
    /// Bytes sent and received before the current window.
    before: (u64, u64),
    /// Bytes of moved partitions' old copies that were deleted before the current measurement
    /// window.
    removed_before: u64,
    /// Whether any bytes were copied in the previous window.
    copying: bool,
}

/// Bytes that this node has sent and received.
fn copied(core: &ControlCore, bulk: &BulkServer) -> (u64, u64) {
    let received = core.ctx.pace.received_bytes.load(Ordering::Relaxed);
    (bulk.stats().sent_bytes, received)
}

impl Windows {
    fn new() -> Self {
        Self {
            machine: AdaptiveCopyThrottle::default(),
            began: Instant::now(),
            calls_before: Vec::new(),
            before: (0, 0),
            removed_before: 0,
            copying: false,
        }
    }

    /// Time left in the copy throttle's current measurement window.
    fn left(&self) -> Duration {
        Duration::from_millis(THROTTLE_WINDOW_MS).saturating_sub(self.began.elapsed())
    }

    /// Time until the copy throttle next checks whether to end its measurement window.
    fn next_look(&self) -> Duration {
        let most = if self.copying { LOOK } else { Duration::MAX };
        self.left().min(most)
    }

    /// Bytes copied in the current window, in the busier direction. The limit applies to each
    /// direction separately, so one derived from the sum would restrict neither.
    fn copied_bytes(&self, now: (u64, u64)) -> u64 {
        (now.0 - self.before.0).max(now.1 - self.before.1)
    }

    /// Whether the window ends early, because client requests have begun to compete with the
    /// copies.
    fn should_end_early(&self, core: &ControlCore, bulk: &BulkServer) -> bool {
        let copied_bytes = self.copied_bytes(copied(core, bulk));
        copied_bytes > 0 && {
            let calls = core.ctx.pace.foreground.calls_since(&self.calls_before);
            self.machine.should_end_window_early(calls, copied_bytes)
        }
    }

    /// Ends the current window and starts the next. `fixed_limit` is the metadata's; without one,
    /// the adaptive limit applies.
    fn end(
        &mut self,
        core: &ControlCore,
        bulk: &BulkServer,
        fixed_limit: Option<u64>,
    ) -> CopyThrottleLimits {
        let pace = &core.ctx.pace;
        let (samples, p99_us) = pace.foreground.count_and_p99_since(&mut self.calls_before);
        let copied_totals = copied(core, bulk);
        let removed_bytes = narad_storage::removed_bytes();
        let elapsed = self.began.elapsed().as_millis();
        let window = ThrottleWindowStats {
            elapsed_ms: u64::try_from(elapsed).unwrap_or(u64::MAX),
            samples,
            p99_us,
            copied_bytes: self.copied_bytes(copied_totals),
            longest_range_bytes: bulk
                .take_longest_range_bytes()
                .max(pace.longest_range_bytes.swap(0, Ordering::Relaxed)),
            removing: removed_bytes != self.removed_before,
        };

        self.began = Instant::now();
        self.before = copied_totals;
        self.removed_before = removed_bytes;
        self.copying = window.copied_bytes > 0;

        let limits = match fixed_limit {
            None => self.machine.compute_next_limits(window),
            Some(limit) => self
                .machine
                .record_overridden_window(window, limit == UNLIMITED_COPY_RATE),
        };

        if window.copied_bytes > 0 {
            let baseline_us = self.machine.baseline_p99_us();
            tracing::debug!(?window, ?limits, baseline_us, "copies and what others bear");
        }
        limits
    }
}

fn apply(core: &ControlCore, bulk: &BulkServer, limits: CopyThrottleLimits) {
    let pace = &core.ctx.pace;
    pace.in_flight_bytes
        .store(limits.in_flight_max_bytes, Ordering::Relaxed);
    let spares = CopyThrottleLimits::yields_to_client_io(limits.in_flight_max_bytes);
    bulk.set_read_limit(limits.in_flight_max_bytes, spares);
    pace.low_priority
        .store(limits.low_priority, Ordering::Relaxed);
    bulk.set_low_priority(limits.low_priority);
    let limit = limits.bytes_per_s.unwrap_or(0);
    if pace.limit_bytes_per_s.swap(limit, Ordering::Relaxed) != limit {
        bulk.set_rate_bytes_per_s(limit);
        let shown = i64::try_from(limit).unwrap_or(i64::MAX);
        core.ctx.metrics.copy_limit.set(shown);
    }
}
