//! Depth, age and rates by topic, for the partitions that this node owns.
//!
//! The oldest topics have series of their own, so all nodes choose the same ones. The rest share
//! one.

use super::audience::{OTHER_TOPICS_LABEL, TopicRegistries};
use narad_core::ids::TopicId;
use narad_core::leases::Backlog;
use narad_core::meta::MetaState;
use narad_core::retention::UNDELETABLE_ACKED_WARN_BYTES;
use prometheus_client::metrics::{counter::Counter, family::Family, gauge::Gauge};
use prometheus_client::registry::Registry;
use std::cell::Cell;
use std::collections::{HashMap, HashSet};
use std::sync::{Mutex, MutexGuard, PoisonError};

type Label = [(&'static str, String); 1];

/// Event counts of one topic on one shard.
#[derive(Default)]
pub struct TopicEventCounts {
    pub appended: Cell<u64>,
    pub acked: Cell<u64>,
    pub dead_letters: Cell<u64>,
    pub duplicates: Cell<u64>,
    pub expired: Cell<u64>,
    /// Nacks, rejects and expired leases.
    pub failures: Cell<u64>,
}

/// The backlog statistics of one partition.
#[derive(Clone, Copy, Default)]
pub struct PartitionDepth {
    pub waiting: u64,
    pub ready: u64,
    pub backlog: Backlog,
    pub bytes: u64,
    pub at_quota: bool,
    /// Some topic sends its dead letters to this one.
    pub holds_dead_letters: bool,
    /// The partition's index and its lowest unacked offset.
    pub first_unfinished: (u32, u64),
}

/// A gauge's name, its help, and the function that folds a partition into its value.
type DepthGauge = (&'static str, &'static str, fn(u64, &PartitionDepth) -> u64);

const GAUGES: [DepthGauge; 13] = [
    (
        "topic_at_quota",
        "1 while the topic has reached its quota and refuses produce",
        |most, depth| most.max(depth.at_quota.into()),
    ),
    (
        "topic_waiting_records",
        "Records that are neither acked nor in flight: ready, scheduled, for a retry, blocked or exhausted",
        |sum, depth| sum + depth.waiting,
    ),
    (
        "topic_ready_records",
        "Records that a consumer would get now",
        |sum, depth| sum + depth.ready,
    ),
    (
        "topic_retry_records",
        "Records whose retry is not due yet",
        |sum, depth| sum + depth.backlog.retries(),
    ),
    (
        "topic_scheduled_records",
        "Records whose own due time has not come",
        |sum, depth| sum + depth.backlog.scheduled,
    ),
    (
        "topic_blocked_records",
        "Due records whose partition is paused, or at its rate, or at its limit of leases or of waiting records",
        |sum, depth| sum + depth.backlog.blocked,
    ),
    (
        "topic_behind_key_records",
        "Blocked records that are known to wait for an earlier one of their key",
        |sum, depth| sum + depth.backlog.behind_key,
    ),
    (
        "topic_spent_records",
        "Records that have used up their deliveries and are not in the dead-letter topic yet",
        |sum, depth| sum + depth.backlog.spent,
    ),
    (
        "topic_in_flight_records",
        "Records that are out with consumers",
        |sum, depth| sum + depth.backlog.in_flight,
    ),
    ("topic_size_bytes", "Size of the logs", |sum, depth| {
        sum + depth.bytes
    }),
    (
        "topic_oldest_waiting_seconds",
        "How long the oldest record has been due without being delivered",
        |most, depth| most.max(depth.backlog.oldest_ready_ms / 1_000),
    ),
    (
        "topic_oldest_job_seconds",
        "As topic_oldest_waiting_seconds, but without dead-letter topics, whose records wait for a person",
        |most, depth| match depth.holds_dead_letters {
            true => most,
            false => most.max(depth.backlog.oldest_ready_ms / 1_000),
        },
    ),
    (
        "topic_oldest_lease_seconds",
        "How long the oldest lease has been held",
        |most, depth| most.max(depth.backlog.oldest_lease_ms / 1_000),
    ),
];
const COUNTERS: [(&str, &str); 6] = [
    ("topic_appended_records", "Records appended"),
    ("topic_acked_records", "Records acked"),
    (
        "topic_dead_letters",
        "Records moved to the dead-letter topic",
    ),
    (
        "topic_duplicates",
        "Repeats that were dropped by their dedup ids",
    ),
    (
        "topic_expired_records",
        "Unfinished records that retention has deleted",
    ),
    (
        "topic_failures",
        "Deliveries that were nacked or rejected, or whose lease expired",
    ),
];

/// The metrics that have a topic as their label.
#[derive(Default)]
struct TopicSeries {
    gauges: [Family<Label, Gauge>; GAUGES.len()],
    counters: [Family<Label, Counter>; COUNTERS.len()],
    paused: Family<Label, Gauge>,
    without_series: Gauge,
    pinned: Family<[(&'static str, String); 3], Gauge>,
}

impl TopicSeries {
    fn register(&self, r: &mut Registry) {
        for ((name, help, _), family) in GAUGES.into_iter().zip(&self.gauges) {
            r.register(name, help, family.clone());
        }
        for ((name, help), family) in COUNTERS.into_iter().zip(&self.counters) {
            r.register(name, help, family.clone());
        }
        r.register(
            "topic_paused",
            "1 while the topic is paused",
            self.paused.clone(),
        );
        r.register(
            "topic_pinned_bytes",
            "Acked records that stay for the unfinished one that the labels name; a topic's worst here, from 64 MiB on",
            self.pinned.clone(),
        );
        r.register(
            "topics_without_series",
            "Topics beyond metrics_topics, which are summed as (other)",
            self.without_series.clone(),
        );
    }

    fn add_counts(&self, label: &Label, counts: [u64; COUNTERS.len()]) {
        for (family, count) in self.counters.iter().zip(counts) {
            family.get_or_create(label).inc_by(count);
        }
    }

    /// Sets the gauges of all `labels`, even of those that have no partition here.
    fn show_depths<'a>(
        &self,
        labels: impl Iterator<Item = &'a Label>,
        depths: impl Iterator<Item = (&'a Label, &'a PartitionDepth)>,
    ) {
        let mut sums: HashMap<&Label, [u64; GAUGES.len()]> =
            labels.map(|label| (label, Default::default())).collect();
        // For each label: the most bytes that one unfinished record keeps on the disk, and that
        // record's partition and offset.
        let mut largest_pins: HashMap<&Label, (u64, (u32, u64))> = HashMap::new();

        for (label, depth) in depths {
            if depth.backlog.pinned_bytes >= UNDELETABLE_ACKED_WARN_BYTES {
                let largest = largest_pins.entry(label).or_default();
                *largest = (depth.backlog.pinned_bytes, depth.first_unfinished).max(*largest);
            }
            for (value, (_, _, add)) in sums.entry(label).or_default().iter_mut().zip(GAUGES) {
                *value = add(*value, depth);
            }
        }

        self.pinned.clear();
        for ([topic], (bytes, (partition, offset))) in largest_pins {
            let record = [
                topic.clone(),
                ("partition", partition.to_string()),
                ("offset", offset.to_string()),
            ];
            self.pinned.get_or_create(&record).set(bytes as i64);
        }

        for (label, values) in sums {
            for (family, value) in self.gauges.iter().zip(values) {
                family.get_or_create(label).set(value as i64);
            }
            // Export the counters at zero, so that alerts see their first increase.
            for family in &self.counters {
                family.get_or_create(label).inc_by(0);
            }
        }
    }
}

fn other_topics_label() -> Label {
    [("topic", OTHER_TOPICS_LABEL.into())]
}

/// The per-topic metrics of this node's partitions.
#[derive(Default)]
pub struct TopicMetrics {
    named: TopicSeries,
    combined: TopicSeries,
    labels: Mutex<HashMap<TopicId, Label>>,
}

impl TopicMetrics {
    pub(super) fn register_series(&self, registries: &mut TopicRegistries) {
        self.named.register(&mut registries.named);
        self.combined.register(&mut registries.combined);
    }

    fn labels(&self) -> MutexGuard<'_, HashMap<TopicId, Label>> {
        self.labels.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Creates series for the oldest `max_topics` topics, and removes those of deleted topics.
    pub(crate) fn select_labelled_topics(&self, state: &MetaState, max_topics: usize) {
        let new_labels: HashMap<_, Label> = state
            .topics
            .values()
            .enumerate()
            .map(|(rank, topic)| {
                let name = if rank < max_topics {
                    topic.name.0.clone()
                } else {
                    OTHER_TOPICS_LABEL.into()
                };
                (topic.id, [("topic", name)])
            })
            .collect();

        let mut labels = self.labels();
        let labels_in_use = new_labels.values().collect::<HashSet<_>>();
        for stale_label in labels
            .values()
            .filter(|label| !labels_in_use.contains(label))
        {
            for family in &self.named.gauges {
                family.remove(stale_label);
            }
            for family in &self.named.counters {
                family.remove(stale_label);
            }
            self.named.paused.remove(stale_label);
        }

        *labels = new_labels;

        let topic_count = state.topics.len();
        let beyond_count = topic_count.saturating_sub(max_topics);
        self.named.without_series.set(beyond_count as i64);
        self.combined.without_series.set(topic_count as i64);
    }

    /// Shows which topics are paused. The metadata tells, since a topic that has never had a record
    /// has no open partition.
    pub(crate) fn show_pauses(&self, state: &MetaState) {
        let labels = self.labels();
        let paused = state.topics.values().filter(|topic| topic.settings.paused);
        let paused: HashSet<&Label> = paused.filter_map(|topic| labels.get(&topic.id)).collect();

        for label in labels.values() {
            let gauge = self.named.paused.get_or_create(label);
            gauge.set(paused.contains(label).into());
        }
        let combined = self.combined.paused.get_or_create(&other_topics_label());
        combined.set((!paused.is_empty()).into());
    }

    /// Adds a shard's counts to the topic's counters.
    pub fn add_counts(&self, topic: TopicId, flow: &TopicEventCounts) {
        if let Some(label) = self.labels().get(&topic) {
            let counts = [
                &flow.appended,
                &flow.acked,
                &flow.dead_letters,
                &flow.duplicates,
                &flow.expired,
                &flow.failures,
            ]
            .map(Cell::take);

            self.named.add_counts(label, counts);
            self.combined.add_counts(&other_topics_label(), counts);
        }
    }

    pub(crate) fn update_backlog_gauges(
        &self,
        depths: impl Iterator<Item = (TopicId, PartitionDepth)>,
    ) {
        let labels = self.labels();
        let labelled = depths.filter_map(|(topic, depth)| Some((labels.get(&topic)?, depth)));
        let depths = Vec::from_iter(labelled);

        let by_topic = depths.iter().map(|(label, depth)| (*label, depth));
        self.named.show_depths(labels.values(), by_topic);

        let other = other_topics_label();
        let as_other = depths.iter().map(|(_, depth)| (&other, depth));
        self.combined.show_depths(std::iter::once(&other), as_other);
    }
}
