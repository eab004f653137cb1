//! Following: the source sends each group as it becomes durable, so the link does not idle between
//! two passes or during the handoff.
//!
//! Invariants: these decisions affect only speed. Followed bytes are verified like any others.

use crate::defaults::SMALL_PARTITION_BYTES;

/// Small partitions share connections, and a followed one keeps one for itself. Below this write
/// rate, its tail is a few packets even on a wide link.
const SMALL_PARTITION_FOLLOWED_BYTES_PER_S: u64 = 64 << 10;
/// The shortest request for bytes of a followed log. Shorter ones cost more in system calls.
const STRIPE_MIN_BYTES: u64 = 256 << 10;
/// The longest such request.
pub const STRIPE_MAX_BYTES: u64 = 4 << 20;
/// The streams take stripes in turn, so a stripe is also the error with which a tail is measured.
const STRIPES_PER_TAIL: u64 = 32;
/// A third of what one stream carries with TLS, and in a round trip with the kernel's default
/// buffers.
const ONE_STREAM_BYTES_PER_S: u64 = 128 << 20;
const ONE_STREAM_BYTES_PER_ROUND_TRIP: u64 = 1 << 20;
/// What a quiet TCP connection may send without waiting for an acknowledgement, less the capture
/// itself.
const INITIAL_WINDOW_BYTES: u64 = 12 << 10;
/// On a link this short, slow start costs less than a read from the source's disk.
const SHORT_ROUND_TRIP_US: u64 = 500;

/// Whether the target follows a partition of this size and write rate.
pub const fn should_follow(partition_bytes: u64, write_bytes_per_s: u64) -> bool {
    match partition_bytes < SMALL_PARTITION_BYTES {
        true => write_bytes_per_s >= SMALL_PARTITION_FOLLOWED_BYTES_PER_S,
        false => write_bytes_per_s > 0,
    }
}

const fn bytes_per_round_trip(bytes_per_s: u64, round_trip_us: u64) -> u64 {
    bytes_per_s.saturating_mul(round_trip_us) / 1_000_000
}

/// The length of one request for bytes of a followed log. Two of them cover a round trip of writes.
pub fn stripe_bytes(tail_bytes: u64, write_bytes_per_s: u64, round_trip_us: u64) -> u64 {
    (tail_bytes / STRIPES_PER_TAIL)
        .max(bytes_per_round_trip(write_bytes_per_s, round_trip_us) / 2)
        .clamp(STRIPE_MIN_BYTES, STRIPE_MAX_BYTES)
}

/// Whether one stream is enough to follow the log. Two share a full link unevenly, so that one gets
/// megabytes ahead and the tail seems to grow and shrink by as much.
pub const fn is_one_stream_enough(write_bytes_per_s: u64, round_trip_us: u64) -> bool {
    write_bytes_per_s <= ONE_STREAM_BYTES_PER_S
        && bytes_per_round_trip(write_bytes_per_s, round_trip_us) <= ONE_STREAM_BYTES_PER_ROUND_TRIP
}

/// Whether a following target also asks for the tail with the capture. That repeats the bytes that
/// are on their way, over a quiet connection, where a long answer takes several round trips.
pub const fn wants_tail_with_capture(
    lag_bytes: u64,
    write_bytes_per_s: u64,
    round_trip_us: u64,
) -> bool {
    let on_the_way = bytes_per_round_trip(write_bytes_per_s, round_trip_us);
    round_trip_us <= SHORT_ROUND_TRIP_US
        || lag_bytes.saturating_add(on_the_way) <= INITIAL_WINDOW_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn idle_partitions_and_small_slow_ones_are_not_followed() {
        assert!(!should_follow(1 << 40, 0) && !should_follow(MIB - 1, 1_000));
        assert!(should_follow(MIB, 1) && should_follow(1, MIB));
    }

    #[test]
    fn stripes_grow_with_the_tail_and_the_link_within_their_bounds() {
        assert_eq!(stripe_bytes(0, 0, 0), STRIPE_MIN_BYTES);
        assert_eq!(stripe_bytes(32 * MIB, MIB, 20_000), MIB);
        assert_eq!(stripe_bytes(0, 100 * MIB, 20_000), MIB);
        assert_eq!(stripe_bytes(u64::MAX, u64::MAX, u64::MAX), STRIPE_MAX_BYTES);
    }

    #[test]
    fn a_fast_writer_or_a_wide_link_needs_both_streams() {
        assert!(is_one_stream_enough(15 * MIB, 20_000));
        assert!(!is_one_stream_enough(15 * MIB, 150_000) && !is_one_stream_enough(500 * MIB, 100));
    }

    #[test]
    fn only_a_short_link_or_a_short_tail_repeats_the_tail_with_the_capture() {
        assert!(wants_tail_with_capture(MIB, 100 * MIB, 200));
        assert!(wants_tail_with_capture(4_096, 100_000, 20_000));
        assert!(!wants_tail_with_capture(0, 8 * MIB, 2_000));
        assert!(!wants_tail_with_capture(MIB, 0, 20_000));
    }
}
