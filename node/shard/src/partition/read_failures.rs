//! Tracks how long reads of a partition have been failing, by offset, and the error that its
//! consumers get meanwhile.
//!
//! Invariants: a failure is first treated as transient; one that persists at the same offset is
//! treated as a loss, so that it does not block the partition for ever; each offset has its own
//! timer.

use crate::limits::{
    LONG_POLL_PAUSE_MS, READ_FAILURE_OFFSETS_MAX, READ_FAILURE_RESET_MS, RECONCILE_RETRY_MS,
    SKIP_UNREADABLE_AFTER_MS,
};
use narad_core::ids::{MonoMs, Offset};
use narad_wire::error::{ErrorCode, Subcode, WireFault};
use std::collections::BTreeMap;

/// The error that consumers get for a failed read or open. Its code makes clients ask again, so
/// they go on with the topic's other partitions.
pub(crate) fn unreadable_partition_error(cause: WireFault) -> WireFault {
    WireFault::new(ErrorCode::Closed, cause.message)
        .hint(cause.hint)
        .detail(Subcode::Unreadable)
        .retry_after_ms(RECONCILE_RETRY_MS as u32)
}

/// Whether the error concerns only some partitions, so that a consumer should try the others.
pub fn is_unreadable_partition_error(fault: &WireFault) -> bool {
    fault.subcode() == Some(Subcode::Unreadable)
}

/// The streaks of failed reads of one partition, and the latest cause.
#[derive(Default)]
pub(crate) struct LogReadFailures {
    cause: String,
    streaks: BTreeMap<Offset, Streak>,
    /// The latest failed read for consumers: when, where, and their error.
    consumer_error: Option<(MonoMs, Offset, WireFault)>,
}

struct Streak {
    first: MonoMs,
    last: MonoMs,
}

impl Streak {
    fn is_ongoing(&self, now: MonoMs) -> bool {
        now.since(self.last) <= READ_FAILURE_RESET_MS
    }
}

impl LogReadFailures {
    /// Records a failed read that began at `at`. Returns whether its cause differs from the
    /// previous one.
    pub(crate) fn record(&mut self, now: MonoMs, at: Offset, cause: &str) -> bool {
        self.streaks.retain(|_, streak| streak.is_ongoing(now));
        // While the list of failing offsets is full, a new one is not tracked.
        if self.streaks.len() < READ_FAILURE_OFFSETS_MAX || self.streaks.contains_key(&at) {
            let new = || Streak {
                first: now,
                last: now,
            };
            self.streaks.entry(at).or_insert_with(new).last = now;
        }
        let new = self.cause != cause;
        if new {
            cause.clone_into(&mut self.cause);
        }
        new
    }

    /// Whether a read for consumers has ever failed.
    pub(crate) const fn has_consumer_error(&self) -> bool {
        self.consumer_error.is_some()
    }

    /// Keeps the error of a read for consumers that began at `at`.
    pub(crate) fn set_consumer_error(&mut self, now: MonoMs, at: Offset, fault: WireFault) {
        self.consumer_error = Some((now, at, fault));
    }

    /// The offset and error of the latest failed read for consumers, until its retry is due.
    pub(crate) fn consumer_error(&self, now: MonoMs) -> Option<(Offset, &WireFault)> {
        let (failed, at, fault) = self.consumer_error.as_ref()?;
        (now.since(*failed) <= RECONCILE_RETRY_MS + LONG_POLL_PAUSE_MS).then_some((*at, fault))
    }

    /// The latest error message, while reads of the partition are failing.
    pub(crate) fn latest_cause(&self, now: MonoMs) -> Option<String> {
        self.streaks
            .values()
            .any(|streak| streak.is_ongoing(now))
            .then(|| self.cause.clone())
    }

    /// Whether reads at `at` have failed for long enough to give the records up.
    pub(crate) fn has_failed_too_long(&self, now: MonoMs, at: Offset) -> bool {
        let streak = self.streaks.get(&at);
        streak.is_some_and(|p| p.is_ongoing(now) && now.since(p.first) >= SKIP_UNREADABLE_AFTER_MS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const AT: Offset = Offset(7);

    #[test]
    fn a_transient_failure_is_retried_and_a_lasting_one_is_a_loss() {
        let mut failures = LogReadFailures::default();
        assert!(
            !failures.has_failed_too_long(MonoMs(SKIP_UNREADABLE_AFTER_MS * 2), AT),
            "no read has failed"
        );

        assert!(failures.record(MonoMs(1_000), AT, "bad"), "a new cause");
        let mut now = 1_000;
        while now < SKIP_UNREADABLE_AFTER_MS {
            assert!(!failures.has_failed_too_long(MonoMs(now), AT));
            now += READ_FAILURE_RESET_MS;
            assert!(!failures.record(MonoMs(now), AT, "bad"), "the same cause");
        }
        assert!(failures.has_failed_too_long(MonoMs(now + 1_000), AT));

        // A first failure at another offset starts its own timer.
        failures.record(MonoMs(now + 1_000), Offset(8), "bad");
        assert!(!failures.has_failed_too_long(MonoMs(now + 1_000), Offset(8)));
        assert!(failures.has_failed_too_long(MonoMs(now + 1_000), AT));

        // The streak has ended, so the next failure starts a new one.
        now += READ_FAILURE_RESET_MS + 1;
        assert!(!failures.has_failed_too_long(MonoMs(now), AT));
        failures.record(MonoMs(now), AT, "bad");
        assert!(!failures.has_failed_too_long(MonoMs(now), AT));
        assert!(failures.record(MonoMs(now), AT, "worse"), "another cause");

        // The map stays bounded when every read fails.
        for at in 0..10 * READ_FAILURE_OFFSETS_MAX as u64 {
            failures.record(MonoMs(now), Offset(at), "worse");
        }
        assert_eq!(failures.streaks.len(), READ_FAILURE_OFFSETS_MAX);
    }
}
