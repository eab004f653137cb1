//! Whether this shard has just stood still: a stopped process, a paused machine.
//!
//! Callers have given their calls up meanwhile, and what they sent to say so is read only after the calls themselves.
//! Records for such a call would be out until their leases end.
//!
//! What this file keeps true: a standstill shows to whoever looks first after it.

use crate::shard::limits::SOURCE_TICK_MS;
use narad_core::ids::MonoMs;
use std::cell::Cell;

/// A gap between two looks from which on callers may have given up, in ms.
const GAP_MS: u64 = 2_000;
/// Calls that begin so soon after it may have waited in a socket, in ms that the shard has run.
pub(crate) const BACKLOG_MS: u32 = 500;

const _: () = assert!(4 * SOURCE_TICK_MS <= GAP_MS);

/// See the file's description.
#[derive(Default)]
pub(crate) struct Standstill {
    looked: Cell<Option<MonoMs>>,
    stale_before: Cell<MonoMs>,
}

impl Standstill {
    /// The shard runs `now`. Answers before when a call must have begun to be one that nobody may wait for.
    pub(crate) fn look(&self, now: MonoMs) -> MonoMs {
        let last = self.looked.replace(Some(now)).unwrap_or(now);
        let gap_ms = now.since(last);
        if gap_ms >= GAP_MS {
            self.stale_before.set(now.plus_ms(BACKLOG_MS.into()));
        } else if last < self.stale_before.get() {
            // Held up once more, it has not read its sockets meanwhile.
            self.stale_before
                .update(|before| before.plus_ms(gap_ms.saturating_sub(SOURCE_TICK_MS)));
        }
        self.stale_before.get()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_are_stale_until_the_shard_has_run_for_a_while() {
        let standstill = Standstill::default();
        let stale = |ms: u64| MonoMs(ms) < standstill.look(MonoMs(ms));
        assert!(!stale(5_000) && !stale(6_000));
        assert!(stale(18_000) && stale(19_000));
        assert!((19_000..=19_500).any(|ms| !stale(ms)));
    }
}
