//! Metrics of fan-out to child topics. A node reports on the parent partitions that it owns.
//!
//! Invariants: a child has series only while it is attached.

use super::audience::TopicRegistries;
use super::declare::declare;
use narad_core::fanout::Lag;
use narad_core::ids::{AttachEpoch, TopicId};
use narad_core::meta::{MetaState, TopicKind};
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::{counter::Counter, family::Family, gauge::Gauge};
use std::collections::{HashMap, HashSet};
use std::sync::atomic::AtomicU64;
use std::sync::{Mutex, PoisonError};

type Seconds = Gauge<f64, AtomicU64>;

/// The metric label of a child topic.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ChildLabel {
    parent: String,
    child: String,
}

impl ChildLabel {
    /// The metric label of a child topic. Unless `named`, all child topics share one label.
    fn for_child_topic(state: &MetaState, child: TopicId, named: bool) -> Option<Self> {
        let child = state.topics.get(&child)?;
        let shown = |name: &str| {
            if named {
                name
            } else {
                super::audience::OTHER_TOPICS_LABEL
            }
            .to_owned()
        };
        Some(Self {
            parent: shown(child.parent.as_ref()?.as_str()),
            child: shown(child.name.as_str()),
        })
    }
}

declare! {
    /// The metrics that have a child topic as their label.
    struct ChildSeries {
        /// Records that a child has not received, due or not
        lag_records: Family<ChildLabel, Gauge> = "fanout_lag_records";
        /// Records whose delay for a child is not over
        not_due_records: Family<ChildLabel, Gauge> = "fanout_not_due_records";
        /// About how much of the parent's logs a child has not received
        lag_bytes: Family<ChildLabel, Gauge> = "fanout_lag" in Bytes;
        /// How long the oldest record that a child lacks has been due
        lag_seconds: Family<ChildLabel, Seconds> = "fanout_lag" in Seconds;
        /// Records that retention or damage took before a child had them
        dropped_records: Family<ChildLabel, Counter> = "fanout_dropped_records";
    } and {
        shown: Mutex<HashSet<ChildLabel>>,
    }
}

declare! {
    /// Metrics on copying records from parent topics to their child topics.
    pub struct ChildMetrics {
        /// By how much at least the leader's clock is ahead of this node's
        pub clock_skew_seconds: Seconds = "clock_skew" in Seconds;
    } and {
        named: ChildSeries,
        combined: ChildSeries,
    }
}

impl ChildMetrics {
    pub(super) fn register_series(&self, registries: &mut TopicRegistries) {
        self.named.register(&mut registries.named);
        self.combined.register(&mut registries.combined);
    }

    /// Counts records that a child never gets.
    pub fn count_dropped(&self, state: &MetaState, is_named: bool, child: TopicId, records: u64) {
        for (series, is_named) in [(&self.named, is_named), (&self.combined, false)] {
            if let Some(label) = ChildLabel::for_child_topic(state, child, is_named) {
                series.dropped_records.get_or_create(&label).inc_by(records);
            }
        }
    }

    /// Updates the children's lag gauges for this node's parent partitions.
    pub fn update_lag_gauges<'a>(
        &self,
        state: &MetaState,
        is_named: bool,
        lags: impl Iterator<Item = &'a Lag>,
    ) {
        let mut lag_by_epoch: HashMap<AttachEpoch, Lag> = HashMap::new();
        for lag in lags {
            *lag_by_epoch.entry(lag.epoch).or_default() += *lag;
        }

        self.named.show_lags(state, is_named, &lag_by_epoch);
        self.combined.show_lags(state, false, &lag_by_epoch);
    }
}

impl ChildSeries {
    fn show_lags(
        &self,
        state: &MetaState,
        is_named: bool,
        lag_by_epoch: &HashMap<AttachEpoch, Lag>,
    ) {
        let mut exported_labels = self.shown.lock().unwrap_or_else(PoisonError::into_inner);
        let previous_labels = std::mem::take(&mut *exported_labels);
        let mut lag_by_label: HashMap<ChildLabel, Lag> = HashMap::new();
        let parents = state.topics_of_kind(TopicKind::HasChildren);
        for child in parents.iter().flat_map(|topic| &topic.children) {
            if let Some(label) = ChildLabel::for_child_topic(state, child.topic, is_named) {
                *lag_by_label.entry(label).or_default() +=
                    lag_by_epoch.get(&child.epoch).copied().unwrap_or_default();
            }
        }

        for (label, lag) in lag_by_label {
            self.lag_records
                .get_or_create(&label)
                .set(lag.records as i64);
            self.not_due_records
                .get_or_create(&label)
                .set(lag.not_due as i64);
            self.lag_bytes.get_or_create(&label).set(lag.bytes as i64);
            self.lag_seconds
                .get_or_create(&label)
                .set(lag.overdue_ms as f64 / 1e3);
            // Export the counter at zero, so that alerts see its first increase.
            self.dropped_records.get_or_create(&label).inc_by(0);
            exported_labels.insert(label);
        }

        for stale_label in previous_labels.difference(&exported_labels) {
            self.lag_records.remove(stale_label);
            self.not_due_records.remove(stale_label);
            self.lag_bytes.remove(stale_label);
            self.lag_seconds.remove(stale_label);
            self.dropped_records.remove(stale_label);
        }
    }
}
