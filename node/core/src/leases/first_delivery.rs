//! When each unfinished record was first leased, which SQS reports to its consumers.
//!
//! Invariants: nothing is decided by these times, so they are neither saved nor moved.

use super::{LeaseTable, OffsetRange};
use crate::ids::{Offset, WallMs};

impl LeaseTable {
    /// Records a lease granted at `now`. Returns the time of the record's first lease, if this
    /// table granted that.
    pub fn track_first_lease_time(
        &mut self,
        offset: Offset,
        deliveries: u32,
        now: WallMs,
    ) -> Option<WallMs> {
        if deliveries == 1 {
            self.first_leases.insert(offset, now);
        }
        self.first_leases.get(&offset).copied()
    }

    pub(super) fn forget_first_lease_times(&mut self, run: OffsetRange) {
        while let Some((&offset, _)) = self.first_leases.range(run.from..run.to).next() {
            self.first_leases.remove(&offset);
        }
    }
}
