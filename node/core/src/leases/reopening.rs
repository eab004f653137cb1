//! Passes a lease table from a log that has stopped to the same log, recovered from the disk.
//!
//! A failed write stops a log until it has been opened again. The journal is then as old as the
//! disk's trouble. A table that was restored from it would forget every ack and lease since, and
//! would do so at each further failed write. So the table in memory lives on, and the journal is
//! not read.
//!
//! Nothing else of a start applies either. The handover is over already. Consumers could extend
//! their leases all along, so those get no grace, which would keep a dead consumer's lease alive
//! for as long as writes fail.
//!
//! # Invariants
//!
//! - The table has no state at or above the recovered log's end. That log can be shorter, and a new
//!   record must not inherit the ack of a lost one.
//! - The next saves describe the whole table, since recovery may have removed saved changes.
//!
//! The simulator checks both (`node/sim/src/jobs.rs`).

use super::{END, LeaseTable, LeaseUpdateReceiver, OffsetRange};
use crate::ids::{Nonce, Offset};

impl LeaseTable {
    /// Takes the table out, for a recovered log that ends at `hwm`. Tasks of the stopped log may
    /// still come here, so an empty table stays behind that grants, settles and hands over nothing.
    ///
    /// # Panics
    /// If a record is reserved or a handover is pending. The task that would end either belongs to
    /// the stopped log.
    #[must_use]
    pub fn take_for_recovered_log(&mut self, hwm: Offset) -> Self {
        assert_eq!(
            self.jobs.reserved_count(),
            0,
            "a record would stay reserved"
        );
        assert!(!self.awaits_handover(), "the handover would never end");

        let mut placeholder = Self::new(self.ack_frontier(), Nonce(0));
        placeholder.set_policy(self.policy());
        placeholder.replaced_count = self.replaced_count;
        placeholder.suspend_until_handover(END);
        placeholder.close();
        let mut table = core::mem::replace(self, placeholder);

        // A cut drops the indexes of keys, and a large backlog takes long to read again.
        if table.has_state_from(hwm) {
            table.truncate_to(hwm);
        }
        debug_assert!(!table.has_state_from(hwm), "a new record would inherit it");

        table.start_full_sync(LeaseUpdateReceiver::Journal);
        table.restart_due_time_review();
        table
    }

    /// Whether the table knows anything about a record at or above this offset.
    fn has_state_from(&self, from: Offset) -> bool {
        let mut delayed = self.jobs.fresh_due_times().iter_from_offset(from);

        self.jobs.fresh_range_from(from) != Some(OffsetRange { from, to: END })
            || self.indexed_end() > from
            || delayed.next().is_some()
    }
}
