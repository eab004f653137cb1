//! The offsets from which moves and backups keep records from being deleted.

use super::Store;
use narad_core::ids::Offset;
use std::collections::BTreeMap;
use std::rc::Rc;

/// How many pins each offset has; never 0.
#[derive(Debug, Default)]
pub(crate) struct Pins(BTreeMap<Offset, usize>);

impl Pins {
    fn add(&mut self, from: Offset) {
        *self.0.entry(from).or_default() += 1;
    }

    fn remove(&mut self, from: Offset) {
        if let Some(count) = self.0.get_mut(&from) {
            *count -= 1;
            if *count == 0 {
                self.0.remove(&from);
            }
        }
    }

    pub(crate) fn first(&self) -> Option<Offset> {
        self.0.keys().next().copied()
    }
}

/// Keeps retention away from records at or above an offset.
#[derive(Debug)]
pub struct Pin {
    store: Rc<Store>,
    from: Offset,
}

impl Pin {
    pub(crate) fn new(store: &Rc<Store>, from: Offset) -> Self {
        store.state.borrow_mut().pins.add(from);
        Self {
            store: store.clone(),
            from,
        }
    }
}

impl Drop for Pin {
    fn drop(&mut self) {
        self.store.state.borrow_mut().pins.remove(self.from);
    }
}
