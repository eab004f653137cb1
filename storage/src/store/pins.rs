//! The offsets from which moves and backups keep records from being deleted.

use narad_core::ids::Offset;
use std::collections::BTreeMap;

/// How many pins each offset has; never 0.
#[derive(Debug, Default)]
pub(crate) struct Pins(BTreeMap<Offset, usize>);

impl Pins {
    pub(crate) fn add(&mut self, from: Offset) {
        *self.0.entry(from).or_default() += 1;
    }

    pub(crate) fn remove(&mut self, from: Offset) {
        if let Some(count) = self.0.get_mut(&from) {
            *count -= 1;
            if *count == 0 {
                self.0.remove(&from);
            }
        }
    }

    pub(super) fn first(&self) -> Option<Offset> {
        self.0.keys().next().copied()
    }
}
