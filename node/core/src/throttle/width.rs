//! Finds the disk's *width*: how many requests it serves side by side.
//!
//! The width is the speed of all requests together over that of the fastest single one. On one disk
//! it is 1 at most, however many requests wait. On an array it rises with the requests in flight,
//! until all members are busy. So allowing a multiple of the width lets the queue grow exactly as
//! long as that pays, and no trial is needed, which the other end of a move could spoil. A disk
//! that answers some requests from its cache looks narrow, and keeps the queue of a single disk.

use super::limits::{
    COPY_IN_FLIGHT_MAX_BYTES, DISK_REQUEST_MAX_BYTES, IDLE_COPY_IN_FLIGHT_BYTES,
    ThrottleWindowStats,
};

/// Requests in flight for each that the disk serves at once. They do not spread evenly over an
/// array's members, so with fewer some members idle.
const REQUESTS_PER_WIDTH: u64 = IDLE_COPY_IN_FLIGHT_BYTES / DISK_REQUEST_MAX_BYTES;
/// A smaller width may be noise. The bound lies below 200, which is all that the two streams of one
/// move can show before they read ahead.
const WIDE_PERCENT: u64 = 150;

#[derive(Clone, Debug, Default)]
pub(super) struct DiskWidth {
    all_bytes_per_s: u64,
    single_bytes_per_s: u64,
}

impl DiskWidth {
    /// Takes a window, and returns whether it lets the queue grow by an eighth or more.
    pub(super) fn observe(&mut self, window: &ThrottleWindowStats) -> bool {
        let before_bytes = self.in_flight_bytes(None);

        let disk = window.disk;
        self.all_bytes_per_s = self.all_bytes_per_s.max(window.per_s(disk.bytes));
        self.single_bytes_per_s = self.single_bytes_per_s.max(disk.fastest_bytes_per_s);

        self.in_flight_bytes(None) >= before_bytes / 8 * 9
    }

    /// The in-flight limit for copies that yield to nobody, and have this rate limit.
    pub(super) fn in_flight_bytes(&self, limit_bytes_per_s: Option<u64>) -> u64 {
        let limit_bytes_per_s = limit_bytes_per_s.unwrap_or(u64::MAX);
        let bytes_per_s = self.all_bytes_per_s.min(limit_bytes_per_s);
        let width_percent = bytes_per_s
            .saturating_mul(100)
            .checked_div(self.single_bytes_per_s);

        match width_percent {
            Some(percent @ WIDE_PERCENT..) => {
                let requests = percent.saturating_mul(REQUESTS_PER_WIDTH) / 100;
                let bytes = requests.saturating_mul(DISK_REQUEST_MAX_BYTES);
                bytes.min(COPY_IN_FLIGHT_MAX_BYTES)
            }
            _ => IDLE_COPY_IN_FLIGHT_BYTES,
        }
    }

    /// The bytes that the disk works on at once. Requests collide on an array, so about as many
    /// in flight reach the floor.
    pub(super) fn served_bytes(&self) -> u64 {
        self.in_flight_bytes(None) / REQUESTS_PER_WIDTH
    }

    /// The longest queue that is worth its delay to clients: one request on a single disk, and two
    /// for each that an array serves at once.
    pub(super) fn useful_bytes(&self) -> u64 {
        match self.in_flight_bytes(None) {
            IDLE_COPY_IN_FLIGHT_BYTES => DISK_REQUEST_MAX_BYTES,
            bytes => (bytes / 2).next_multiple_of(DISK_REQUEST_MAX_BYTES),
        }
    }
}
