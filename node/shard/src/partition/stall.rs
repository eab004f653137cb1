//! Detects that this shard has stalled, as in a stopped process or a paused machine.
//!
//! Callers may have cancelled their calls during the stall, but the shard reads each call before
//! its cancellation. Records leased to such a call would be stuck until their leases expire. And
//! nobody could extend a lease during the stall.
//!
//! Invariants: the first observation after a stall detects it.

use crate::limits::MOVE_SOURCE_TICK_MS;
use narad_core::ids::MonoMs;
use std::cell::Cell;

/// A shard that has not run for this long counts as stalled, since its clients may have timed out.
const GAP_MS: u64 = 2_000;
/// Calls that begin within this much running time after a stall may have waited in a socket.
pub const POST_STALL_WINDOW_MS: u32 = 500;

const _: () = assert!(4 * MOVE_SOURCE_TICK_MS <= GAP_MS);

/// Detects that the process was paused, from long gaps between the shard's clock readings.
#[derive(Default)]
pub(crate) struct ProcessStallDetector {
    last_observed: Cell<Option<MonoMs>>,
    stale_before: Cell<MonoMs>,
    /// When the shard last resumed after a stall.
    pub(super) resumed_at: Cell<MonoMs>,
}

impl ProcessStallDetector {
    /// Records that the shard is running at `now`. Calls that began before the returned time may
    /// have lost their callers.
    pub(crate) fn observe(&self, now: MonoMs) -> MonoMs {
        let last = self.last_observed.get().unwrap_or(now);
        self.last_observed.set(Some(now.max(last)));
        let gap_ms = now.since(last);
        if gap_ms >= GAP_MS {
            self.resumed_at.set(now);
            self.stale_before
                .set(now.plus_ms(POST_STALL_WINDOW_MS.into()));
        } else if last < self.stale_before.get() {
            // The shard was delayed again and has not read its sockets meanwhile.
            self.stale_before
                .update(|before| before.plus_ms(gap_ms.saturating_sub(MOVE_SOURCE_TICK_MS)));
        }
        self.stale_before.get()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_are_stale_until_the_shard_has_run_for_a_while() {
        let stall_detector = ProcessStallDetector::default();
        let stale = |ms: u64| MonoMs(ms) < stall_detector.observe(MonoMs(ms));
        assert!(!stale(5_000) && !stale(6_000));
        assert!(stale(18_000) && stale(19_000));
        assert!((19_000..=19_500).any(|ms| !stale(ms)));
    }
}
