//! The adaptive throttle: limits copies so that clients (the foreground) keep their latency.
//!
//! Without foreground load, copies are unlimited. They slow down as the foreground's p99 rises above its
//! baseline (the p99 while nothing is copied) and speed up as it falls. The next copy starts at the last
//! limit that the foreground tolerated. Copies keep at least half of their unthrottled rate, so a move always
//! ends. They get less only while a shorter queue is being probed, or if the machine has become slower.
//!
//! There are two limits:
//! - In-flight bytes. The disk serves requests in order, so a foreground sync waits behind these bytes.
//!   `queue.rs` probes for the shortest queue that sustains the copies on this disk.
//! - The rate. If it is at its minimum and the p99 is still high, the queue shrinks step by step for as long
//!   as copies reach that rate.
//!
//! Under foreground load, copy threads also run at a lower priority. A saturated CPU could starve them, so
//! they return to normal priority for a while when copies fall far below their allowed rate.

use alloc::collections::VecDeque;
use peak::{Held, Peak};
use queue::Queue;

mod limits;
mod patience;
mod peak;
mod queue;

pub use limits::{
    Limits, UNDER_WAY_BESIDE_BYTES, UNDER_WAY_LEAST_BYTES, UNDER_WAY_MOST_BYTES,
    UNDER_WAY_STEP_BYTES, WINDOW_MS, Window, piece_bytes,
};
pub use patience::Patience;

/// Foreground calls in a window below which its p99 says nothing.
pub const SAMPLES_MIN: u64 = 20;
/// Windows without copies that the baseline remembers.
const BASELINE_WINDOWS: usize = 16;
/// Windows whose median is compared with the baseline: one that is disturbed by chance does not count.
const RECENT_WINDOWS: usize = 3;
/// Windows in which copies are held down to learn a baseline, when the foreground came after the copy.
const LISTEN_WINDOWS: u32 = 2;
/// Copies yield when p99 is above this share of its baseline, in percent: below the promise of 150.
const YIELD_PERCENT: u64 = 130;
/// Copies take back when p99 is below this share of its baseline, in percent.
const TAKE_PERCENT: u64 = 115;
/// What copies keep in one step down, in percent of what they had: as much as p99 is too high, within this.
const DOWN_PERCENT: (u64, u64) = (50, 85);
/// What they take back in one step, in percent of what they have.
const UP_PERCENT: u64 = 125;
/// Share of what copies reach when nothing holds them back, in percent, which they keep in any case: a little above the half
/// that is promised. Each percent more costs others a lot, since a disk that is busy for three quarters of its time lets
/// them wait half as long again as one that is for two thirds.
const FLOOR_PERCENT: u64 = 55;
/// Windows without copies after which the limit of the copies before them says nothing any more.
const FORGET_WINDOWS: u32 = 120;
/// Windows in a row in which the foreground has to bear copies well before they take back a step: p99 of one is that of
/// its slowest call or two, and copies that take too much are seen only after some more.
const CALM_WINDOWS: u32 = 8;
/// Windows for which copies take everything to learn what the most is; a copy that begins fills only a part of
/// the first one.
const PROBE_WINDOWS: u32 = 2;
/// Bytes of a copy in one window that tell what copies can reach although it did not fill that: after a small one the next
/// would be held down to nearly nothing.
const TELLING_BYTES: u64 = 32 << 20;
/// Windows of held-down copies after which that is learned anew, because a place may come to give less: rare
/// enough that what the foreground bears meanwhile, which is much, is not in its p99.
const PROBE_EVERY_WINDOWS: u32 = 480;
/// Windows in which copies that give way get less than a quarter of their floor until they stop doing so.
const STARVED_WINDOWS: u32 = 4;
/// Windows for which they then compete as everybody does: ten times as long, so that a move on a busy machine goes
/// on for most of the time.
const INSIST_WINDOWS: u32 = 40;
/// Least limit, in bytes/s.
const FLOOR_BYTES_PER_S: u64 = 1 << 20;
/// Copies reach their limit when the best of the latest windows is above this share of it, in percent: in the
/// others they may have begun or ended.
const REACHED_PERCENT: u64 = 98;
/// The queue is too short for the limit when the best of the latest windows is below this share of it, in percent:
/// between the two it stays as it is.
const MISSED_PERCENT: u64 = 97;

