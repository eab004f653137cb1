//! How an owner goes on after a failed write has stopped its log.
//!
//! Invariants: it follows `node/shard/src/open/reopen.rs`; the ledger hears of no loss but that
//! of a record, so it expects every other one exactly as it was left.

use super::{Owner, Partition, Side};
use crate::mutation::Mutation;
use narad_core::ids::Offset;

impl Partition {
    /// Recovers the owner's log, which may have lost its last record.
    pub(super) fn reopen(&mut self, is_shorter: bool) {
        if is_shorter {
            self.owner.copy.segments.0[0].1.pop();
            self.owner.copy.recover();
            self.tell(Side::Owner, |ledger, at, _| {
                ledger.shortened(at.epoch, Offset(at.copy.hwm))
            });
            // The metadata's capture describes a log that is no more.
            self.captured_end = None;
        }
        self.adopted = None;

        if self.is_off(Mutation::ReopeningForgets) {
            return self.open(Side::Owner, None);
        }
        let opening = self.draw();
        let clock = self.clock(Side::Owner);
        let Owner { copy, table, .. } = &mut self.owner;
        table.reopen(copy, opening, clock);
    }
}
