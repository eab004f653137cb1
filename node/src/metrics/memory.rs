//! The memory budget and its shares.

use prometheus_client::metrics::{counter::Counter, family::Family, gauge::Gauge};
use prometheus_client::registry::{Registry, Unit};

/// The name of a share.
pub(crate) type Label = [(&'static str, &'static str); 1];

/// Sums over all shards.
#[derive(Default)]
pub struct MemoryMetrics {
    pub(crate) budget_bytes: Gauge,
    pub(crate) limit_bytes: Family<Label, Gauge>,
    pub(crate) used_bytes: Family<Label, Gauge>,
    pub(crate) shortages: Family<Label, Counter>,
    pub(crate) closed_connections: Counter,
    /// The used bytes of the share that all shards draw on together.
    pub(crate) delivery_bytes: Gauge,
}

impl MemoryMetrics {
    pub(super) fn register(&self, r: &mut Registry) {
        r.register_with_unit(
            "memory_budget",
            "The setting memory",
            Unit::Bytes,
            self.budget_bytes.clone(),
        );
        r.register_with_unit(
            "memory_limit",
            "Size of a share of the budget",
            Unit::Bytes,
            self.limit_bytes.clone(),
        );
        r.register_with_unit(
            "memory_used",
            "What is in use of a share",
            Unit::Bytes,
            self.used_bytes.clone(),
        );
        r.register(
            "memory_shortages",
            "Times that somebody had to wait for a share, or was refused",
            self.shortages.clone(),
        );
        r.register(
            "memory_closed_connections",
            "Connections that were closed because they stalled while their share was short",
            self.closed_connections.clone(),
        );
    }
}
