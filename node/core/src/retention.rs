//! Retention decisions: whether the wall clock can be trusted, which records have expired, and
//! which acked records may be deleted.
//!
//! The wall clock minus the time since boot is constant until somebody sets the clock. A change in
//! that difference reveals a clock jump.
//!
//! Invariants: a record's age counts from when its owner stored it; nothing expires by a clock that
//! has jumped; such a clock is trusted again only when it jumps back, most members' clocks agree
//! with it, or the operator confirms it; retention by size takes an unfinished record only if newer
//! ones fill the limit without it, wherever segments end.

use crate::defaults::APPEND_MIN_FREE_DISK_BYTES;
pub use crate::defaults::CLOCK_JUMP_MS;
use crate::fanout::{self, Cursor};
pub use crate::ids::BootTime;
use crate::ids::{Offset, WallMs};
use crate::leases::{DeliveryPolicy, OffsetRange};
use crate::meta::AttachedChildTopic;
use alloc::sync::Arc;
use serde::{Deserialize, Serialize};

/// Whether a node's wall clock is trusted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClockVerdict {
    /// The clock is trusted.
    Trusted,
    /// The clock may be right, but too few members are back from a restore to confirm it.
    Unconfirmed,
    /// The clock has jumped, or most members do not confirm it.
    Doubted,
}

/// Judges a clock that is not trusted: more than half of all `members` must agree with it, and a
/// node that is alone cannot confirm itself. `awaited` members have not registered since a restore.
pub fn check_clock_against_members(
    own: BootTime,
    others: &[BootTime],
    members: usize,
    awaited: usize,
) -> ClockVerdict {
    let agreeing = 1 + others.iter().filter(|other| other.is_close_to(own)).count();
    let is_majority = |count: usize| members > 1 && 2 * count > members;
    if is_majority(agreeing) {
        ClockVerdict::Trusted
    } else if is_majority(agreeing + awaited) {
        ClockVerdict::Unconfirmed
    } else {
        ClockVerdict::Doubted
    }
}

/// The trust state of a node's wall clock, as last saved to disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedClockState {
    /// The boot time that the node trusted.
    pub trusted: BootTime,
    /// The node's clock disagreed with the trusted boot time.
    pub doubted: bool,
}

impl SavedClockState {
    /// Whether the saved clock state is valid after a restore. The boot time of another machine
    /// says nothing about this clock.
    pub const fn is_valid_after_restore(self, same_boot: bool) -> bool {
        same_boot || self.doubted
    }
}

/// The boot time that a node trusts at startup, before it can ask other members. After a reboot, a
/// forward clock jump cannot be told from downtime.
pub const fn trusted_boot_time_at_start(
    noted: SavedClockState,
    same_boot: bool,
    now: BootTime,
) -> BootTime {
    if same_boot {
        noted.trusted
    } else if noted.doubted || now.0 < noted.trusted.0 {
        BootTime::UNKNOWN
    } else {
        now
    }
}

/// Retention limits whose effect is to be previewed; 0 is no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Retention {
    /// The maximum age of a record.
    pub ms: u64,
    /// The maximum size of a partition.
    pub bytes: u64,
}

/// What a retention would delete now, or as soon as the records' segment can go.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Expiring {
    /// The number of records that would be deleted.
    pub records: u64,
    /// Those of them that are unacked, or that a child still lacks.
    pub unread: u64,
    /// The unacked records whose own due time has not come.
    #[serde(default)]
    pub not_due: u64,
    /// The disk bytes that would be freed.
    pub bytes: u64,
}

/// A partition's `retention_bytes`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SizeLimit(pub u64);

impl SizeLimit {
    /// A log has this many segments at its limit, so it keeps at most one part in this many beyond
    /// the limit.
    const SEGMENTS: u64 = 8;
    /// Smaller segments would cost a new file for almost every append.
    const SEGMENT_MIN_BYTES: u64 = 64 << 10;
    /// A full disk's reserve has room to rewrite a segment of this size.
    const REWRITABLE_BYTES: u64 = APPEND_MIN_FREE_DISK_BYTES / 4;
    /// Segments double in size whenever a log has this many more. That bounds the files of a log
    /// with a large limit, or one that a child holds far beyond its limit.
    const SEGMENTS_PER_DOUBLING: usize = 256;
    /// A segment is rewritten on a full disk only if that frees one part in this many.
    const CUT_SHARE: u64 = 256;

