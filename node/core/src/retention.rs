//! When retention may believe the wall clock, and what it would delete.
//!
//! The wall clock minus the time since boot is constant until somebody sets the clock. That difference is what is trusted.
//!
//! What this file keeps true: a clock that has leapt is believed again only when it leaps back, most members' clocks
//! agree with it, or the operator says so.

use crate::ids::{MonoMs, WallMs};
use serde::{Deserialize, Serialize};

/// Clocks that differ by no more agree, and a smaller step is no leap, in ms.
pub const LEAP_MS: u64 = 60_000;

/// The time of boot, as the wall clock has it now.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BootTime(pub i64);

impl BootTime {
    /// Agrees with no clock.
    pub const UNKNOWN: Self = Self(i64::MIN);

    /// From both clocks, read together.
    #[must_use]
    pub const fn of(wall: WallMs, mono: MonoMs) -> Self {
        Self(wall.0.wrapping_sub(mono.0) as i64)
    }

    /// Whether there is no leap between the two.
    #[must_use]
    pub const fn agrees(self, other: Self) -> bool {
        self.0.abs_diff(other.0) <= LEAP_MS
    }
}

/// Whether more than half of all `members` have this node's time. A node that is alone has nobody to agree with.
#[must_use]
pub fn most_agree(own: BootTime, others: &[BootTime], members: usize) -> bool {
    members > 1 && 2 * (1 + others.iter().filter(|other| other.agrees(own)).count()) > members
}

/// What a node knew of its clock when it last wrote that down.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NotedClock {
    /// What it trusted.
    pub trusted: BootTime,
    /// Its clock was another.
    pub doubted: bool,
}

/// What a node trusts at its start, with nobody to ask. After a reboot it cannot tell a leap forwards from the time that
/// it was switched off.
#[must_use]
pub const fn trusted_at_start(noted: NotedClock, same_boot: bool, now: BootTime) -> BootTime {
    if same_boot {
        noted.trusted
    } else if noted.doubted || now.0 < noted.trusted.0 {
        BootTime::UNKNOWN
    } else {
        now
    }
}

/// A retention that is asked about; 0 is no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Retention {
    /// Age.
    pub ms: u64,
    /// Size of a partition.
    pub bytes: u64,
}

/// What a retention would delete now.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Expiring {
    /// Records.
    pub records: u64,
    /// Of them, those that nobody has acked.
    pub unread: u64,
    /// Bytes on the disk.
    pub bytes: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agreement_takes_more_than_half_and_somebody_else() {
        let [own, near, far] = [0, 60_000, -60_001].map(BootTime);
        assert!(most_agree(own, &[near, far], 3));
        assert!(!most_agree(own, &[near, far], 4));
        assert!(!most_agree(own, &[far], 3) && !most_agree(own, &[], 1));
    }

    #[test]
    fn a_restart_ends_no_doubt() {
        let [earlier, before, later] = [0, 1_000_000, 2_000_000].map(BootTime);
        let noted = |doubted| NotedClock {
            trusted: before,
            doubted,
        };
        assert_eq!(trusted_at_start(noted(false), true, later), before);
        assert_eq!(trusted_at_start(noted(false), false, later), later);
        assert!(!trusted_at_start(noted(false), false, earlier).agrees(earlier));
        assert!(!trusted_at_start(noted(true), false, later).agrees(later));
    }
}
