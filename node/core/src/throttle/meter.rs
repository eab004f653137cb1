//! Adds up the disk requests of copies, from any thread. Callers bring the times.

use core::sync::atomic::{AtomicU64, Ordering};
use core::time::Duration;

/// What the disk has done for copies in some time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskWork {
    /// The bytes of the requests that have ended.
    pub bytes: u64,
    /// The sum of their durations. With several in flight, it exceeds the time that has passed.
    pub request_us: u64,
    /// The best speed of a single request.
    pub fastest_bytes_per_s: u64,
}

impl DiskWork {
    /// The work of both together.
    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        Self {
            bytes: self.bytes + other.bytes,
            request_us: self.request_us + other.request_us,
            fastest_bytes_per_s: self.fastest_bytes_per_s.max(other.fastest_bytes_per_s),
        }
    }
}

/// Collects [`DiskWork`] without a lock.
#[derive(Debug, Default)]
pub struct DiskMeter {
    bytes: AtomicU64,
    request_us: AtomicU64,
    fastest_bytes_per_s: AtomicU64,
    in_flight_bytes: AtomicU64,
}

impl DiskMeter {
    /// Counts a request as in flight, until [`Self::end_request`].
    pub fn begin_request(&self, bytes: u64) {
        self.in_flight_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Ends a request, whatever its outcome.
    pub fn end_request(&self, bytes: u64) {
        self.in_flight_bytes.fetch_sub(bytes, Ordering::Relaxed);
    }

    /// The bytes of the requests that have begun and not ended.
    pub fn in_flight_bytes(&self) -> u64 {
        self.in_flight_bytes.load(Ordering::Relaxed)
    }

    /// Counts a request that has succeeded, with the time for which it held its place in the queue.
    pub fn record(&self, bytes: u64, time: Duration) {
        let us = u64::try_from(time.as_micros()).unwrap_or(u64::MAX).max(1);
        let bytes_per_s = bytes.saturating_mul(1_000_000) / us;

        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        self.request_us.fetch_add(us, Ordering::Relaxed);
        self.fastest_bytes_per_s
            .fetch_max(bytes_per_s, Ordering::Relaxed);
    }

    /// The work since the last call.
    pub fn take(&self) -> DiskWork {
        DiskWork {
            bytes: self.bytes.swap(0, Ordering::Relaxed),
            request_us: self.request_us.swap(0, Ordering::Relaxed),
            fastest_bytes_per_s: self.fastest_bytes_per_s.swap(0, Ordering::Relaxed),
        }
    }
}