const _: () = {
    assert!(MISSED_PERCENT < REACHED_PERCENT && REACHED_PERCENT < 100);
    assert!(
        FLOOR_PERCENT * MISSED_PERCENT >= 50 * 100,
        "half is promised"
    );
    assert!(PROBE_EVERY_WINDOWS > 200 * PROBE_WINDOWS);
    assert!(
        queue::SHORTER_WINDOWS >= 4 * RECENT_WINDOWS as u32,
        "a try costs some windows"
    );
    assert!(INSIST_WINDOWS >= 10 * STARVED_WINDOWS);
    assert!(TAKE_PERCENT < YIELD_PERCENT && YIELD_PERCENT < 150);
    assert!(DOWN_PERCENT.0 <= DOWN_PERCENT.1 && DOWN_PERCENT.1 < 100);
    assert!(UP_PERCENT > 100 && FLOOR_PERCENT >= 50);
};

/// The machine; one a node.
#[derive(Clone, Debug, Default)]
pub struct Adaptive {
    /// p99 of windows in which nothing was copied, in microseconds.
    quiet: VecDeque<u64>,
    /// p99 of the latest windows with copies.
    recent: VecDeque<u64>,
    /// What copies reached in them, in bytes/s.
    reached: VecDeque<u64>,
    /// Limit in force; `None`: none.
    limit: Option<u64>,
    /// Bytes that may be under way.
    queue: Queue,
    /// What copies reach when nothing holds them back, as far as it is known.
    peak: Peak,
    /// Windows for which copies still take everything, and the most in those that have passed.
    probing: Option<(u32, u64)>,
    /// The most was learned once.
    learned: bool,
    /// Windows of held-down copies since the most was learned.
    since_probe: u32,
    /// Windows for which copies are still held down to learn a baseline.
    listening: u32,
    /// Windows in a row in which the foreground bore copies well.
    calm: u32,
    /// The limit of the latest copies, and the windows since.
    bore: Option<(u64, u32)>,
    /// Windows in which copies that gave way hardly got anything.
    starved: u32,
    /// Windows for which copies do not give way.
    insisting: u32,
    /// They do in the window that goes on.
    giving: bool,
    /// The window before was somebody else's.
    watched: bool,
}

impl Adaptive {
    /// p99 of the foreground while nothing is copied, in microseconds, once it is known.
    #[must_use]
    pub fn baseline_us(&self) -> Option<u64> {
        median(&self.quiet)
    }

    /// Whether the window that goes on ends before its time, with so many foreground calls and copied bytes in it:
    /// somebody came while copies were alone, and is not to bear for all of it what they do then.
    #[must_use]
    pub fn is_met(&self, samples: u64, copied_bytes: u64) -> bool {
        self.queue.is_alone() && self.listening == 0 && samples >= SAMPLES_MIN && copied_bytes > 0
    }

    /// A window has ended; the limits for the next.
    pub fn step(&mut self, window: Window) -> Limits {
        let spared = Limits::spares(self.allowed());
        // On a machine that lets them have nothing either way, nothing is known anew.
        let competing = !self.giving && self.insisting == 0;
        let held = match self.limit {
            Some(_) => Held::Rate,
            None if spared || !competing => Held::Otherwise,
            None => Held::Free,
        };
        if core::mem::take(&mut self.watched) || window.elapsed_ms < WINDOW_MS {
            // What was in force in it was not the machine's alone, or it is too short to say what copies reach.
            self.peak.pass();
        } else {
            self.peak.learn(window, held);
        }
        let bytes_per_s = self.rate(window);
        self.giving = self.gives_way(window);
        self.limits(bytes_per_s)
    }

    /// A window has ended in which a limit of somebody else was in force, none where `free`: it tells what the
    /// foreground bears without copies, and where there was no limit what copies can reach. About the queue and
    /// the rate, which were not the machine's, it tells nothing. The limits that begin when the machine's do: those
    /// with which a copy begins after a rest.
    pub fn watch(&mut self, window: Window, free: bool) -> Limits {
        if free {
            self.peak.learn_anew(window);
            if self.peak.is_told() {
                (self.learned, self.since_probe) = (true, 0);
            }
        } else {
            self.peak.pass();
        }
        self.watched = true;
        let heard = self.hears(window);
        (self.probing, self.starved, self.insisting) = (None, 0, 0);
        self.giving = heard;
        let bytes_per_s = self.between_copies(heard);
        self.limits(bytes_per_s)
    }

    /// Those for the next window, with this rate.
    fn limits(&self, bytes_per_s: Option<u64>) -> Limits {
        Limits {
            bytes_per_s,
            under_way_bytes: self.allowed(),
            gives_way: self.giving,
        }
    }

    /// Whether the window had calls enough to say something; without copies, and removals of old ones, what they bore is
    /// the baseline's.
    fn hears(&mut self, window: Window) -> bool {
        let heard = window.samples >= SAMPLES_MIN;
        if heard && window.copied_bytes == 0 && !window.removing {
            remember(&mut self.quiet, window.p99_us, BASELINE_WINDOWS);
        }
        heard
    }

