//! A partition's lease table, and the one way to change its jobs.
//!
//! Invariants: each change is saved, charged and published when it ends, even if its task is
//! dropped.

use super::Partition;
use narad_core::budget::TableAllowance;
use narad_core::leases::{ClockSnapshot, LeaseTable};
use std::cell::{Ref, RefCell, RefMut};
use std::rc::Rc;

/// After a move, the lease table outlives the partition until it has been handed over.
pub(crate) struct LeaseCell(Rc<RefCell<LeaseTable>>);

impl LeaseCell {
    pub(super) fn new(table: LeaseTable) -> Self {
        Self(Rc::new(RefCell::new(table)))
    }

    pub(crate) fn borrow(&self) -> Ref<'_, LeaseTable> {
        self.0.borrow()
    }

    /// Sweeps publish what a new clock or allowance changes, so that no consume has to.
    pub(crate) fn set_clock(&self, clock: ClockSnapshot) {
        self.0.borrow_mut().set_clock(clock);
    }

    pub(super) fn set_allowance(&self, allowance: TableAllowance) {
        self.0.borrow_mut().set_allowance(allowance);
    }

    /// The table for those who copy it: its journal, and a move's target.
    pub(crate) const fn for_copying(&self) -> &Rc<RefCell<LeaseTable>> {
        &self.0
    }
}

/// A change of a lease table. It may take several steps, with reads between them.
pub(crate) struct LeaseChange<'a>(&'a Partition);

impl LeaseChange<'_> {
    pub(crate) fn table(&self) -> RefMut<'_, LeaseTable> {
        self.0.leases.0.borrow_mut()
    }

    /// Ends a change that mostly finds nothing to do, and then has nothing to publish.
    pub(crate) fn end(self, has_changed: bool) {
        if !has_changed {
            std::mem::forget(self);
        }
    }
}

impl Drop for LeaseChange<'_> {
    fn drop(&mut self) {
        // A panic may have left the table halfway through a step, which must not be saved.
        if !std::thread::panicking() {
            self.0.on_lease_table_changed();
        }
    }
}

impl Partition {
    pub(crate) const fn change_leases(&self) -> LeaseChange<'_> {
        LeaseChange(self)
    }
}
