//! The last few values of a measurement.

use alloc::collections::VecDeque;
use alloc::vec::Vec;

/// The last `N` values, or fewer at first.
#[derive(Clone, Debug, Default)]
pub(super) struct Recent<const N: usize>(VecDeque<u64>);

impl<const N: usize> Recent<N> {
    pub(super) fn push(&mut self, value: u64) {
        if self.is_full() {
            self.0.pop_front();
        }
        self.0.push_back(value);
    }

    pub(super) fn clear(&mut self) {
        self.0.clear();
    }

    pub(super) fn is_full(&self) -> bool {
        self.0.len() == N
    }

    pub(super) fn median(&self) -> Option<u64> {
        let mut sorted = Vec::from(self.0.clone());
        sorted.sort_unstable();
        sorted.get(sorted.len() / 2).copied()
    }
}
