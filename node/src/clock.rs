//! The node's two clocks. Fencing and time-outs use the monotonic one, which counts suspend
//! (CLOCK_BOOTTIME); record times use the wall clock.
//!
//! What this file keeps true: `narad-core` is handed time from here and from nowhere else.

use narad_core::ids::{MonoMs, WallMs};
use narad_core::leases::Clock;
use narad_core::retention::BootTime;
use nix::time::{ClockId, clock_gettime};
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

/// Milliseconds of CLOCK_BOOTTIME.
///
/// # Panics
/// When the kernel refuses the clock, which Linux has had since 2.6.39.
#[must_use]
pub fn mono_ms() -> MonoMs {
    let now = clock_gettime(ClockId::CLOCK_BOOTTIME).expect("CLOCK_BOOTTIME is there on Linux");
    let seconds = u64::try_from(now.tv_sec()).unwrap_or(0);
    let nanos = u64::try_from(now.tv_nsec()).unwrap_or(0);
    MonoMs(seconds * 1_000 + nanos / 1_000_000)
}

/// Milliseconds since the Unix epoch; 0 when the clock stands before it.
#[must_use]
pub fn wall_ms() -> WallMs {
    let since = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    let ms = u64::try_from(since.as_millis()).unwrap_or(u64::MAX);
    WallMs(ms.saturating_add_signed(crate::failpoint::clock_leap_ms()))
}

/// When the machine booted, as the wall clock has it now.
#[must_use]
pub fn boot_time() -> BootTime {
    BootTime::of(wall_ms(), mono_ms())
}

/// The wall clock as far as retention and due times may believe it. Every reading is checked, so a leap is never acted upon before
/// somebody has noticed it.
#[derive(Debug)]
pub struct TrustedClock(AtomicI64);

impl Default for TrustedClock {
    fn default() -> Self {
        Self(AtomicI64::new(BootTime::UNKNOWN.0))
    }
}

impl TrustedClock {
    /// The time, unless the clock has leapt.
    #[must_use]
    pub fn now(&self) -> Option<WallMs> {
        let now = wall_ms();
        self.trusted()
            .agrees(BootTime::of(now, mono_ms()))
            .then_some(now)
    }

    /// The time to note with a record: the later of the clock and the believed one, so that no leap shortens a delay.
    #[must_use]
    pub fn latest(&self) -> WallMs {
        let (now, mono, trusted) = (wall_ms(), mono_ms(), self.trusted());
        if trusted.agrees(BootTime::of(now, mono)) {
            now
        } else {
            now.max(WallMs(mono.0.saturating_add_signed(trusted.0)))
        }
    }

    /// Both clocks at one moment, for due times that outlive the process. After a leap, the wall time is the one that
    /// the believed setting gives.
    #[must_use]
    pub fn believed(&self) -> (MonoMs, WallMs) {
        let Clock { mono, wall, .. } = self.reading();
        (mono, wall)
    }

    /// The believed time, as a lease table takes it.
    #[must_use]
    pub fn reading(&self) -> Clock {
        let (now, mono, trusted) = (wall_ms(), mono_ms(), self.trusted());
        let is_trusted = trusted.agrees(BootTime::of(now, mono));
        let wall = match is_trusted || trusted == BootTime::UNKNOWN {
            true => now,
            false => WallMs(mono.0.saturating_add_signed(trusted.0)),
        };
        Clock {
            mono,
            wall,
            is_trusted,
        }
    }

    /// The setting of the clock that is believed.
    #[must_use]
    pub fn trusted(&self) -> BootTime {
        BootTime(self.0.load(Ordering::Relaxed))
    }

    /// Believes this one from now on.
    pub fn trust(&self, boot: BootTime) {
        self.0.store(boot.0, Ordering::Relaxed);
    }
}
