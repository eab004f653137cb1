//! The node's two clocks. Fencing and time-outs use the monotonic one, which counts suspend
//! (CLOCK_BOOTTIME); record times use the wall clock.
//!
//! Invariants: `narad-core` is handed time from here and from nowhere else.

use narad_core::ids::{MonoMs, WallMs};
use narad_core::leases::ClockSnapshot;
use narad_core::retention::BootTime;
use nix::time::{ClockId, clock_gettime};
use std::sync::atomic::{AtomicI64, Ordering};

pub use narad_text::wall_clock::wall_ms;

/// Milliseconds of CLOCK_BOOTTIME.
///
/// # Panics
/// When the kernel refuses the clock, which Linux has had since 2.6.39.
pub fn mono_ms() -> MonoMs {
    let now = clock_gettime(ClockId::CLOCK_BOOTTIME).expect("CLOCK_BOOTTIME is there on Linux");
    let seconds = u64::try_from(now.tv_sec()).unwrap_or(0);
    let nanos = u64::try_from(now.tv_nsec()).unwrap_or(0);
    MonoMs(seconds * 1_000 + nanos / 1_000_000)
}

/// When the machine booted, as the wall clock has it now.
pub fn boot_time() -> BootTime {
    BootTime::from_clocks(wall_ms(), mono_ms())
}

/// The wall clock for retention and due times, guarded against jumps. Every reading is checked, so
/// an undetected jump has no effect.
#[derive(Debug)]
pub struct JumpGuardedClock(AtomicI64);

impl Default for JumpGuardedClock {
    fn default() -> Self {
        Self(AtomicI64::new(BootTime::UNKNOWN.0))
    }
}

impl JumpGuardedClock {
    /// The current time, or `None` if the clock has jumped.
    pub fn now(&self) -> Option<WallMs> {
        let now = wall_ms();
        self.trusted_boot_time()
            .is_close_to(BootTime::from_clocks(now, mono_ms()))
            .then_some(now)
    }

    /// The timestamp for a record: the later of the system time and the trusted time, so that a
    /// jump never shortens a delay.
    pub fn timestamp_for_record(&self) -> WallMs {
        let now = wall_ms();
        let mono = mono_ms();
        let trusted = self.trusted_boot_time();
        if trusted.is_close_to(BootTime::from_clocks(now, mono)) {
            now
        } else {
            now.max(WallMs(mono.0.saturating_add_signed(trusted.0)))
        }
    }

    /// Both clocks at one moment, for due times that outlive the process. After a jump, the wall
    /// time is derived from the trusted boot time.
    pub fn mono_and_trusted_wall(&self) -> (MonoMs, WallMs) {
        let ClockSnapshot { mono, wall, .. } = self.time_for_lease_table();
        (mono, wall)
    }

    /// The trusted time, in the form that a partition's table of consumer leases takes.
    pub fn time_for_lease_table(&self) -> ClockSnapshot {
        let now = wall_ms();
        let mono = mono_ms();
        let trusted = self.trusted_boot_time();
        let is_trusted = trusted.is_close_to(BootTime::from_clocks(now, mono));
        let wall = match is_trusted || trusted == BootTime::UNKNOWN {
            true => now,
            false => WallMs(mono.0.saturating_add_signed(trusted.0)),
        };
        ClockSnapshot {
            mono,
            wall,
            is_trusted,
        }
    }

    /// The trusted boot time, which is the offset between the monotonic and the wall clock.
    pub fn trusted_boot_time(&self) -> BootTime {
        BootTime(self.0.load(Ordering::Relaxed))
    }

    /// Makes `boot` the trusted boot time.
    pub fn set_trusted_boot_time(&self, boot: BootTime) {
        self.0.store(boot.0, Ordering::Relaxed);
    }
}
