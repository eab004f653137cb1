//! P7: a drained node holds nothing when it leaves the cluster.
//!
//! The operator switches such a node off, so whatever it still has is gone. The check runs when the
//! node's removal is committed. Its disk must have no copy of a partition, and its WAL no record.
//! No assignment may name it as the owner, the target or an earlier owner. In setups that model the
//! death of nodes, it must not be the leader either.
//!
//! A violation reads "n1 leaves with 0 copies, 2 records, named: false, leads: false". That node
//! was removed before it had dispatched its WAL.

use crate::check::Check;
use crate::world::World;

impl World {
    /// `n` was just removed.
    pub(crate) fn check_removed(&mut self, n: usize) {
        let node = &self.nodes[n];
        let copies: usize = node.parts.iter().map(|part| part.copies.len()).sum();
        let named = self.last().assignments().any(|(_, assignment)| {
            assignment.owner == node.id
                || assignment
                    .target
                    .as_ref()
                    .is_some_and(|target| target.node == node.id)
                || assignment.ended.iter().any(|ended| ended.owner == node.id)
        });
        let leads = self.setup.deaths && self.leader == n;

        if copies > 0 || !node.wal.is_empty() || named || leads {
            let message = format!(
                "{} leaves with {copies} copies, {} records, named: {named}, leads: {leads}",
                node.id,
                node.wal.len()
            );
            self.violate(Check::P7, message);
        }
    }
}
