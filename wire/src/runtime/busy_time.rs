//! How long the calling thread has needed a core.

use nix::time::{ClockId, clock_gettime};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::time::Duration;

thread_local! {
    static SCHEDULER_STATS: Option<File> = File::open("/proc/thread-self/schedstat").ok();
}

/// The time that this thread has run or waited for a core. A kernel without scheduler statistics
/// tells only the first.
pub fn thread_busy_time() -> Duration {
    let running =
        clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID).map_or(Duration::ZERO, Duration::from);
    let queued_ns = SCHEDULER_STATS.with(|file| {
        let mut line = [0; 64];
        let len = file.as_ref()?.read_at(&mut line, 0).ok()?;
        let field = str::from_utf8(&line[..len]).ok()?.split(' ').nth(1)?;
        field.parse().ok()
    });
    running + Duration::from_nanos(queued_ns.unwrap_or(0))
}
