//! Turns the times that source and target measure during a copy into [`CopyTimes`].
//!
//! Invariants: only the target's time is counted, and each microsecond once; the source's times
//! only explain the target's wait for bytes.

use super::bottleneck::CopyTimes;

/// The parts of a copy work side by side, so a thread that also waits is not what holds it back,
/// however much it computes in between.
const PROCESSOR_BOUND_PERCENT: u64 = 85;

/// The time that a source's thread spent on some bytes. Waits for requests and for new records are
/// left out.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SourceTimes {
    /// Waits for the rate limit and the limit on reads in flight.
    pub throttle_us: u32,
    /// Reads.
    pub disk_us: u32,
    /// Sends.
    pub socket_us: u32,
    /// How much of all this the thread ran, or waited for a core.
    pub busy_us: u32,
}

/// The time that a target spent on the same bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TargetTimes {
    /// Waits for the rate limit.
    pub throttle_us: u64,
    /// Receiving.
    pub socket_us: u64,
    /// Verifying, and waits for earlier writes.
    pub disk_us: u64,
    /// How much of all this the thread ran, or waited for a core.
    pub busy_us: u64,
}

fn is_processor_bound(busy_us: u64, working_us: u64) -> bool {
    busy_us.saturating_mul(100) >= working_us.saturating_mul(PROCESSOR_BOUND_PERCENT)
}

/// Adds the time of some copied bytes to `times`.
pub fn attribute(times: &mut CopyTimes, target: TargetTimes, source: SourceTimes) {
    times.throttle_us += target.throttle_us;
    let working_us = target.socket_us + target.disk_us;
    if is_processor_bound(target.busy_us, working_us + target.throttle_us) {
        times.processor_us += working_us;
        return;
    }

    times.target_disk_us += target.disk_us;

    let [throttle_us, disk_us, socket_us, busy_us] = [
        source.throttle_us,
        source.disk_us,
        source.socket_us,
        source.busy_us,
    ]
    .map(u64::from);
    // The source works ahead, so the target may have waited for only a part of its time.
    let source_total_us = (throttle_us + disk_us + socket_us).max(target.socket_us);
    let share_of_wait = |us: u64| us.saturating_mul(target.socket_us) / source_total_us.max(1);
    let (cause, cause_us) = match is_processor_bound(busy_us, disk_us + socket_us) {
        true => (&mut times.processor_us, share_of_wait(disk_us + socket_us)),
        false => (&mut times.source_disk_us, share_of_wait(disk_us)),
    };

    *cause += cause_us;
    times.throttle_us += share_of_wait(throttle_us);
    // What the source's own times do not explain is put down to the link.
    times.link_us += target.socket_us - cause_us - share_of_wait(throttle_us);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::moves::bottleneck::Bottleneck;

    #[test]
    fn each_part_is_named_when_it_is_the_slowest_and_no_time_is_counted_twice() {
        // Both rows are throttle, socket, disk and busy, in milliseconds.
        for (target, source, expected) in [
            ([900, 50, 50, 80], [0, 950, 50, 20], Bottleneck::Throttle),
            ([0, 950, 50, 80], [1_800, 20, 80, 20], Bottleneck::Throttle),
            (
                [0, 800, 200, 400],
                [0, 100, 1_900, 100],
                Bottleneck::SourceDisk,
            ),
            ([0, 700, 300, 600], [0, 1_500, 500, 100], Bottleneck::Link),
            // The kernel's buffers take the bytes at once, and the wait is their way.
            ([0, 990, 10, 20], [0, 1, 30, 2], Bottleneck::Link),
            (
                [0, 300, 700, 600],
                [0, 1_500, 500, 100],
                Bottleneck::TargetDisk,
            ),
            (
                [0, 500, 500, 950],
                [0, 1_500, 500, 100],
                Bottleneck::Processor,
            ),
            (
                [0, 900, 100, 300],
                [0, 1_700, 200, 1_800],
                Bottleneck::Processor,
            ),
        ] {
            let [throttle_us, socket_us, disk_us, busy_us] = target.map(|ms: u64| ms * 1_000);
            let target = TargetTimes {
                throttle_us,
                socket_us,
                disk_us,
                busy_us,
            };
            let [throttle_us, socket_us, disk_us, busy_us] = source.map(|ms: u32| ms * 1_000);
            let source = SourceTimes {
                throttle_us,
                disk_us,
                socket_us,
                busy_us,
            };

            let mut times = CopyTimes::default();
            attribute(&mut times, target, source);
            assert_eq!(times.bottleneck(), Some(expected), "{target:?} {source:?}");
            let parts = Bottleneck::ALL.iter().map(|part| times.part_us(*part));
            assert_eq!(parts.sum::<u64>(), 1_000_000, "{times:?}");
        }
    }
}