    /// Bytes that may be under way in the window that goes on.
    fn allowed(&self) -> u64 {
        match self.probing {
            // What the most is shows only where nobody is spared.
            Some(_) => UNDER_WAY_MOST_BYTES,
            None => self.queue.bytes,
        }
    }

    /// Whether the threads that copy stand behind others in the next window.
    fn gives_way(&mut self, window: Window) -> bool {
        if self.insisting > 0 {
            self.insisting -= 1;
            return self.insisting == 0 && window.samples >= SAMPLES_MIN;
        }
        // What the most is shows only where copies compete.
        if window.samples < SAMPLES_MIN || self.probing.is_some() {
            self.starved = 0;
            return false;
        }
        // A window without a byte may be one without a copy.
        if window.copied_bytes > 0 {
            let starved = window.copied_per_s() < self.floor() / 4;
            self.starved = if starved { self.starved + 1 } else { 0 };
        }
        if self.starved == STARVED_WINDOWS {
            (self.starved, self.insisting) = (0, INSIST_WINDOWS);
        }
        self.insisting == 0
    }

    fn rate(&mut self, window: Window) -> Option<u64> {
        let heard = self.hears(window);
        self.queue
            .pass(heard && window.copied_bytes > 0 && self.limit.is_some());
        if window.copied_bytes == 0 {
            // A copy that ended before the most was known has shown what there is to know, if it was large enough.
            let most = self.probing.take().map_or(0, |(_, most)| most);
            self.learned |= most / 1_000 * WINDOW_MS >= TELLING_BYTES;
            return self.between_copies(heard);
        }
        if let Some((limit, _)) = self.bore.take() {
            self.limit = Some(limit);
        }
        let copied_per_s = window.copied_per_s();
        if !heard {
            // What the most is, is tried from the beginning again.
            self.probing = None;
            self.look_anew();
            self.queue.alone();
            self.take();
            return self.limit;
        }
        if self.listening > 0 {
            self.listening -= 1;
            // The first window still has some of what was under way before.
            if self.listening == 0 {
                remember(&mut self.quiet, window.p99_us, BASELINE_WINDOWS);
                self.limit = None;
            }
            return self.limit;
        }
        let Some(baseline) = self.baseline_us() else {
            self.listening = LISTEN_WINDOWS;
            self.queue.hold(self.queue.found);
            self.look_anew();
            self.limit = Some(FLOOR_BYTES_PER_S);
            return self.limit;
        };
        if self.queue.beside() {
            return self.meets();
        }
        if self.probes(copied_per_s) {
            return None;
        }
        remember(&mut self.recent, window.p99_us, RECENT_WINDOWS);
        remember(&mut self.reached, copied_per_s, RECENT_WINDOWS);
        if let Some(best) = self.best()
            && self.queue.judge(best, best / 3 < self.floor() / 4)
        {
            self.look_anew();
            return self.limit;
        }
        if self.shortens() {
            return self.limit;
        }
        let now = median(&self.recent).unwrap_or(window.p99_us);
        let above = |percent| now.saturating_mul(100) >= baseline.saturating_mul(percent);
        self.calm = if above(TAKE_PERCENT) {
            0
        } else {
            self.calm + 1
        };
        if above(YIELD_PERCENT) {
            self.give(baseline, now, copied_per_s);
        } else if !self.lengthen() && self.calm >= CALM_WINDOWS {
            self.calm = 0;
            if !self.double() {
                self.take();
            }
        }
        // What they keep in any case may have become more.
        let floor = self.floor();
        self.limit = self.limit.map(|limit| limit.max(floor));
        self.limit
    }

    /// The foreground bears too much: `now` instead of `baseline`.
    fn give(&mut self, baseline: u64, now: u64, copied_per_s: u64) {
        if self.queue.yields() {
            // What the short queue changes is seen in the next windows. Under a limit copies had a longer one
            // for more than the short one gives, which is too much.
            self.look_anew();
            if self.limit.is_none() {
                return;
            }
        }
        let had = self.limit.unwrap_or(copied_per_s);
        let floor = self.floor();
        if self.is_least() {
            self.lengthen();
        }
        let keep = baseline.saturating_mul(YIELD_PERCENT) / now.max(1);
        let keep = keep.clamp(DOWN_PERCENT.0, DOWN_PERCENT.1);
        self.limit = Some((had / 100 * keep).max(floor));
    }

    /// The limit is what copies keep in any case.
    fn is_least(&self) -> bool {
        self.limit.is_some_and(|limit| limit <= self.floor())
    }

    /// Makes the queue shorter where copies reach the least limit with it, whatever others bear: they wait for all of it, and
    /// what they bear in some windows is chance. Whether it did.
    fn shortens(&mut self) -> bool {
        let reached = self.is_least() && self.best().is_some() && self.reaches(REACHED_PERCENT);
        let shorter = reached && self.queue.shorten();
        if shorter {
            self.look_anew();
        }
        shorter
    }

