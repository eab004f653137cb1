//! Lets a debug build check a structure's invariants as it changes, at a bounded cost.
//!
//! A check visits every entry. After each change, that would make the work grow with the square of
//! a backlog. So each change pays for a few entries, and a check runs once it is paid for.

use std::cell::Cell;

/// A structure of up to this many entries is checked after every change.
const ENTRIES_PER_CHANGE: usize = 32;
/// A larger structure is not checked, since that would stall its shard for over ten milliseconds.
const ENTRIES_MAX: usize = 50_000;

/// Decides when one structure is checked.
#[derive(Default)]
pub struct CheckSchedule {
    paid_entry_count: Cell<usize>,
}

impl CheckSchedule {
    /// Notes a change, and returns whether a check of so many entries is due. In a release build
    /// none ever is.
    #[inline]
    pub fn is_due_after_change(&self, entry_count: usize) -> bool {
        if !cfg!(debug_assertions) {
            return false;
        }

        let paid_count = ENTRIES_MAX.min(self.paid_entry_count.get() + ENTRIES_PER_CHANGE);
        let is_due = entry_count <= paid_count;
        self.paid_entry_count
            .set(if is_due { 0 } else { paid_count });
        is_due
    }
}

#[cfg(all(test, debug_assertions))]
mod tests {
    use super::*;

    #[test]
    fn larger_structures_are_checked_less_often() {
        for (entry_count, check_count) in [(32, 10_000), (3_200, 100), (50_001, 0)] {
            let schedule = CheckSchedule::default();
            let due = (0..10_000).filter(|_| schedule.is_due_after_change(entry_count));
            assert_eq!(due.count(), check_count);
        }
    }
}
