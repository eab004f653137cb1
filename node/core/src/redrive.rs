//! Redrive rules shared by the command line and the node: where a dead letter is sent back to, in
//! what form, and the progress report.

use crate::ids::{PartitionIndex, WallMs};
use crate::record::Record;
use alloc::collections::BTreeMap;
use alloc::{string::String, vec::Vec};
use serde::{Deserialize, Serialize};

/// The topic that a dead letter goes back to, among the `sources` that send their dead letters to
/// its topic.
///
/// The dead-letter headers alone are not trusted, because a consumer of the dead letters could
/// forge them to have a record sent with another user's grants. Dead letters of early releases have
/// no such headers.
pub fn source_topic<'a>(record: &Record, sources: &'a [String]) -> Option<&'a str> {
    let found = match record.origin() {
        Some((name, _)) => sources.iter().find(|source| *source == name),
        None => sources.first().filter(|_| sources.len() == 1),
    };
    found.map(String::as_str)
}

/// A dead letter as it is produced again.
#[derive(Debug)]
pub struct RedriveRecord {
    /// The record without time, due time or dedup id. It has dead-letter headers only if it was
    /// dead-lettered twice.
    pub record: Record,
    /// The dead letter's original partition, if the destination topic has it.
    pub partition: Option<PartitionIndex>,
    /// The record must be forwarded, since a plain produce accepts neither dead-letter headers nor
    /// records for a delayed child.
    pub needs_hand_over: bool,
}

impl RedriveRecord {
    /// Prepares a dead letter for the topic `to`. `skips_delay`: that topic is a delayed child that
    /// gets its own dead letter back.
    pub fn new(letter: Record, to: &str, partitions: usize, skips_delay: bool) -> Self {
        let origin = letter.origin().filter(|(name, _)| *name == to);
        let partition = origin.map(|(_, index)| index);
        let mut record = match partition {
            Some(_) => letter.for_redrive(),
            None => letter.without_delivery_metadata(),
        };
        record.time = WallMs(0);
        Self {
            partition: partition.filter(|index| (index.0 as usize) < partitions),
            needs_hand_over: skips_delay || record.origin().is_some(),
            record,
        }
    }
}

/// The progress report of a redrive that skips records which it cannot move. The redrive's runner
/// bounds the lists.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RedriveProgressReport {
    /// A node has begun this redrive, so a node that resumes it may find abandoned leases.
    pub has_begun: bool,
    /// Records moved, by destination topic.
    pub moved: BTreeMap<String, u64>,
    /// Counts of the records left in the dead-letter topic, by reason.
    pub stayed: BTreeMap<String, u64>,
    /// Why the redrive skips whole partitions.
    pub left_out: Vec<String>,
    /// Why the redrive is currently blocked.
    pub waits_for: Option<String>,
}
