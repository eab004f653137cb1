//! How many bytes may be on their way to the disk.
//!
//! The window grows while writes are quicker than a target, and shrinks while they are slower. A
//! fixed target would mistake a disk with slow syncs for an overloaded one, and take away the
//! parallel writes that it needs. So the target follows the *base latency*, the time of a write
//! without a queue. Under load that can only be seen by letting the queue run down, which a *probe*
//! does now and then while writes are slow.

use crate::ids::MonoMs;

/// Even a disk of 4 MiB/s writes this in a sixteenth of a second.
pub(super) const WINDOW_MIN_BYTES: u64 = 256 << 10;
/// The window of a disk whose speed is not known. A fast disk outgrows it within milliseconds.
const WINDOW_FIRST_BYTES: u64 = 1 << 20;
/// A disk that seems slower than this, about 2 MiB/s, is taken to be waiting for its syncs. Such a
/// disk has long rounds, and would need many seconds to earn the window that it needs.
const SLOWEST_BYTES_PER_MS: u64 = 2 << 10;
/// The factor by which the window can grow in one round of writes.
const GROWTH_MAX: u64 = 4;
/// The target beyond twice the base latency. Reads and lease saves wait in the same queue, and a
/// timeout of one second must leave room for several such writes.
const QUEUE_DELAY_MS: u64 = 150;
/// What was learnt of a disk counts for this many times the target. A probe costs about one round
/// of writes, so this keeps its share small.
const VALID_FOR_TARGETS: u64 = 15;
/// The recent sums hold this many times the average of the latest writes.
const RECENT_WRITES: u64 = 4;

/// A write that has become durable.
#[derive(Clone, Copy, Debug)]
pub(super) struct WriteSample {
    pub(super) bytes: u64,
    /// The bytes on their way to the disk when it began, its own included.
    pub(super) queued_bytes: u64,
    /// The same, or those at its end if they are more.
    pub(super) load_bytes: u64,
    pub(super) took_ms: u64,
}

/// The writes of a probe so far.
#[derive(Debug, Default)]
struct Probe {
    bytes: u64,
    /// The sum of their times, each multiplied by its bytes.
    weighted_ms: u64,
}

#[derive(Debug)]
pub(super) struct Window {
    bytes: u64,
    /// When the load last needed a window of about this size.
    used_at: MonoMs,
    base_ms: u64,
    probed_at: MonoMs,
    probe: Option<Probe>,
    recent_ms: u64,
    recent_queued_bytes: u64,
}

impl Window {
    pub(super) const fn new() -> Self {
        Self {
            bytes: WINDOW_FIRST_BYTES,
            used_at: MonoMs(0),
            base_ms: 0,
            probed_at: MonoMs(0),
            probe: None,
            recent_ms: 0,
            recent_queued_bytes: WINDOW_MIN_BYTES,
        }
    }

    pub(super) const fn limit_bytes(&self) -> u64 {
        match self.probe {
            Some(_) => WINDOW_MIN_BYTES,
            None => self.bytes,
        }
    }

    pub(super) const fn is_probing(&self) -> bool {
        self.probe.is_some()
    }

    pub(super) const fn latency_ms(&self) -> u64 {
        self.recent_ms / RECENT_WRITES
    }

    /// The part of the latency that is due to the queue. A probe lets none form.
    pub(super) const fn queueing_ms(&self) -> u64 {
        match self.probe {
            Some(_) => 0,
            None => self.latency_ms().saturating_sub(self.base_ms),
        }
    }

    /// At the rate of the latest writes.
    pub(super) fn time_to_write_ms(&self, bytes: u64) -> u64 {
        let by_rate_ms = bytes.saturating_mul(self.recent_ms) / self.recent_queued_bytes;
        by_rate_ms.min(self.latency_ms() + bytes / SLOWEST_BYTES_PER_MS)
    }

    /// Without any queue, an append may wait for its log's previous group and then for its own.
    const fn target_ms(&self) -> u64 {
        2 * self.base_ms + QUEUE_DELAY_MS
    }

    fn is_stale(&self, learnt_at: MonoMs, now: MonoMs) -> bool {
        now.since(learnt_at) > VALID_FOR_TARGETS * self.target_ms()
    }

    /// The disk may have become slower meanwhile, and a burst would fill the whole window before
    /// any write could tell.
    pub(super) fn forget_if_unused(&mut self, now: MonoMs) {
        if self.is_stale(self.used_at, now) {
            self.bytes = WINDOW_FIRST_BYTES;
        }
    }

    /// Notes a write that began without a queue. Its bytes weigh it, because a small write often
    /// needs fewer steps than those that fill a window.
    pub(super) fn add_probe(&mut self, bytes: u64, took_ms: u64, now: MonoMs) {
        let Some(probe) = &mut self.probe else {
            return;
        };
        probe.bytes += bytes;
        probe.weighted_ms += bytes * took_ms;

        if probe.bytes >= WINDOW_MIN_BYTES {
            self.base_ms = probe.weighted_ms / probe.bytes;
            self.bytes = self.bytes.max(self.target_ms() * SLOWEST_BYTES_PER_MS);
            self.used_at = now;
            self.probed_at = now;
            self.probe = None;
        }
    }

    /// Moves the window by this write's share of one round's correction.
    pub(super) fn adapt(&mut self, sample: WriteSample, now: MonoMs) {
        self.add_to_recent(sample);
        if sample.load_bytes >= self.bytes / (2 * GROWTH_MAX) {
            self.used_at = now;
        }

        let target_ms = self.target_ms();
        if sample.took_ms <= target_ms {
            let fitting_bytes = sample.queued_bytes * target_ms / sample.took_ms.max(1);
            let proven_bytes = fitting_bytes.min(GROWTH_MAX * sample.queued_bytes);
            let grown_bytes = self.bytes + (GROWTH_MAX - 1) * sample.bytes;
            self.bytes = self.bytes.max(grown_bytes.min(proven_bytes));
        } else {
            // A window far above the load would otherwise take many rounds to have any effect.
            let effective_bytes = self.bytes.min(2 * sample.load_bytes);
            let excess_bytes = sample.bytes - sample.bytes * target_ms / sample.took_ms;
            self.bytes = WINDOW_MIN_BYTES.max(effective_bytes.saturating_sub(excess_bytes));
        }

        if self.latency_ms() < QUEUE_DELAY_MS / 2 {
            // The disk is quick again, or the probe has met a stall.
            self.base_ms = self.base_ms.min(self.latency_ms());
        } else if sample.took_ms > QUEUE_DELAY_MS && self.is_stale(self.probed_at, now) {
            self.probe.get_or_insert_default();
        }
    }

    fn add_to_recent(&mut self, sample: WriteSample) {
        self.recent_ms -= self.recent_ms.div_ceil(RECENT_WRITES);
        self.recent_ms += sample.took_ms;

        // The time of a few bytes is all latency, and would make the disk seem far too slow.
        self.recent_queued_bytes -= self.recent_queued_bytes / RECENT_WRITES;
        self.recent_queued_bytes += sample.queued_bytes.max(WINDOW_MIN_BYTES);
    }
}
