//! Names what holds a copy back, from where its time went.
//!
//! Invariants: this is for display; no decision of a move depends on it.

use core::fmt;

/// Least measured time from which a bottleneck is named. In a shorter copy, one slow sync or
/// wake-up would decide.
const MEASURED_MIN_US: u64 = 100_000;
/// A running copy is judged by its latest one or two spans of this much measured time: enough to
/// even out a checkpoint, and little enough that an operator sees the effect of a change.
const RECENT_SPAN_US: u64 = 3_000_000;

/// The part of a copy that takes the most time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Bottleneck {
    /// The throttle of either node, fixed or adaptive.
    Throttle,
    /// Reads at the source.
    SourceDisk,
    /// The network between the two nodes.
    Link,
    /// Writes and syncs at the target.
    TargetDisk,
    /// Computing at either node, or waiting for a core.
    Processor,
}

impl Bottleneck {
    /// Every part, in the order in which users see them.
    pub const ALL: &[Self] = &[
        Self::Throttle,
        Self::SourceDisk,
        Self::Link,
        Self::TargetDisk,
        Self::Processor,
    ];

    /// The name in JSON, RPC and logs.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Throttle => "throttle",
            Self::SourceDisk => "source_disk",
            Self::Link => "link",
            Self::TargetDisk => "target_disk",
            Self::Processor => "processor",
        }
    }

    /// The part with this [name](Self::name); `None` for a name that only a newer release knows.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|part| part.name() == name)
    }
}

impl fmt::Display for Bottleneck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name().replace('_', " "))
    }
}

/// The time that a copy has spent on each of its parts, in microseconds. Time with nothing to copy
/// is in none of them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct CopyTimes {
    /// Waits for the throttle of either node.
    pub throttle_us: u64,
    /// Waits for reads at the source.
    pub source_disk_us: u64,
    /// Waits for bytes and answers on their way.
    pub link_us: u64,
    /// Waits for writes and syncs at the target.
    pub target_disk_us: u64,
    /// Computing at either node, and waits for a core.
    pub processor_us: u64,
}

impl CopyTimes {
    /// The time spent on one part.
    pub const fn part_us(&self, part: Bottleneck) -> u64 {
        match part {
            Bottleneck::Throttle => self.throttle_us,
            Bottleneck::SourceDisk => self.source_disk_us,
            Bottleneck::Link => self.link_us,
            Bottleneck::TargetDisk => self.target_disk_us,
            Bottleneck::Processor => self.processor_us,
        }
    }

    /// The part that took the most time; `None` if too little time was measured.
    pub fn bottleneck(&self) -> Option<Bottleneck> {
        self.bottleneck_since(&Self::default())
    }

    fn parts_since(&self, earlier: &Self) -> impl Iterator<Item = (Bottleneck, u64)> {
        let since = |part| self.part_us(part).saturating_sub(earlier.part_us(part));
        Bottleneck::ALL.iter().map(move |&part| (part, since(part)))
    }

    fn total_us_since(&self, earlier: &Self) -> u64 {
        let times = self.parts_since(earlier).map(|(_, us)| us);
        times.fold(0, u64::saturating_add)
    }

    fn bottleneck_since(&self, earlier: &Self) -> Option<Bottleneck> {
        let (part, _) = self.parts_since(earlier).max_by_key(|&(_, us)| us)?;
        (self.total_us_since(earlier) >= MEASURED_MIN_US).then_some(part)
    }
}

/// Names what holds a running copy back now. The totals would blame a throttle long after it was
/// lifted.
#[derive(Clone, Copy, Debug, Default)]
pub struct RecentBottleneck {
    previous_span_start: CopyTimes,
    span_start: CopyTimes,
}

impl RecentBottleneck {
    /// Takes the copy's totals so far, and returns the part that took the most of its latest
    /// seconds.
    pub fn observe(&mut self, totals: CopyTimes) -> Option<Bottleneck> {
        if totals.total_us_since(&self.span_start) >= RECENT_SPAN_US {
            self.previous_span_start = core::mem::replace(&mut self.span_start, totals);
        }
        totals.bottleneck_since(&self.previous_span_start)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn times(us: [u64; 5]) -> CopyTimes {
        CopyTimes {
            throttle_us: us[0],
            source_disk_us: us[1],
            link_us: us[2],
            target_disk_us: us[3],
            processor_us: us[4],
        }
    }

    #[test]
    fn the_part_with_the_most_time_is_named() {
        let names = "throttle source_disk link target_disk processor";
        for (at, name) in names.split(' ').enumerate() {
            for most in [50_001, u64::MAX] {
                let mut us = [50_000; 5];
                us[at] = most;
                let named = times(us).bottleneck();
                assert_eq!(named.map(Bottleneck::name), Some(name));
                assert_eq!(Bottleneck::from_name(name), named);
            }
        }
        assert_eq!(Bottleneck::from_name("memory"), None);
    }

    #[test]
    fn too_little_time_names_nothing() {
        assert_eq!(CopyTimes::default().bottleneck(), None);
        assert_eq!(times([0, 0, 60_000, 39_999, 0]).bottleneck(), None);
        let enough = times([0, 0, 60_000, 40_000, 0]);
        assert_eq!(enough.bottleneck(), Some(Bottleneck::Link));
    }

    #[test]
    fn a_running_copy_forgets_a_lifted_throttle_and_ignores_one_slow_sync() {
        let mut recent = RecentBottleneck::default();
        let mut totals = CopyTimes::default();
        assert_eq!(recent.observe(totals), None);
        for tick in 1..=7_200 {
            match tick % 11 {
                0 => totals.target_disk_us += 500_000,
                _ => totals.throttle_us += 500_000,
            }
            assert_eq!(recent.observe(totals), Some(Bottleneck::Throttle), "{tick}");
        }
        for tick in 1..=100 {
            totals.link_us += 500_000;
            let named = recent.observe(totals);
            assert!(tick < 7 || named == Some(Bottleneck::Link), "{tick}");
        }
        assert_eq!(totals.bottleneck(), Some(Bottleneck::Throttle));
    }
}
