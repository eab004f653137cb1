//! The throttle's input for each window, and the limits that it returns for the next.
//!
//! Invariants: in-flight limits are multiples of every block size.

use super::meter::DiskWork;

/// Length of the throttle's measurement window: long enough for a p99 at moderate load, short
/// enough to react within a copy.
pub const THROTTLE_WINDOW_MS: u64 = 500;
/// Fewest client calls in a window for its p99 to be meaningful.
pub const LATENCY_SAMPLES_MIN: u64 = 20;
/// The largest disk request of a copy. A higher in-flight limit means several requests.
pub const DISK_REQUEST_MAX_BYTES: u64 = 1 << 20;
/// In-flight limit for all copies on a single disk without clients. Disks reach their bandwidth
/// below it: on those measured, 1 MiB was as fast as 8 MiB and delayed other requests a twentieth
/// as long.
pub const IDLE_COPY_IN_FLIGHT_BYTES: u64 = 4 << 20;
/// Highest in-flight limit, for arrays. With the chunks that four moves are receiving, it fills the
/// 32 MiB of the movers' buffers.
pub const COPY_IN_FLIGHT_MAX_BYTES: u64 = 28 << 20;
/// Lowest in-flight limit, and the initial one. Below it, system calls dominate. With both nodes of
/// a move on one disk and two cores, 64 KiB gave less than half of the speed, and the clients' p99
/// was 1.6 ms at 128 KiB and 2.0 ms at 256 KiB.
pub const COPY_IN_FLIGHT_MIN_BYTES: u64 = 128 << 10;
/// Granularity of the in-flight limit, a multiple of every block size. In smaller requests, system
/// calls would dominate.
pub const COPY_IN_FLIGHT_STEP_BYTES: u64 = 64 << 10;

const _: () = {
    assert!(COPY_IN_FLIGHT_MIN_BYTES < DISK_REQUEST_MAX_BYTES);
    assert!(DISK_REQUEST_MAX_BYTES < IDLE_COPY_IN_FLIGHT_BYTES);
    assert!(COPY_IN_FLIGHT_MIN_BYTES.is_multiple_of(COPY_IN_FLIGHT_STEP_BYTES));
};

/// The size of one disk request under an in-flight limit of `max_bytes`.
pub fn disk_request_bytes(max_bytes: u64) -> usize {
    let steps = (max_bytes / COPY_IN_FLIGHT_STEP_BYTES).max(1);
    usize::try_from(steps * COPY_IN_FLIGHT_STEP_BYTES).unwrap_or(usize::MAX)
}

/// The operator's choice of a throttle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ThrottleSetting {
    /// The limits follow the clients' latency.
    Adaptive,
    /// Copies yield to nobody.
    Unlimited,
    /// Copies have a rate limit, and yield to nobody.
    Fixed {
        /// The limit in each direction.
        bytes_per_s: u64,
    },
}

/// A node's measurements over one window.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ThrottleWindowStats {
    /// The window's length: [`THROTTLE_WINDOW_MS`], more if the node was late, or less in a probe
    /// and after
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
    /// The reads and writes that were under the in-flight limit.
    pub disk: DiskWork,
}

impl ThrottleWindowStats {
    pub(super) fn per_s(&self, amount: u64) -> u64 {
        amount.saturating_mul(1_000) / self.elapsed_ms.max(1)
    }

    pub(super) fn copied_bytes_per_s(&self) -> u64 {
        self.per_s(self.copied_bytes)
    }

    /// The copy rate without bytes that have only filled a queue between the disk and the socket.
    pub(super) fn settled_bytes_per_s(&self) -> u64 {
        self.per_s(self.copied_bytes.min(self.disk.bytes))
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
    /// Whether copies leave gaps for the clients' writes, and flush their own from the disk's
    /// cache.
    pub yields_to_clients: bool,
    /// Whether copy threads run at low CPU priority, except for a frozen partition.
    pub low_priority: bool,
}

impl CopyThrottleLimits {
    /// The limits on a single disk without clients.
    pub const UNTHROTTLED: Self = Self {
        bytes_per_s: None,
        in_flight_max_bytes: IDLE_COPY_IN_FLIGHT_BYTES,
        yields_to_clients: false,
        low_priority: false,
    };

    /// The limits on a saturated disk, whose admission gives copies `part_bytes` of its window.
    ///
    /// Producers wait in the admission's line there, so their latency says nothing about the
    /// copies. Yielding to them would only starve a move. A rate that the operator has set stays.
    pub fn on_saturated_disk(part_bytes: u64, setting: ThrottleSetting) -> Self {
        let bytes_per_s = match setting {
            ThrottleSetting::Fixed { bytes_per_s } => Some(bytes_per_s),
            ThrottleSetting::Adaptive | ThrottleSetting::Unlimited => None,
        };

        // Copies use only whole requests, so the part is rounded to the nearest. Below one request,
        // they use a single one of half the size.
        let half_request_bytes = DISK_REQUEST_MAX_BYTES / 2;
        let requests = (part_bytes + half_request_bytes) / DISK_REQUEST_MAX_BYTES;
        let rounded_bytes = match part_bytes < DISK_REQUEST_MAX_BYTES / 4 * 3 {
            true => half_request_bytes,
            false => requests * DISK_REQUEST_MAX_BYTES,
        };

        Self {
            bytes_per_s,
            in_flight_max_bytes: rounded_bytes.min(COPY_IN_FLIGHT_MAX_BYTES),
            ..Self::UNTHROTTLED
        }
    }

    /// Whether the disk needs more requests than one from each stream.
    pub const fn reads_ahead(&self) -> bool {
        if self.yields_to_clients {
            self.in_flight_max_bytes > DISK_REQUEST_MAX_BYTES
        } else {
            self.in_flight_max_bytes > IDLE_COPY_IN_FLIGHT_BYTES
        }
    }
}