    /// Whether copies reached so many percent of their limit in one of the latest windows at least: in the
    /// others they may have begun or ended.
    fn reaches(&self, percent: u64) -> bool {
        let reached = self.reached.iter().copied().max().unwrap_or(u64::MAX);
        let limit = self.limit.unwrap_or_else(|| self.floor());
        reached >= limit / 100 * percent
    }

    /// The best of the latest windows, in bytes/s, once there are enough of them.
    fn best(&self) -> Option<u64> {
        let full = self.reached.len() == RECENT_WINDOWS;
        self.reached.iter().copied().max().filter(|_| full)
    }

    /// Makes the queue longer where it may be what keeps copies from their limit; whether it did.
    fn lengthen(&mut self) -> bool {
        let Some(best) = self.best().filter(|_| !self.reaches(MISSED_PERCENT)) else {
            return false;
        };
        let short = self.limit.is_none_or(|limit| limit <= self.floor());
        let longer = self.queue.lengthen(best, short);
        if longer {
            self.look_anew();
        }
        longer
    }

    /// The same where nothing but the queue holds copies back, and the foreground bears them.
    fn double(&mut self) -> bool {
        let longer =
            self.limit.is_none() && self.best().is_some_and(|best| self.queue.double(best));
        if longer {
            self.look_anew();
        }
        longer
    }

    /// Somebody came while copies were alone.
    fn meets(&mut self) -> Option<u64> {
        self.look_anew();
        self.learned |= self.peak.is_told();
        if self.learned {
            let floor = self.floor();
            self.limit = Some(self.limit.map_or(floor, |limit| limit.min(floor)));
        }
        self.limit
    }

    /// What was seen before belongs to other limits.
    fn look_anew(&mut self) {
        self.recent.clear();
        self.reached.clear();
    }

    /// The queue and the limit with which the next copy of the machine's begins. The queue is short if there is
    /// somebody to disturb, since a window is long; what the last copy could do with stays.
    fn between_copies(&mut self, heard: bool) -> Option<u64> {
        if heard {
            self.queue.hold(self.queue.found);
        } else {
            self.queue.alone();
        }
        self.look_anew();
        if self.listening > 0 {
            // That limit was for listening.
            (self.listening, self.limit) = (0, None);
        }
        self.rest(heard)
    }

    /// Nothing was copied: the limit with which the next copy begins. A window is long, so where somebody may
    /// be disturbed it begins low.
    fn rest(&mut self, heard: bool) -> Option<u64> {
        self.bore = match (self.limit.take(), self.bore) {
            (Some(limit), _) => Some((limit, 0)),
            (None, Some((limit, since))) if since < FORGET_WINDOWS => Some((limit, since + 1)),
            (None, _) if heard && self.peak.bytes_per_s() > 0 => {
                Some((self.floor(), FORGET_WINDOWS))
            }
            (None, _) => None,
        };
        self.bore.map(|(limit, _)| limit)
    }

    /// Whether copies take everything in the next window, to learn what that is.
    fn probes(&mut self, copied_per_s: u64) -> bool {
        self.since_probe = match self.limit {
            Some(_) => self.since_probe + 1,
            None => 0,
        };
        let known = self.learned && self.since_probe < PROBE_EVERY_WINDOWS;
        let (left, most) = match self.probing {
            Some((left, most)) => (left - 1, most.max(copied_per_s)),
            None if known => return false,
            // What went before was held down, or only a part of a window.
            None => (PROBE_WINDOWS - 1, copied_per_s),
        };
        self.probing = (left > 0).then_some((left, most));
        if left == 0 {
            self.peak.set(most);
            (self.learned, self.since_probe) = (true, 0);
            self.queue.anew();
        }
        left > 0
    }

    fn take(&mut self) {
        let Some(limit) = self.limit else { return };
        let more = limit / 100 * UP_PERCENT;
        self.limit = (more < self.peak.bytes_per_s() / 100 * UP_PERCENT).then_some(more);
    }

    fn floor(&self) -> u64 {
        (self.peak.bytes_per_s() / 100 * FLOOR_PERCENT).max(FLOOR_BYTES_PER_S)
    }
}

fn remember(of: &mut VecDeque<u64>, value: u64, most: usize) {
    if of.len() == most {
        of.pop_front();
    }
    of.push_back(value);
}

fn median(of: &VecDeque<u64>) -> Option<u64> {
    let mut sorted: alloc::vec::Vec<u64> = of.iter().copied().collect();
    sorted.sort_unstable();
    sorted.get(sorted.len() / 2).copied()
}

#[cfg(test)]
mod tests;
