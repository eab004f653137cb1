//! Tells a disk that hangs from one that is slow.
//!
//! A disk hangs if a durable write waits and none has ended for the limit. A slow disk keeps ending
//! writes, however long its queue is, so a load that slows all nodes takes none of them out of
//! service.
//!
//! Invariants: time passes only by looks, so a process that was paused finds no hang; an idle disk
//! is given a write to end; a hang ends with its cause.

/// A single write may wait this many times the limit while others end. Beyond that, a part of the
/// disk hangs.
const SINGLE_WRITE_LIMITS: u64 = 6;

/// A disk that ends no write for this long has stalled. That only makes other nodes route around
/// it, so it may be said much sooner than that the disk hangs.
pub const DISK_STALLED_AFTER_MS: u64 = 1_000;

/// What has happened to a node's durable writes since the previous look.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteProgress {
    /// Some write has ended, with or without an error.
    pub has_any_ended: bool,
    /// One of the oldest writes is still waiting.
    pub is_oldest_waiting: bool,
}

/// Judges one disk by regular looks at its writes.
#[derive(Clone, Debug)]
pub struct HangDetector {
    limit_ms: u64,
    /// The time since a write last ended.
    quiet_ms: u64,
    /// For how long the oldest write has waited, at least.
    waited_ms: u64,
}

impl HangDetector {
    /// A detector for which a disk hangs after `limit_ms` without progress.
    pub const fn new(limit_ms: u64) -> Self {
        Self {
            limit_ms,
            quiet_ms: 0,
            waited_ms: 0,
        }
    }

    /// Takes a look that came `interval_ms` after the previous one.
    pub const fn look(&mut self, interval_ms: u64, progress: WriteProgress) {
        self.quiet_ms = match progress.has_any_ended {
            true => 0,
            false => self.quiet_ms.saturating_add(interval_ms),
        };
        self.waited_ms = match progress.is_oldest_waiting {
            true => self.waited_ms.saturating_add(interval_ms),
            false => 0,
        };
    }

    /// Whether the disk hangs.
    pub const fn is_hung(&self) -> bool {
        let has_stopped = self.waited_ms >= self.limit_ms && self.quiet_ms >= self.limit_ms;

        has_stopped || self.waited_ms >= self.limit_ms.saturating_mul(SINGLE_WRITE_LIMITS)
    }

    /// Whether the disk hangs, or has ended no write for [`DISK_STALLED_AFTER_MS`] while one waits.
    pub const fn is_stalled(&self) -> bool {
        let has_stopped =
            self.waited_ms >= DISK_STALLED_AFTER_MS && self.quiet_ms >= DISK_STALLED_AFTER_MS;

        has_stopped || self.is_hung()
    }

    /// Whether the node should write something only to see it end.
    pub const fn wants_probe(&self) -> bool {
        self.quiet_ms >= self.limit_ms / 2
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Looks once a second, and returns the seconds at which the disk counts as hung.
    fn hung_at(
        seconds: u64,
        ends: impl Fn(u64) -> bool,
        waits: impl Fn(u64) -> bool,
    ) -> alloc::vec::Vec<u64> {
        let mut detector = HangDetector::new(10_000);
        let is_hung = |second: &u64| {
            let progress = WriteProgress {
                has_any_ended: ends(*second),
                is_oldest_waiting: waits(*second),
            };
            detector.look(1_000, progress);
            detector.is_hung()
        };

        (1..=seconds).filter(is_hung).collect()
    }

    #[test]
    fn a_disk_stalls_long_before_it_hangs_unless_it_is_idle_or_only_slow() {
        for (has_any_ended, is_oldest_waiting, is_stalled) in [
            (false, true, true),
            (true, true, false),
            (false, false, false),
        ] {
            let mut detector = HangDetector::new(10_000);
            detector.look(
                1_000,
                WriteProgress {
                    has_any_ended,
                    is_oldest_waiting,
                },
            );

            assert_eq!(detector.is_stalled(), is_stalled);
            assert!(!detector.is_hung());
        }
    }

    #[test]
    fn a_disk_hangs_from_the_limit_until_a_write_ends() {
        assert_eq!(hung_at(20, |at| at >= 13, |at| at < 13), [10, 11, 12]);
    }

    #[test]
    fn a_slow_disk_with_a_long_queue_does_not_hang() {
        assert_eq!(hung_at(500, |at| at % 9 == 0, |at| at % 45 != 0), [0; 0]);
    }

    #[test]
    fn one_write_that_never_ends_is_a_hang_although_others_do() {
        assert_eq!(hung_at(70, |_| true, |at| at < 62), [60, 61]);
    }

    #[test]
    fn an_idle_disk_is_probed_and_only_the_wait_of_the_probe_counts() {
        assert_eq!(hung_at(110, |_| false, |at| at > 100), [110]);

        let mut detector = HangDetector::new(10_000);
        for has_any_ended in [false, true] {
            let progress = WriteProgress {
                has_any_ended,
                is_oldest_waiting: false,
            };
            detector.look(5_000, progress);
            assert_eq!(detector.wants_probe(), !has_any_ended);
        }
    }
}
