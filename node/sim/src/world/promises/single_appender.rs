//! P2: in each epoch of a partition only one node confirms records, and none does after the epoch
//! has ended.
//!
//! An old owner that confirmed a record after a flip would put it into a log that nobody reads any
//! more. So the check runs just before each confirmation. It compares the node and its epoch with
//! the newest metadata, which that node may not have applied yet. The ghost also remembers the
//! first node that confirmed under each epoch, and no other may follow.
//!
//! A violation reads "n1 acks record 3 under epoch 1, which has ended", as when a source that is
//! cut off ignores its write lease, or "nodes 0 and 1 both ack under epoch 2 of p0".

use crate::check::Check;
use crate::disk::Record;
use crate::world::World;
use narad_core::ids::Epoch;

impl World {
    /// `n` is about to ack a record that it appended under `epoch`.
    pub(crate) fn check_appender(&mut self, n: usize, p: usize, epoch: Epoch, record: Record) {
        let me = self.nodes[n].id.clone();
        let owns = self
            .view(p)
            .is_some_and(|view| view.owner == me && view.epoch == epoch);
        if self.view(p).is_some() && !owns {
            let message = format!("{me} acks record {record} under epoch {epoch}, which has ended");
            self.violate(Check::P2, message);
            return;
        }

        let first = *self.ghost().appenders.entry((p, epoch)).or_insert(n);
        if first != n {
            let message = format!("nodes {first} and {n} both ack under epoch {epoch} of p{p}");
            self.violate(Check::P2, message);
        }
    }
}
