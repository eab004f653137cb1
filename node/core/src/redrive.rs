//! How a dead letter goes back, for the command line and for a node's runner, and what the runner reports.

use crate::ids::{PartitionIndex, WallMs};
use crate::record::Record;
use alloc::collections::BTreeMap;
use alloc::{string::String, vec::Vec};
use serde::{Deserialize, Serialize};

/// The topic that a dead letter goes back to, among the `sources` that send their dead letters to its topic.
///
/// A story alone names no topic, because a consumer of the dead letters could forge one, to have a record sent with
/// another user's grants. Dead letters of early releases have no story.
#[must_use]
pub fn home<'a>(record: &Record, sources: &'a [String]) -> Option<&'a str> {
    let found = match record.origin() {
        Some((name, _)) => sources.iter().find(|source| *source == name),
        None => sources.first().filter(|_| sources.len() == 1),
    };
    found.map(String::as_str)
}

/// A dead letter as it is produced again.
#[derive(Debug)]
pub struct Redriven {
    /// It has no time, due time or dedup id, and a story only if it has died twice.
    pub record: Record,
    /// The partition that it has left, if the destination has that.
    pub partition: Option<PartitionIndex>,
    /// A plain produce takes neither a story, nor records for a delay child.
    pub needs_hand_over: bool,
}

impl Redriven {
    /// For the topic `to`, which has so many `partitions`. `skips_delay`: it is a delay child, and gets its own dead letter.
    #[must_use]
    pub fn new(letter: Record, to: &str, partitions: usize, skips_delay: bool) -> Self {
        let origin = letter.origin().filter(|(name, _)| *name == to);
        let partition = origin.map(|(_, index)| index);
        let mut record = match partition {
            Some(_) => letter.returned(),
            None => letter.renewed(),
        };
        record.time = WallMs(0);
        Self {
            partition: partition.filter(|index| (index.0 as usize) < partitions),
            needs_hand_over: skips_delay || record.origin().is_some(),
            record,
        }
    }
}

/// The account of a redrive that passes over the records which cannot go. Its runner bounds the lists.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Report {
    /// A runner has begun, so the next one may find leases that nobody will settle.
    pub has_begun: bool,
    /// Records that have gone, by destination.
    pub moved: BTreeMap<String, u64>,
    /// Records that stay, by reason.
    pub stayed: BTreeMap<String, u64>,
    /// Why whole partitions are left out.
    pub left_out: Vec<String>,
    /// What keeps it from going on for now.
    pub waits_for: Option<String>,
}
