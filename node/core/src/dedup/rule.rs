//! Which of a log's dedup ids are in force.
//!
//! Invariants: a table of ids is valid only under the rule that it was built under.

use super::DedupScope;
use crate::ids::{Offset, PartitionIndex, WallMs};
use crate::meta::{PurgedDedupRange, Topic};

/// The rule for which dedup ids are in force.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct DedupRule {
    /// Which records are duplicates of each other.
    pub scope: DedupScope,
    /// An id counts until its record is done, and not for a window.
    pub is_until_done: bool,
    /// The records whose ids a purge has freed.
    pub forgotten: Option<PurgedDedupRange>,
    /// The end offset of the records that are hidden after a move's target replaced a dead owner.
    /// The next append makes them visible, and then they can be cancelled.
    pub hidden_end: Option<Offset>,
}

impl DedupRule {
    /// Whether a purge has freed the id of this record.
    pub fn forgets(self, offset: Offset, accepted: WallMs) -> bool {
        self.forgotten
            .is_some_and(|ids| ids.contains_record(offset, accepted))
    }
}

impl Topic {
    /// The rule for a partition that has no hidden records.
    pub fn dedup_rule(&self, partition: PartitionIndex) -> DedupRule {
        let mut rule = DedupRule {
            scope: self.dedup_scope(),
            is_until_done: self.settings.dedup_until_done,
            ..DedupRule::default()
        };

        if rule.is_until_done {
            // Records with equal dedup ids are duplicates regardless of when they were accepted.
            rule.scope.cleared = WallMs(u64::MAX);
        } else {
            rule.forgotten = self.purged_dedup_range(partition);
        }
        rule
    }
}
