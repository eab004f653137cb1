//! The throttle's input for each window, and the limits that it returns for the next.
//!
//! Invariants: in-flight limits are multiples of every block size; the limit under client load is
//! always below the limit without it.

/// Length of the throttle's measurement window: long enough for a p99 at moderate load, short
/// enough to react within a copy.
pub const THROTTLE_WINDOW_MS: u64 = 500;
/// In-flight limit for all copies without client load. Disks reach their bandwidth below it: on
/// those measured, 1 MiB was as fast as 8 MiB and delayed other requests a twentieth as long. An
/// array that takes 10 ms per request of 1 MiB still gets 400 MiB/s.
pub const IDLE_COPY_IN_FLIGHT_BYTES: u64 = 4 << 20;
/// Highest in-flight limit under client load: one chunk, since no more goes to the disk at once. A
/// disk whose overhead per request equals the time for 2 MiB still gets half of its speed.
pub const BUSY_COPY_IN_FLIGHT_MAX_BYTES: u64 = 1 << 20;
/// Lowest in-flight limit, and the initial one. Below it, system calls dominate. With both nodes of
/// a move on one disk and two cores, 64 KiB gave less than half of the speed, and the clients' p99
/// was 1.6 ms at 128 KiB and 2.0 ms at 256 KiB.
pub const COPY_IN_FLIGHT_MIN_BYTES: u64 = 128 << 10;
/// Granularity of the in-flight limit, a multiple of every block size. In smaller requests, system
/// calls would dominate.
pub const COPY_IN_FLIGHT_STEP_BYTES: u64 = 64 << 10;

const _: () = {
    assert!(COPY_IN_FLIGHT_MIN_BYTES < BUSY_COPY_IN_FLIGHT_MAX_BYTES);
    assert!(BUSY_COPY_IN_FLIGHT_MAX_BYTES < IDLE_COPY_IN_FLIGHT_BYTES);
    assert!(COPY_IN_FLIGHT_MIN_BYTES.is_multiple_of(COPY_IN_FLIGHT_STEP_BYTES));
};

/// The size of one disk request under an in-flight limit of `max_bytes`.
pub fn disk_request_bytes(max_bytes: u64) -> usize {
    let steps = (max_bytes / COPY_IN_FLIGHT_STEP_BYTES).max(1);
    usize::try_from(steps * COPY_IN_FLIGHT_STEP_BYTES).unwrap_or(usize::MAX)
}

/// A node's measurements over one window.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ThrottleWindowStats {
    /// The window's length: [`THROTTLE_WINDOW_MS`], more if the node was late, or less after
    /// [`AdaptiveCopyThrottle::should_end_window_early`](super::AdaptiveCopyThrottle::should_end_window_early).
    pub elapsed_ms: u64,
    /// Client calls completed in the measurement window.
    pub samples: u64,
    /// The p99 latency of the window's client calls.
    pub p99_us: u64,
    /// Bytes copied in the busier direction, since each direction has its own limit.
    pub copied_bytes: u64,
    /// The longest range of a segment that was being copied.
    pub longest_range_bytes: u64,
    /// Old copies were being deleted, which raises p99 even without a copy.
    pub removing: bool,
}

impl ThrottleWindowStats {
    pub(super) fn copied_bytes_per_s(&self) -> u64 {
        self.copied_bytes.saturating_mul(1_000) / self.elapsed_ms.max(1)
    }
}

/// The limits on copies for the next window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CopyThrottleLimits {
    /// The rate limit in each direction; `None` means unlimited.
    pub bytes_per_s: Option<u64>,
    /// The in-flight limit, for the disk writes of all inbound copies and for the disk reads of all
    /// outbound copies.
    pub in_flight_max_bytes: u64,
    /// Whether copy threads run at low CPU priority, except for a frozen partition.
    pub low_priority: bool,
}

impl CopyThrottleLimits {
    /// The limits without client load. A fixed rate uses the same in-flight limit and priority.
    pub const UNTHROTTLED: Self = Self {
        bytes_per_s: None,
        in_flight_max_bytes: IDLE_COPY_IN_FLIGHT_BYTES,
        low_priority: false,
    };

    /// Whether copies under this in-flight limit leave gaps for client I/O: their reads and writes
    /// are serialized, and each write is flushed.
    pub const fn yields_to_client_io(in_flight_bytes: u64) -> bool {
        in_flight_bytes < IDLE_COPY_IN_FLIGHT_BYTES
    }
}
