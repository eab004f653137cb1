//! Maintenance calls for the local node: freeing disk space, and collecting diagnostics for a bug
//! report.

use super::Api;
use crate::limits::{METRICS_TOPIC_BYTES, REPORT_BASE_BYTES};
use narad_base::context::NodeContext;
use narad_base::faults;
use narad_base::metrics::Audience;
use narad_core::access::Operation;
use narad_core::retention::{Retention, UNDELETABLE_ACKED_WARN_BYTES};
use narad_shard::placed::ProducedRecordOutcome;
use narad_shard::upkeep::describe::local_topic_stats;
use narad_storage::hardware::Hardware;
use narad_wire::error::WireFault;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// How many of the largest topics a disk-full error lists.
const LARGEST_NAMED: usize = 3;

/// An unfinished record that keeps acked records from deletion.
#[derive(Default)]
struct PinningRecord {
    pinned_bytes: u64,
    topic: String,
    partition: u32,
    offset: u64,
}

/// The memory that rendering the topics' metrics takes.
pub(crate) fn metrics_memory_bytes(ctx: &NodeContext) -> u64 {
    let topic_count = ctx.applied_metadata().topics.len();
    topic_count.min(ctx.config.metrics_topics) as u64 * METRICS_TOPIC_BYTES
}

impl Api {
    /// Adds a hint on how to free space to the errors of a full disk. It would not help an ingress
    /// WAL that is at its cap.
    pub(super) async fn add_disk_full_hints(&self, outcomes: &mut [ProducedRecordOutcome]) {
        let mut disk_full_faults = outcomes
            .iter_mut()
            .filter_map(|outcome| match outcome {
                ProducedRecordOutcome::Refused(fault) if faults::awaits_disk_advice(fault) => {
                    Some(fault)
                }
                _ => None,
            })
            .peekable();
        if disk_full_faults.peek().is_none() {
            return;
        }

        let advice = self.advice_for_full_disk().await;
        disk_full_faults.for_each(|fault| faults::add_disk_advice(fault, &advice));
    }

    /// Names this node's largest topics, and the unfinished record that keeps most acked bytes from
    /// deletion, if they matter.
    async fn advice_for_full_disk(&self) -> String {
        let state = self.ctx().applied_metadata();
        let stats = Box::pin(local_topic_stats(self.ctx(), None, Retention::default()))
            .await
            .partitions;

        let mut topic_bytes = BTreeMap::<String, u64>::new();
        let mut worst_pin = PinningRecord::default();
        for stat in stats {
            let key = stat.copy.key;
            let figures = stat.figures.unwrap_or_default();
            let topic = narad_control::plans::topic_name_of_partition(&state, key);
            if figures.backlog.pinned_bytes > worst_pin.pinned_bytes && self.may_see_topic(&topic) {
                worst_pin = PinningRecord {
                    pinned_bytes: figures.backlog.pinned_bytes,
                    topic: topic.clone(),
                    partition: key.partition.0,
                    offset: figures.frontier.0,
                };
            }
            *topic_bytes.entry(topic).or_default() += figures.bytes;
        }

        // On a small disk, even a few acked bytes that an unacked record keeps from deletion
        // matter.
        let total_bytes: u64 = topic_bytes.values().sum();
        let threshold_bytes = UNDELETABLE_ACKED_WARN_BYTES.min(total_bytes / 4).max(1);

        let mut visible_topics: Vec<_> = topic_bytes
            .into_iter()
            .filter(|(name, _)| self.may_see_topic(name))
            .collect();
        visible_topics.sort_by_key(|(_, bytes)| std::cmp::Reverse(*bytes));
        let largest: Vec<_> = visible_topics
            .iter()
            .take(LARGEST_NAMED)
            .map(|(name, bytes)| format!("{name} {}", narad_text::units::format_size(*bytes)))
            .collect();

        let mut advice = format!(
            "; narad topic trim TOPIC frees those at the front once (largest on {}: {})",
            self.ctx().id,
            if largest.is_empty() {
                "none".into()
            } else {
                largest.join(", ")
            }
        );
        if worst_pin.pinned_bytes >= threshold_bytes {
            let PinningRecord {
                pinned_bytes,
                topic,
                partition,
                offset,
            } = worst_pin;
            advice += &format!(
                "; the unfinished record {offset} of {topic}/{partition} keeps {} of acked records, see narad topic describe {topic}",
                narad_text::units::format_size(pinned_bytes)
            );
        }
        advice
    }

    /// This node's diagnostics for a bug report. They contain no records or secrets.
    pub(crate) async fn collect_node_diagnostics(&self) -> Result<Value, WireFault> {
        let _permit = self.enter(Operation::Order, "").await?;
        let ctx = self.ctx();
        self.reserve_bytes(REPORT_BASE_BYTES + metrics_memory_bytes(ctx))
            .await;

        let to_lines = |text: String| text.lines().map(Value::from).collect::<Value>();

        let machine: BTreeMap<_, _> = [
            "/etc/os-release",
            "/proc/version",
            "/proc/loadavg",
            "/proc/meminfo",
            "/proc/diskstats",
            "/proc/self/limits",
            "/proc/self/status",
        ]
        .map(|path| {
            (
                path,
                to_lines(std::fs::read_to_string(path).unwrap_or_default()),
            )
        })
        .into();

        let settings = to_lines(format!("{:#?}", ctx.config));
        let metrics = to_lines(ctx.render_metrics(Audience::AllTopics).await);
        Ok(json!({
            "settings": settings,
            "machine": machine,
            "hardware": Hardware::of(&ctx.config.data_dir),
            "metrics": metrics,
            "log": narad_base::process::log::recent_lines(),
        }))
    }
}
