//! A topic with its failures, and the share of its rate that each partition has.
//!
//! In JSON and OpenAPI this type is [`TopicView`] with more fields, so it keeps that name there.

use super::TopicView;
use narad_core::meta::Rate;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::ops::Deref;

/// A topic with its settings, partitions and failures.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "TopicView")]
#[non_exhaustive]
pub struct FullTopicView {
    /// The topic's settings and partitions.
    #[serde(flatten)]
    pub topic: TopicView,
    /// Nacks, rejects and expired leases, since the owners that answered opened their partitions. A
    /// restart or a move lowers it. Owners before release 0.16.0 count none.
    #[serde(default)]
    pub failures: u64,
    /// Confirmed records that wait in the ingress WALs of the nodes that answered, and that no
    /// partition counts yet. Nodes before release 0.18.0 count none.
    #[serde(default)]
    pub undispatched: u64,
    /// Each partition's share of `max_rate`, for people, as in `0.33/s`; absent without a rate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_rate_share: Option<String>,
    /// The warnings that do not follow from this topic alone, so that only a node can give them.
    #[serde(skip)]
    pub cluster_warnings: Vec<String>,
}

impl FullTopicView {
    /// A topic with this count of failures.
    pub fn new(topic: TopicView, failures: u64) -> Self {
        Self {
            max_rate_share: topic.max_rate_share(),
            topic,
            failures,
            undispatched: 0,
            cluster_warnings: Vec::new(),
        }
    }

    /// The warnings about the topic's settings, and then [`Self::cluster_warnings`].
    pub fn warnings(&self) -> Vec<String> {
        let mut all = self.topic.warnings();
        all.extend_from_slice(&self.cluster_warnings);
        all
    }
}

impl From<TopicView> for FullTopicView {
    fn from(topic: TopicView) -> Self {
        Self::new(topic, 0)
    }
}

impl Deref for FullTopicView {
    type Target = TopicView;

    fn deref(&self) -> &TopicView {
        &self.topic
    }
}

impl TopicView {
    /// Each partition's share of `max_rate`, for people, as in `0.33/s`. `None` without a rate or a
    /// list of partitions.
    pub fn max_rate_share(&self) -> Option<String> {
        let rate = Rate::parse(&self.all_settings.max_rate).ok()??;
        let partitions = Some(self.partitions.len()).filter(|count| *count > 0)?;
        let share = f64::from(rate.count) / partitions as f64;
        // A small share keeps two digits after its leading zeros.
        let decimals = 2 + (-share.log10()) as usize;
        let digits = format!("{share:.decimals$}");
        let digits = digits.trim_end_matches('0').trim_end_matches('.');
        Some(format!("{digits}/{}", rate.per.symbol()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_share_keeps_the_unit_and_is_never_rounded_to_zero() {
        let share = |rate: &str, partitions| {
            let mut topic = TopicView::default();
            topic.all_settings.max_rate = rate.into();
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
