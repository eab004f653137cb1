//! Processor time of processes and threads, and what a virtual machine did not get of its own.
//!
//! Invariants: the time of a process is all of it, with its kernel's helpers and the
//! threads that have ended.

use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike as _;
use nix::time::{ClockId, clock_gettime};
use nix::unistd::Pid;

/// Seconds that this process has used.
pub(crate) fn own() -> f64 {
    used(UsageWho::RUSAGE_SELF)
}

/// Seconds that this thread has used.
pub(crate) fn thread() -> f64 {
    used(UsageWho::RUSAGE_THREAD)
}

fn used(who: UsageWho) -> f64 {
    getrusage(who).map_or(0.0, |usage| {
        let us = usage.user_time().num_microseconds() + usage.system_time().num_microseconds();
        us as f64 / 1e6
    })
}

/// Seconds that another process has used; 0 when it is gone.
pub(crate) fn of(pid: u32) -> f64 {
    process(pid).unwrap_or(0.0)
}

/// Seconds that another process has used; `None` when it cannot be asked.
fn process(pid: u32) -> Option<f64> {
    let pid = Pid::from_raw(i32::try_from(pid).ok()?);
    let time = ClockId::pid_cpu_clock_id(pid)
        .and_then(clock_gettime)
        .ok()?;
    Some(time.num_nanoseconds() as f64 / 1e9)
}

/// Processes whose time is added up.
#[derive(Clone, Debug, Default)]
pub struct Cpu(Vec<u32>);

impl Cpu {
    /// Of these processes; none: nothing is known.
    pub fn of(pids: Vec<u32>) -> Self {
        Self(pids)
    }

    /// Seconds that they have used until now, together; `None` if one cannot be asked.
    pub fn seconds(&self) -> Option<f64> {
        if self.0.is_empty() {
            return None;
        }
        self.0.iter().copied().map(process).sum()
    }

    /// Bytes that they have read from disks until now, together; `None` if one cannot be asked.
    pub(crate) fn read_bytes(&self) -> Option<u64> {
        let of_process = |pid: &u32| {
            let figures = std::fs::read_to_string(format!("/proc/{pid}/io")).ok()?;
            let mut lines = figures.lines();
            let bytes = lines.find_map(|line| line.strip_prefix("read_bytes: "))?;
            bytes.parse::<u64>().ok()
        };
        self.0.iter().map(of_process).sum()
    }
}

/// What the processors of this machine have done since it started, in ticks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Ticks {
    all: u64,
    stolen: u64,
    idle: u64,
}

impl Ticks {
    /// Until now; nothing where the system does not tell.
    pub(crate) fn now() -> Self {
        std::fs::read_to_string("/proc/stat")
            .map_or_else(|_| Self::default(), |text| Self::of(&text))
    }

    /// The first line of proc_stat(5): user, nice, system, idle, iowait, irq, softirq, steal;
    /// guests' time behind them is in user already.
    fn of(stat: &str) -> Self {
        let line = stat.lines().next().unwrap_or_default();
        let ticks = line.split_whitespace().skip(1).take(8);
        let ticks: Vec<u64> = ticks.filter_map(|word| word.parse().ok()).collect();
        Self {
            all: ticks.iter().sum(),
            stolen: ticks.get(7).copied().unwrap_or(0),
            idle: ticks.iter().skip(3).take(2).sum(),
        }
    }

    /// The processor seconds of all work on this machine since `before`, the kernel's own threads
    /// included.
    pub(crate) fn busy_seconds_since(self, before: Self) -> f64 {
        /// `USER_HZ` of proc_stat(5).
        const TICKS_PER_S: f64 = 100.0;
        let busy = |ticks: Self| ticks.all - ticks.idle - ticks.stolen;
        busy(self).saturating_sub(busy(before)) as f64 / TICKS_PER_S
    }

    /// Share of the time since `before` that the hypervisor gave to others, or held back, in
    /// percent.
    pub(crate) fn stolen_since(self, before: Self) -> f64 {
        let all = self.all.saturating_sub(before.all).max(1);
        100.0 * self.stolen.saturating_sub(before.stolen) as f64 / all as f64
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn stolen_time_is_a_share_of_all() {
        let of = |line: &str| super::Ticks::of(line);
        let before = of("cpu  100 0 50 800 50 0 0 0 7 0\ncpu0 1 1 1 1 1 1 1 1 0 0");
        let after = of("cpu  150 0 60 820 50 5 5 10 90 0\n");
        assert_eq!(after.stolen_since(before), 10.0);
        assert_eq!(before.stolen_since(before), 0.0);
        assert_eq!(after.busy_seconds_since(before), 0.7);
        assert_eq!(of("").stolen_since(before), 0.0);
    }

    #[test]
    fn work_takes_time() {
        let before = super::own();
        let thread = super::thread();
        let other = super::of(std::process::id());
        let began = std::time::Instant::now();
        let mut sum = 0_u64;
        while began.elapsed() < std::time::Duration::from_millis(50) {
            sum = sum.wrapping_mul(31).wrapping_add(7);
        }
        assert!(std::hint::black_box(sum) > 0);
        assert!(super::own() > before);
        assert!(super::thread() > thread);
        assert!(super::Cpu::of(vec![std::process::id()]).seconds() > Some(other));
        assert_eq!(super::Cpu::default().seconds(), None);
    }
}
