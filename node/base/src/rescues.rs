//! The partitions of which this node has staged records that their source has lost. The movers find
//! them; purges, cancels, drains and backups must not overlook them.
//!
//! Invariants: a partition is pending from the moment its owner's loss is applied here, until its
//! records are durable in an ingress WAL.

use narad_core::ids::PartitionKey;
use narad_core::meta::MetaState;
use std::collections::BTreeSet;
use std::sync::atomic::AtomicBool;
use std::sync::{Mutex, MutexGuard, PoisonError};

#[derive(Default)]
pub struct PendingRescues {
    search: Mutex<Search>,
    /// A move into this node still runs. When it ends, its staging may become pending.
    pub has_running_move: AtomicBool,
}

/// The result of the latest search of the disk.
#[derive(Default)]
struct Search {
    /// How many nodes had been forgotten by then; `None` before the first search.
    forgotten_count: Option<usize>,
    found: BTreeSet<PartitionKey>,
}

impl PendingRescues {
    fn lock(&self) -> MutexGuard<'_, Search> {
        self.search.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether records of a `wanted` partition may wait. Until the disk has been searched under
    /// this metadata, those of any partition may.
    pub fn any(&self, state: &MetaState, wanted: impl Fn(PartitionKey) -> bool) -> bool {
        let search = self.lock();
        let is_current = search.forgotten_count >= Some(state.forgotten.len());
        !is_current || search.found.iter().copied().any(wanted)
    }

    /// Publishes the result of a search under `state`.
    pub fn set(&self, state: &MetaState, found: BTreeSet<PartitionKey>) {
        *self.lock() = Search {
            forgotten_count: Some(state.forgotten.len()),
            found,
        };
    }

    /// Adds a partition that is about to be rescued.
    pub fn add(&self, key: PartitionKey) {
        self.lock().found.insert(key);
    }
}