    /// Whether the first `first_bytes` of a log are deleted. Unless all their records are done, the
    /// rest of the log must fill the limit without them.
    pub const fn deletes(self, log_bytes: u64, first_bytes: u64, is_done: bool) -> bool {
        log_bytes > self.0 && (is_done || log_bytes.saturating_sub(first_bytes) >= self.0)
    }

    /// The bytes of a log's first segment if the limit lies within it, and otherwise 0. A quota
    /// does not count them, because only further appends make that segment go.
    pub const fn spared_bytes(self, log_bytes: u64, first_bytes: u64) -> u64 {
        match log_bytes > self.0 && !self.deletes(log_bytes, first_bytes, false) {
            true => first_bytes,
            false => 0,
        }
    }

    /// The offset below which the later records of a log fill the limit by themselves. `bytes_from`
    /// gives the size of the log from an offset on.
    pub fn excess_end(self, log: OffsetRange, bytes_from: impl Fn(Offset) -> u64) -> Offset {
        let mut low = log.from.0;
        let mut high = log.to.0;
        while low < high {
            let middle = low + (high - low).div_ceil(2);
            if bytes_from(Offset(middle)) >= self.0 {
                low = middle;
            } else {
                high = middle - 1;
            }
        }
        Offset(low)
    }

    /// Whether a full disk gains enough from rewriting a [spared](Self::spared_bytes) segment
    /// without its oldest records.
    pub const fn is_worth_cutting(self, log_bytes: u64, first_bytes: u64) -> bool {
        self.spared_bytes(log_bytes, first_bytes) > 0
            && log_bytes - self.0 >= first_bytes / Self::CUT_SHARE
    }

    /// The size at which a log with so many segments begins a new one, unless the node's own
    /// setting is lower.
    pub fn segment_bytes(self, segments: usize) -> u64 {
        let bytes =
            (self.0 / Self::SEGMENTS).clamp(Self::SEGMENT_MIN_BYTES, Self::REWRITABLE_BYTES);
        bytes << (segments / Self::SEGMENTS_PER_DOUBLING).min(32)
    }
}

/// An unfinished record is reported once it keeps this many acked bytes on disk. A partition should
/// shrink below this size.
pub const UNDELETABLE_ACKED_WARN_BYTES: u64 = 64 << 20;
/// A partition that is written to waits for this many deletable bytes, or for [`DELETE_WAIT_MS`].
/// Deleting costs a new segment.
const DELETE_BYTES: u64 = 8 << 20;
const DELETE_WAIT_MS: u64 = 60_000;
/// Acked records then stay for at most a quarter longer than their dedup window.
const SEALS_PER_DEDUP_WINDOW: u64 = 4;

/// The offset below which all records are acked and copied to every child topic.
///
/// An owner that is cut off may not know of a child. So `frontier` covers only records that were
/// stored before a barrier, and the `children` are read after it.
pub fn deletable_end_offset(
    frontier: Offset,
    cursors: &[Cursor],
    children: &[Arc<AttachedChildTopic>],
) -> Offset {
    fanout::first_offset_needed_by_children(cursors, children)
        .map_or(frontier, |held| held.min(frontier))
}

/// Whether deletable records are deleted now. A quiet partition has had no append since the last
/// look.
pub const fn should_delete_acked_now(bytes: u64, is_quiet: bool, waited_ms: u64) -> bool {
    is_quiet || bytes >= DELETE_BYTES || waited_ms >= DELETE_WAIT_MS
}

/// Whether an active segment is sealed although the dedup window keeps it. Sealing it at each look
/// would leave thousands of tiny files. Never sealing it would let steady ids keep a whole segment.
pub fn should_seal_within_dedup_window(since_last_seal_ms: Option<u64>, window_ms: u64) -> bool {
    since_last_seal_ms.is_none_or(|waited_ms| waited_ms >= window_ms / SEALS_PER_DEDUP_WINDOW)
}

/// Estimates the bytes of the `acked` records among `records` that take `bytes` in total.
pub fn estimate_acked_bytes(bytes: u64, acked: u64, records: u64) -> u64 {
    (u128::from(bytes) * u128::from(acked.min(records)) / u128::from(records.max(1))) as u64
}

