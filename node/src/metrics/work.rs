//! What the shards do for their calls, in counts that a busy machine does not change.

use super::per_thread::CallCounter;
use narad_wire::runtime::counts::{self, Counts};
use prometheus_client::registry::Registry;
use std::cell::Cell;

/// Sums over all shards.
#[derive(Default)]
pub(crate) struct WorkMetrics {
    allocations: CallCounter,
    system_calls: CallCounter,
    clock_reads: CallCounter,
    pub(crate) messages: CallCounter,
    pub(crate) frames: CallCounter,
}

impl WorkMetrics {
    pub(super) fn register(&self, registry: &mut Registry) {
        for (name, help, counter) in [
            (
                "shard_allocations",
                "Allocations of memory by shards",
                &self.allocations,
            ),
            (
                "shard_system_calls",
                "System calls of shards for sockets and io_uring",
                &self.system_calls,
            ),
            (
                "shard_clock_reads",
                "Times that shards read a clock",
                &self.clock_reads,
            ),
            ("shard_messages", "Messages between shards", &self.messages),
            (
                "shard_frames",
                "Frames that shards appended to partitions",
                &self.frames,
            ),
        ] {
            registry.register(name, help, counter.clone());
        }
    }

    /// Adds what the calling shard has done since its last call.
    pub(crate) fn publish(&self) {
        thread_local!(static PUBLISHED: Cell<Counts> = Cell::default());
        let now = counts::of_thread();
        let before = PUBLISHED.replace(now);
        self.allocations
            .inc_by(now.allocations - before.allocations);
        self.system_calls
            .inc_by(now.system_calls - before.system_calls);
        self.clock_reads
            .inc_by(now.clock_reads - before.clock_reads);
    }
}
