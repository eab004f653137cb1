//! The wall clock, which a test can shift in a debug build.

use narad_core::ids::WallMs;
use std::time::{SystemTime, UNIX_EPOCH};

/// Milliseconds since the Unix epoch; 0 when the clock stands before it.
pub fn wall_ms() -> WallMs {
    let since = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    let ms = u64::try_from(since.as_millis()).unwrap_or(u64::MAX);
    WallMs(ms.saturating_add_signed(injected_clock_shift_ms()))
}

/// By how much a test has shifted the wall clock, in ms: the number in the file that
/// `NARAD_CLOCK_FILE` names.
fn injected_clock_shift_ms() -> i64 {
    static FILE: std::sync::LazyLock<Option<std::ffi::OsString>> =
        std::sync::LazyLock::new(|| std::env::var_os("NARAD_CLOCK_FILE"));
    let read = || {
        std::fs::read_to_string(FILE.as_ref()?)
            .ok()?
            .trim()
            .parse()
            .ok()
    };
    if cfg!(debug_assertions) {
        read().unwrap_or(0)
    } else {
        0
    }
}
