//! How far a replay has printed, and the options with which it goes on there.

use super::ReplayArgs;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Clones share the offsets, so another thread can tell them while the command hangs in a write.
#[derive(Clone)]
pub(super) struct Bookmark {
    /// For each partition, the offset before which everything is printed. One that is missing
    /// begins at its oldest record.
    next_offsets: Arc<Mutex<BTreeMap<u32, u64>>>,
    pub(super) only_partition: Option<u32>,
    to: Option<u64>,
    from_time_ms: Option<u64>,
}

impl Bookmark {
    pub(super) fn new(args: &ReplayArgs, partitions: impl Iterator<Item = u32>) -> Self {
        let named = partitions.filter_map(|at| Some((at, args.named_offset(at)?)));
        Self {
            next_offsets: Arc::new(Mutex::new(named.collect())),
            only_partition: args.partition,
            to: args.to,
            from_time_ms: args.from_time,
        }
    }

    pub(super) fn next_offsets(&self) -> MutexGuard<'_, BTreeMap<u32, u64>> {
        let locked = self.next_offsets.lock();
        locked.unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn set(&self, partition: u32, next_offset: u64) {
        self.next_offsets().insert(partition, next_offset);
    }

    /// An age would have moved on, so the time is given in ms.
    pub(super) fn resume_hint(&self) -> String {
        let offsets = self.next_offsets();
        if offsets.is_empty() {
            return "run it again".into();
        }

        let pairs = offsets.iter().map(|(index, at)| format!("{index}:{at}"));
        let from = match self.only_partition.and_then(|only| offsets.get(&only)) {
            Some(offset @ 1..) => offset.to_string(),
            Some(0) | None => Vec::from_iter(pairs).join(","),
        };

        let mut hint = format!("go on with --from {from}");
        hint.extend(
            self.only_partition
                .map(|only| format!(" --partition {only}")),
        );
        hint.extend(self.to.map(|to| format!(" --to {to}")));
        hint.extend(self.from_time_ms.map(|ms| format!(" --from-time {ms}")));
        hint
    }
}