/// Records that were stored and due before this time have expired. The log does not know that a
/// FIFO queue's delay was raised, so the present delay comes on top.
pub fn expiry_cutoff_time(policy: &DeliveryPolicy, now: WallMs, retention_ms: u64) -> WallMs {
    let kept_ms = retention_ms.saturating_add(policy.queue_delay_ms.unwrap_or(0));
    WallMs(now.0.saturating_sub(kept_ms))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_of_a_fifo_queue_does_not_expire_before_a_raised_delay_is_over() {
        let policy = DeliveryPolicy {
            queue_delay_ms: Some(900_000),
            ..DeliveryPolicy::default()
        };
        let sent = WallMs(1_000_000);
        let due = policy.due_time(None, Some(sent)).unwrap();
        assert!(expiry_cutoff_time(&policy, due, 60_000) < sent);
        assert!(expiry_cutoff_time(&DeliveryPolicy::default(), due, 60_000) > sent);
    }

    #[test]
    fn unfinished_records_go_only_if_the_rest_fills_the_limit() {
        let limit = SizeLimit(16);
        assert!(limit.deletes(17, 17, true) && !limit.deletes(16, 1, true));
        assert!(limit.deletes(18, 2, false) && !limit.deletes(18, 3, false));
        let spared = [(16, 3), (18, 3), (18, 2)].map(|(log, first)| limit.spared_bytes(log, first));
        assert_eq!(spared, [0, 3, 0]);
    }

    #[test]
    fn the_excess_ends_where_the_later_records_just_fill_the_limit() {
        let log = OffsetRange {
            from: Offset(5),
            to: Offset(15),
        };
        let end = |limit| {
            SizeLimit(limit)
                .excess_end(log, |from| 10 * (15 - from.0))
                .0
        };

        assert_eq!([1, 30, 31, 100, 101].map(end), [14, 12, 11, 5, 5]);
    }

    #[test]
    fn a_log_that_is_held_far_beyond_its_limit_has_few_segments() {
        assert_eq!(SizeLimit(16 << 20).segment_bytes(8), 2 << 20);
        let bytes: u64 = (0..4_352).map(|n| SizeLimit(1).segment_bytes(n)).sum();
        assert!(bytes > 1 << 40);
    }

    #[test]
    fn agreement_takes_more_than_half_and_somebody_else() {
        let [own, near, far] = [0, 60_000, -60_001].map(BootTime);
        assert_eq!(
            check_clock_against_members(own, &[near, far], 3, 0),
            ClockVerdict::Trusted
        );
        assert_eq!(
            check_clock_against_members(own, &[near, far], 4, 0),
            ClockVerdict::Doubted
        );
        assert_eq!(
            check_clock_against_members(own, &[far], 3, 0),
            ClockVerdict::Doubted
        );
        assert_eq!(
            check_clock_against_members(own, &[], 1, 0),
            ClockVerdict::Doubted
        );
    }

    #[test]
    fn members_that_are_not_restored_yet_neither_confirm_nor_contradict() {
        let [own, far] = [0, 60_001].map(BootTime);
        assert_eq!(
            check_clock_against_members(own, &[], 3, 2),
            ClockVerdict::Unconfirmed
        );
        assert_eq!(
            check_clock_against_members(own, &[far], 3, 1),
            ClockVerdict::Unconfirmed
        );
        assert_eq!(
            check_clock_against_members(own, &[far, far], 4, 1),
            ClockVerdict::Doubted
        );
    }

    #[test]
    fn a_restart_ends_no_doubt() {
        let [earlier, before, later] = [0, 1_000_000, 2_000_000].map(BootTime);
        let noted = |doubted| SavedClockState {
            trusted: before,
            doubted,
        };
        assert_eq!(
            trusted_boot_time_at_start(noted(false), true, later),
            before
        );
        assert_eq!(
            trusted_boot_time_at_start(noted(false), false, later),
            later
        );
        assert!(!trusted_boot_time_at_start(noted(false), false, earlier).is_close_to(earlier));
        assert!(!trusted_boot_time_at_start(noted(true), false, later).is_close_to(later));
    }
}
