//! Gives copy threads their normal priority back for a while, when a saturated processor starves
//! them.

use super::limits::ThrottleWindowStats;

/// Windows in a row below a quarter of the floor after which copies count as starved. Fewer may be
/// those in which moves begin and end.
const STARVED_WINDOWS: u32 = 4;
/// Windows at normal priority. Ten times the detection time, so that a move on a busy machine makes
/// progress most of the time.
const BOOST_WINDOWS: u32 = 10 * STARVED_WINDOWS;

#[derive(Clone, Debug, Default)]
pub(super) struct Starvation {
    starved_windows: u32,
    boost_windows_left: u32,
}

impl Starvation {
    pub(super) const fn is_boosted(&self) -> bool {
        self.boost_windows_left > 0
    }

    pub(super) fn observe(&mut self, window: &ThrottleWindowStats, floor_bytes_per_s: u64) {
        if self.is_boosted() {
            self.boost_windows_left -= 1;
        } else if window.copied_bytes_per_s() < floor_bytes_per_s / 4 {
            self.starved_windows += 1;
        } else {
            self.starved_windows = 0;
        }

        if self.starved_windows == STARVED_WINDOWS {
            self.starved_windows = 0;
            self.boost_windows_left = BOOST_WINDOWS;
        }
    }
}
