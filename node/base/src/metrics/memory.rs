//! Metrics on the node's memory budget and the shares into which it is divided.

use super::declare::declare;
use prometheus_client::metrics::{counter::Counter, family::Family, gauge::Gauge};

/// The metric label that names a share of the memory budget.
pub(crate) type Label = [(&'static str, &'static str); 1];

declare! {
    /// The memory budget's metrics, summed over all shards.
    pub struct MemoryMetrics {
        /// The node's memory budget, as set by --memory
        pub(crate) budget_bytes: Gauge = "memory_budget" in Bytes;
        /// Size of a share of the budget
        pub(crate) limit_bytes: Family<Label, Gauge> = "memory_limit" in Bytes;
        /// Bytes in use in a share of the budget
        pub(crate) used_bytes: Family<Label, Gauge> = "memory_used" in Bytes;
        /// Times that a request waited for memory of a share, or was refused
        pub shortages: Family<Label, Counter> = "memory_shortages";
        /// Connections that were closed because they stalled while their share was short
        pub(crate) closed_connections: Counter = "memory_closed_connections";
    } and {
        /// Memory used for delivery state, whose share of the budget is common to all shards.
        pub delivery_bytes: Gauge,
        /// The part of that which the indexes of keys take beyond their reservations.
        pub key_index_bytes: Gauge,
        /// The part of those indexes which belongs to fair and replacing topics.
        pub read_ahead_bytes: Gauge,
        /// The gaps between undelivered records, as purges of keys leave them.
        pub gap_bytes: Gauge,
        /// The keys of delayed jobs, and the jobs of opened partitions, that found no room.
        pub overdraft_bytes: Gauge,
    }
}
