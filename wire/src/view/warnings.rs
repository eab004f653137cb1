//! Warnings about settings of a topic that cannot keep their promises together.
//!
//! They are not refusals, because such a topic works, if not as its creator may expect.

use super::{HIDDEN_TOPIC, TopicView};
use narad_core::defaults::{ACKED_AHEAD_MAX, DEDUP_WINDOW_MS, LEASES_MAX, VISIBILITY_MS};

/// Whether a setting differs from its default, which 0 stands for too.
fn is_chosen(value: impl Into<u64>, default: u64) -> bool {
    ![0, default].contains(&value.into())
}

impl TopicView {
    /// One sentence for each setting that has no effect here, or less than it promises, and then
    /// [`Self::cluster_warnings`].
    pub fn warnings(&self) -> Vec<String> {
        let rules = self.dedup_rules().into_iter().chain(self.other_rules());
        let broken = rules.filter(|(applies, _)| *applies);
        let mut all: Vec<String> = broken.map(|(_, text)| text.into()).collect();
        all.extend(self.unused_consumer_settings());
        all.extend(self.dead_letter_loop());
        all.extend_from_slice(&self.cluster_warnings);
        all
    }

    fn dedup_rules(&self) -> [(bool, &'static str); 6] {
        let settings = &self.settings;
        let until_done = settings.dedup_until_done;
        let has_window = is_chosen(settings.dedup_window_ms, DEDUP_WINDOW_MS);
        [
            (
                until_done && settings.feed_only,
                "dedup_until_done does not cover children: with feed_only an id is free once they have its record, so a repeat is stored again and a cancel finds nothing; use dedup_window_ms instead",
            ),
            (
                until_done && self.attached,
                "dedup_until_done does not cover the copies from the parent: they have no dedup ids, so they are not unique and cannot be cancelled",
            ),
            (
                until_done && !self.dead_letter_sources.is_empty(),
                "dedup_until_done does not cover dead letters: they have no dedup ids, so they are not unique and cannot be cancelled",
            ),
            (
                until_done && has_window,
                "dedup_window_ms has no effect with dedup_until_done: an id is free as soon as its job is done",
            ),
            (
                !until_done && has_window && self.attached,
                "dedup_window_ms does not cover the copies from the parent, which have no dedup ids; set it on the parent",
            ),
            (
                !until_done
                    && has_window
                    && (1..settings.dedup_window_ms).contains(&settings.retention_ms),
                "records with dedup ids outlive retention_ms: they stay until dedup_window_ms is over",
            ),
        ]
    }

    fn other_rules(&self) -> [(bool, &'static str); 6] {
        let settings = &self.settings;
        let backoff = crate::duration::parse_backoff(&settings.retry_backoff).unwrap_or(None);
        let partitions = self.partitions.len().max(1) as u64;
        let retained_bytes = settings.retention_bytes.saturating_mul(partitions);
        [
            (
                settings.ordered && settings.feed_only,
                "ordered has no effect with feed_only: children get the records in no order of keys",
            ),
            (
                settings.key_max_leases > 0 && self.attached && partitions > 1,
                "key_max_leases counts in each partition, and a parent may feed one key's records to several",
            ),
            (
                backoff.is_some() && settings.max_deliveries == 1,
                "retry_backoff has no effect while max_deliveries is 1: no record is retried",
            ),
            (
                backoff.is_some_and(|wait| (1..=wait.max_ms).contains(&settings.retention_ms)),
                "retention_ms does not outlast the longest wait of retry_backoff, so a record can be deleted before its retry",
            ),
            (
                (1..=retained_bytes).contains(&settings.quota_bytes)
                    && settings.retention_ms == 0
                    && !settings.delete_acked,
                "quota_bytes is reached before retention_bytes, which counts for each partition, frees space: produce is then refused until a trim",
            ),
            (
                is_chosen(settings.max_acked_ahead, ACKED_AHEAD_MAX as u64),
                "max_acked_ahead has no effect",
            ),
        ]
    }

    fn unused_consumer_settings(&self) -> Option<String> {
        let settings = &self.settings;
        let chosen = [
            (
                is_chosen(settings.visibility_ms, VISIBILITY_MS),
                "visibility_ms",
            ),
            (
                is_chosen(settings.max_leases, LEASES_MAX as u64),
                "max_leases",
            ),
            (settings.max_deliveries > 0, "max_deliveries, dead_letter"),
            (!settings.retry_backoff.is_empty(), "retry_backoff"),
            (!settings.max_rate.is_empty(), "max_rate"),
            (settings.replace_waiting, "replace_waiting"),
            (settings.fair, "fair"),
            (settings.key_max_leases > 0, "key_max_leases"),
            (settings.paused, "paused"),
        ];

        let chosen = chosen.into_iter().filter(|(is_set, _)| *is_set);
        let names: Vec<_> = chosen.map(|(_, name)| name).collect();
        (settings.feed_only && !names.is_empty()).then(|| {
            format!(
                "a feed_only topic has no consumers, and its children have settings of their own, so these have no effect: {}",
                names.join(", ")
            )
        })
    }

    fn dead_letter_loop(&self) -> Option<String> {
        let name = &self.name;
        let target = &self.settings.dead_letter;
        let way_back = if target == HIDDEN_TOPIC {
            return None;
        } else if self.attached && self.parent == *target {
            format!("its parent {target}, which feeds them to it again")
        } else if self.dead_letter_sources.contains(target) {
            format!("{target}, whose dead letters come back to it")
        } else {
            return None;
        };
        Some(format!(
            "the dead letters of {name} go to {way_back} without end: name another topic with narad topic alter {name} --dead-letter"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn each_pair_is_named_and_neither_half_alone() {
        let until_done = || json!({"dedup_until_done": true});
        let feed_only = || json!({"feed_only": true});
        let window = || json!({"dedup_window_ms": 600_000});
        let backoff = || json!({"retry_backoff": "1s..1m"});
        let child = || json!({"attached": true, "parent": "p"});
        let sources = || json!({"dead_letter_sources": ["p"]});
        let sends = || json!({"dead_letter": "p", "max_deliveries": 2});

        // Each half has settings, or other fields of the topic.
        let warnings = |halves: &[&serde_json::Value]| {
            let mut topic = json!(TopicView::default());
            topic["settings"] = json!({});
            for (name, value) in halves.iter().flat_map(|half| half.as_object().unwrap()) {
                match topic.get_mut(name) {
                    Some(field) => *field = value.clone(),
                    None => topic["settings"][name] = value.clone(),
                }
            }
            let topic: TopicView = serde_json::from_value(topic).unwrap();
            topic.warnings()
        };

        for (one, other, words) in [
            (until_done(), feed_only(), "does not cover children"),
            (until_done(), child(), "copies from the parent"),
            (until_done(), sources(), "does not cover dead letters"),
            (until_done(), window(), "dedup_window_ms has no effect"),
            (window(), child(), "set it on the parent"),
            (window(), json!({"retention_ms": 1_000}), "outlive"),
            (feed_only(), json!({"ordered": true}), "no order"),
            (feed_only(), json!({"paused": true}), "no effect: paused"),
            (feed_only(), json!({"fair": true}), "no effect: fair"),
            (feed_only(), sends(), "no effect: max_deliveries"),
            (
                feed_only(),
                json!({"max_rate": "5/s"}),
                "no effect: max_rate",
            ),
            (
                backoff(),
                json!({"max_deliveries": 1}),
                "no record is retried",
            ),
            (
                backoff(),
                json!({"retention_ms": 60_000}),
                "before its retry",
            ),
            (
                json!({"quota_bytes": 9}),
                json!({"retention_bytes": 9}),
                "until a trim",
            ),
            (sends(), child(), "feeds them to it again"),
            (sends(), sources(), "come back"),
        ] {
            assert_eq!([warnings(&[&one]), warnings(&[&other])].concat(), [""; 0]);
            let both = warnings(&[&one, &other]);
            assert!(
                both.len() == 1 && both[0].contains(words),
                "{words}: {both:?}"
            );
        }
    }
}
