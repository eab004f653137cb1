//! Counts of the shards' allocations, system calls and similar costs. Unlike timings, they do not
//! depend on machine load.

use super::declare::declare;
use super::per_thread::CallCounter;
use narad_wire::runtime::counts::{self, Counts};
use std::cell::Cell;

declare! {
    /// Counters of allocations, system calls and similar costs, summed over all shards.
    pub struct WorkMetrics {
        /// Allocations of memory by shards
        allocations: CallCounter = "shard_allocations";
        /// System calls of shards for sockets and io_uring
        system_calls: CallCounter = "shard_system_calls";
        /// Times that shards read a clock
        clock_reads: CallCounter = "shard_clock_reads";
        /// Messages between shards
        pub messages: CallCounter = "shard_messages";
        /// Times that records were ready and woke no waiting consumer, which delays them by up to a
        /// second
        pub missed_wakeups: CallCounter = "shard_missed_wakeups";
        /// Frames that shards appended to partitions
        pub frames: CallCounter = "shard_frames";
    }
}

impl WorkMetrics {
    /// Adds the calling shard's allocations, system calls and other costs since the last call to
    /// the metrics.
    pub fn add_thread_cost_counts(&self) {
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
