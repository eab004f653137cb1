//! How many bytes a replay asks for at a time.
//!
//! Large pages are fast, but a page that takes a slow link longer than a call's timeout never
//! arrives. So each page is as large as the link carried in half a second before.

use crate::limits::{
    READ_MAX_BYTES, REPLAY_FIRST_PAGE_BYTES, REPLAY_PAGE_MIN_BYTES, REPLAY_PAGE_TIME_MS,
};
use std::cell::Cell;
use std::time::Duration;

/// A page grows by at most this factor, since a link may let a short burst pass at any speed.
const GROWTH_MAX: usize = 4;

pub(super) struct PageSize(Cell<usize>);

impl Default for PageSize {
    fn default() -> Self {
        Self(Cell::new(REPLAY_FIRST_PAGE_BYTES))
    }
}

impl PageSize {
    pub(super) fn bytes(&self) -> u32 {
        u32::try_from(self.0.get()).expect("a page is small")
    }

    /// A page of so many bytes has taken this long.
    pub(super) fn note_page(&self, bytes: usize, took: Duration) {
        let goal = Duration::from_millis(REPLAY_PAGE_TIME_MS);
        let asked_bytes = self.0.get();

        // Round trips alone can take longer than the goal, and smaller pages would only add some.
        let is_slow = took > 2 * goal;
        let is_quick = took < goal && bytes >= asked_bytes / 8;
        if !is_slow && !is_quick {
            return;
        }

        let factor = goal.div_duration_f64(took).min(GROWTH_MAX as f64);
        let next_bytes = (asked_bytes as f64 * factor) as usize;
        self.0
            .set(next_bytes.clamp(REPLAY_PAGE_MIN_BYTES, READ_MAX_BYTES));
    }

    pub(super) fn note_timeout(&self) {
        self.0.set(REPLAY_PAGE_MIN_BYTES);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The size after so many full pages on a link of this rate.
    fn after(pages: usize, bytes_per_s: f64) -> usize {
        let page = PageSize::default();
        for _ in 0..pages {
            let bytes = page.bytes() as usize;
            page.note_page(bytes, Duration::from_secs_f64(bytes as f64 / bytes_per_s));
        }
        page.bytes() as usize
    }

    #[test]
    fn a_fast_link_soon_has_the_largest_pages() {
        assert_eq!(after(3, 1e9), READ_MAX_BYTES);
    }

    #[test]
    fn a_slow_link_gets_what_it_carries_in_a_second_at_most() {
        for bytes_per_s in [50_000, 250_000, 1_000_000] {
            let bytes = after(5, bytes_per_s as f64);
            assert!((bytes_per_s / 3..=bytes_per_s).contains(&bytes), "{bytes}");
        }
    }

    #[test]
    fn a_few_quick_records_say_nothing_about_the_link() {
        let page = PageSize::default();
        page.note_page(100, Duration::from_millis(1));
        assert_eq!(page.bytes() as usize, REPLAY_FIRST_PAGE_BYTES);
    }
}
