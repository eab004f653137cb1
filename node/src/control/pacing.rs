//! Applies the limit on copies: the fixed one of the metadata, none, or the adaptive one.
//!
//! What this file keeps true: the limit holds for what leaves this node and for what comes to it, each; while
//! nothing is copied and nobody calls, a look is a few loads.

use super::Core;
use narad_core::throttle::{Adaptive, Limits, WINDOW_MS, Window};
use narad_wire::bulk::BulkServer;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// The rate in the metadata that means "no limit"; none in it means "adaptive".
pub(crate) const UNLIMITED: u64 = u64::MAX;

/// Between two looks whether somebody has come whom copies disturb.
const LOOK: Duration = Duration::from_millis(100);

/// Runs for as long as the node does.
pub(super) fn start(core: Rc<Core>, bulk: Arc<BulkServer>) {
    glommio::spawn_local(async move {
        let mut stop = core.ctx.stop.clone();
        let mut meta = core.ctx.meta.clone();
        let mut windows = Windows::new();
        let mut adaptive = Limits::NONE;
        while !*stop.borrow_and_update() {
            let set = meta.borrow_and_update().throttle_bytes_per_s;
            if windows.left().is_zero() || windows.are_met(&core, &bulk) {
                // It goes on learning while a fixed limit is set.
                adaptive = windows.end(&core, &bulk, set);
            }
            let limits = match set {
                Some(UNLIMITED) => Limits::NONE,
                Some(fixed) => Limits {
                    bytes_per_s: Some(fixed),
                    ..Limits::NONE
                },
                None => adaptive,
            };
            apply(&core, &bulk, limits);
            // Whatever is set for copies.
            narad_storage::set_low_priority_removal(Limits::protects_foreground(
                adaptive.under_way_bytes,
            ));
            // A fixed limit counts at once. That does not end a window: while moves begin and end the
            // metadata changes all the time, and what happened in some milliseconds says little.
            let changed = std::pin::pin!(meta.changed());
            let slept = std::pin::pin!(glommio::timer::sleep(windows.next_look()));
            futures::future::select(changed, slept).await;
        }
    })
    .detach();
}

/// The windows of this node, one after the other.
struct Windows {
    machine: Adaptive,
    began: Instant,
    calls_before: Vec<u64>,
    /// Bytes sent and received before it.
    before: (u64, u64),
    /// Bytes of old copies removed before it.
    removed_before: u64,
    /// In the one before there were copies.
    copying: bool,
}

/// Bytes that this node has sent and received.
fn copied(core: &Core, bulk: &BulkServer) -> (u64, u64) {
    let received = core.ctx.pace.received_bytes.load(Ordering::Relaxed);
    (bulk.stats().sent_bytes, received)
}

impl Windows {
    fn new() -> Self {
        Self {
            machine: Adaptive::default(),
            began: Instant::now(),
            calls_before: Vec::new(),
            before: (0, 0),
            removed_before: 0,
            copying: false,
        }
    }

    /// Of the window that goes on.
    fn left(&self) -> Duration {
        Duration::from_millis(WINDOW_MS).saturating_sub(self.began.elapsed())
    }

    /// Until it is looked at again.
    fn next_look(&self) -> Duration {
        let most = if self.copying { LOOK } else { Duration::MAX };
        self.left().min(most)
    }

    /// Bytes copied in it, in the direction in which there were more: the limit is one for each. Of a node that sends and
    /// receives at once it would bind neither, were it reckoned from the sum.
    fn copied_bytes(&self, now: (u64, u64)) -> u64 {
        (now.0 - self.before.0).max(now.1 - self.before.1)
    }

    /// Whether it ends because copies that were alone are not any more.
    fn are_met(&self, core: &Core, bulk: &BulkServer) -> bool {
        let copied_bytes = self.copied_bytes(copied(core, bulk));
        copied_bytes > 0 && {
            let calls = core.ctx.pace.foreground.calls_since(&self.calls_before);
            self.machine.ends_window_early(calls, copied_bytes)
        }
    }

    /// Ends it, and begins the next. `set`: the limit of the metadata; where there is none, the machine's is in force.
    fn end(&mut self, core: &Core, bulk: &BulkServer, set: Option<u64>) -> Limits {
        let pace = &core.ctx.pace;
        let (samples, p99_us) = pace.foreground.since(&mut self.calls_before);
        let now = copied(core, bulk);
        let removed_bytes = narad_storage::removed_bytes();
        let elapsed = self.began.elapsed().as_millis();
        let window = Window {
            elapsed_ms: u64::try_from(elapsed).unwrap_or(u64::MAX),
            samples,
            p99_us,
            copied_bytes: self.copied_bytes(now),
            longest_range_bytes: bulk
                .take_longest_range_bytes()
                .max(pace.longest_range_bytes.swap(0, Ordering::Relaxed)),
            removing: removed_bytes != self.removed_before,
        };
        self.began = Instant::now();
        (self.before, self.removed_before) = (now, removed_bytes);
        self.copying = window.copied_bytes > 0;
        let limits = match set {
            None => self.machine.step(window),
            Some(limit) => self.machine.observe(window, limit == UNLIMITED),
        };
        if window.copied_bytes > 0 {
            let baseline_us = self.machine.baseline_us();
            tracing::debug!(?window, ?limits, baseline_us, "copies and what others bear");
        }
        limits
    }
}

fn apply(core: &Core, bulk: &BulkServer, limits: Limits) {
    let pace = &core.ctx.pace;
    pace.in_flight_bytes
        .store(limits.under_way_bytes, Ordering::Relaxed);
    let spares = Limits::protects_foreground(limits.under_way_bytes);
    bulk.set_read_limit(limits.under_way_bytes, spares);
    pace.low_priority.store(limits.gives_way, Ordering::Relaxed);
    bulk.set_low_priority(limits.gives_way);
    let limit = limits.bytes_per_s.unwrap_or(0);
    if pace.limit_bytes_per_s.swap(limit, Ordering::Relaxed) != limit {
        bulk.set_rate_bytes_per_s(limit);
        let shown = i64::try_from(limit).unwrap_or(i64::MAX);
        core.ctx.metrics.copy_limit.set(shown);
    }
}
