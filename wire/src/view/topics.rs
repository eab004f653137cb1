//! A topic with its settings and partitions.

#[cfg(doc)]
use super::LocationView;
use super::{Backlog, Block, ChildView, Expiring, Settings, schemas};
use narad_core::meta::Rate;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// One partition of a topic.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PartitionView {
    /// The partition's index in its topic.
    pub index: u32,
    /// The id of the node that owns the partition.
    pub owner: String,
    /// How many times the partition's owner has changed.
    pub epoch: u64,
    /// The node to which the partition is moving; empty if it is not moving.
    pub target: String,
    /// The id of the partition's running move; 0: none.
    pub move_id: u64,
    /// Id of the metadata entry that lets a running move stop the partition's appends; 0: none.
    pub handoff_id: u64,
    /// The earliest retained offset. Offsets, bytes and segments are 0 while `known` is false.
    pub start: u64,
    /// The high-watermark: the offset after the last readable record.
    pub hwm: u64,
    /// Consumers' committed offset.
    pub frontier: u64,
    /// The partition's size on disk, in bytes.
    pub bytes: u64,
    /// Number of segment files in the partition's log.
    #[serde(default)]
    pub segments: u64,
    /// Whether the partition's owner reported its offsets and size.
    pub known: bool,
    /// Counts of the unfinished records that cannot be delivered now, by reason.
    #[serde(flatten)]
    #[schemars(with = "schemas::Backlog")]
    pub backlog: Backlog,
    /// Why the owner cannot open, write or read the partition; empty if it is healthy.
    #[serde(default)]
    pub failure: String,
    /// What the previewed retention would delete; `None` if the owner has not reported it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(skip)]
    pub expiring: Option<Expiring>,
}

impl PartitionView {
    /// The number of records that are not acked: ready, in flight, delayed, blocked and spent ones
    /// together.
    pub const fn unfinished(&self) -> u64 {
        self.waiting().saturating_add(self.backlog.in_flight)
    }

    /// The number of records that are neither acked nor leased.
    pub const fn waiting(&self) -> u64 {
        self.hwm
            .saturating_sub(self.frontier)
            .saturating_sub(self.backlog.acked_ahead)
            .saturating_sub(self.backlog.in_flight)
    }

    /// The number of records that could be delivered to a consumer now.
    pub const fn ready(&self) -> u64 {
        self.waiting()
            .saturating_sub(self.backlog.delayed)
            .saturating_sub(self.backlog.blocked)
            .saturating_sub(self.backlog.spent)
    }
}

/// A topic with its settings and partitions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct TopicView {
    /// The topic's id, which changes when the topic is deleted and created again.
    pub id: u64,
    /// The topic's name.
    pub name: String,
    /// The parent topic; this topic's partitions are placed away from the parent's nodes. Empty:
    /// none.
    pub parent: String,
    /// Whether this topic receives a copy of the parent's records.
    #[serde(default)]
    pub attached: bool,
    /// How long the parent's records are delayed before this topic gets them, in ms.
    #[serde(default)]
    pub delay_ms: u64,
    /// The child topics, which receive a copy of this topic's records.
    #[serde(default)]
    pub children: Vec<ChildView>,
    /// Whether the dead-letter topic is missing, so that exhausted records wait in their
    /// partitions.
    #[serde(default)]
    pub dead_letter_missing: bool,
    /// Whether the topic has reached its byte quota, so that produce is refused.
    #[serde(default)]
    pub at_quota: bool,
    /// The topics that send their dead letters to this topic. A [`LocationView`] leaves them out.
    #[serde(default)]
    pub dead_letter_sources: Vec<String>,
    /// The topic's settings.
    #[serde(default)]
    pub settings: Settings,
    /// Partitions by index.
    pub partitions: Vec<PartitionView>,
    /// Nacks, rejects and expired leases, since the owners that answered opened their partitions. A
    /// restart or a move lowers it.
    #[serde(default)]
    pub failures: u64,
    /// Confirmed records that wait in the ingress WALs of the nodes that answered, and that no
    /// partition counts yet.
    #[serde(default)]
    pub undispatched: u64,
    /// Each partition's share of `max_rate`, for people, as in `0.33/s`; absent without a rate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_rate_share: Option<String>,
    /// The warnings that do not follow from this topic alone, so that only a node can give them.
    #[serde(skip)]
    pub cluster_warnings: Vec<String>,
}

impl TopicView {
    /// The number of blocked records by cause.
    pub fn blocked_by(&self) -> BTreeMap<Block, u64> {
        let mut sums = BTreeMap::<_, u64>::new();
        for PartitionView { backlog, .. } in &self.partitions {
            let others = backlog.blocked.saturating_sub(backlog.behind_key);
            let others = backlog.blocked_by.map(|cause| (cause, others));
            for (cause, records) in others.into_iter().chain([(Block::Key, backlog.behind_key)]) {
                let sum = sums.entry(cause).or_default();
                *sum = sum.saturating_add(records);
            }
        }
        sums.retain(|_, records| *records > 0);
        sums
    }

    /// Each partition's share of `max_rate`, for people, as in `0.33/s`. `None` without a rate or a
    /// list of partitions.
    pub fn max_rate_share(&self) -> Option<String> {
        let rate = Rate::parse(&self.settings.max_rate).ok()??;
        let partitions = Some(self.partitions.len()).filter(|count| *count > 0)?;
        let share = f64::from(rate.count) / partitions as f64;
        // A small share keeps two digits after its leading zeros.
        let decimals = 2 + (-share.log10()) as usize;
        let digits = format!("{share:.decimals$}");
        let digits = digits.trim_end_matches('0').trim_end_matches('.');
        Some(format!("{digits}/{}", rate.per.symbol()))
    }
}

/// The result of attaching a child topic to a parent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AttachedView {
    /// The attached child topic.
    #[serde(flatten)]
    pub topic: TopicView,
    /// The id of this link between the child topic and its parent.
    pub epoch: u64,
    /// The first offset that is copied from each partition of the parent; empty when copying from
    /// the start.
    pub begins: Vec<u64>,
    /// Parent partitions whose owners did not respond. They are copied from a minute before the
    /// attach, regardless of `begins`.
    pub unanswered: Vec<u64>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_share_keeps_the_unit_and_is_never_rounded_to_zero() {
        let share = |rate: &str, partitions| {
            let mut topic = TopicView::default();
            topic.settings.max_rate = rate.into();
            topic.partitions.resize_with(partitions, Default::default);
            topic.max_rate_share()
        };
        for (rate, partitions, shown) in [
            ("100/s", 1, "100/s"),
            ("100/s", 8, "12.5/s"),
            ("1/min", 3, "0.33/min"),
            ("1/h", 4_096, "0.00024/h"),
        ] {
            assert_eq!(share(rate, partitions).as_deref(), Some(shown));
        }
        assert_eq!([share("", 3), share("5/s", 0)], [None, None]);
    }
}
