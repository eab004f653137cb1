//! The keys of a topic that have the most jobs.

use super::Unreached;

/// The jobs of one key in one partition.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyJobs {
    /// `None` stands for the records without a key.
    pub key: Option<Vec<u8>>,
    /// The partition that has these jobs.
    pub partition: u32,
    /// The jobs that are due, also if they wait for their key.
    pub ready: u64,
    /// The jobs that are leased.
    pub in_flight: u64,
    /// The jobs that wait for their time. In a fair topic, those count as unindexed.
    pub delayed: u64,
    /// The age of the first ready job, in ms; 0 if none is ready.
    pub oldest_ready_ms: u64,
}

/// The keys with the most jobs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeysView {
    /// The largest comes first.
    pub keys: Vec<KeyJobs>,
    /// The unfinished jobs that count for no key, because their owner has not indexed them.
    pub unindexed: u64,
    /// Nodes that were not reached, so that their keys are not listed.
    pub unreached: Vec<Unreached>,
}

impl KeysView {
    /// The number of keys that are listed unless another is asked for.
    pub const DEFAULT_MAX_KEYS: u32 = 20;
}
