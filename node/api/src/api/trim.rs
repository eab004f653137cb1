//! Deletes a topic's acked records on the local node, and says why others stay.

use super::Api;
use narad_base::lookup::{read_barrier_before_delete, resolve_topic};
use narad_base::messages::ShardAdminRequest;
use narad_base::messages::trim::{TrimObstacle, UntrimmedPartition};
use narad_core::access::Operation;
use narad_core::meta::MetaState;
use narad_core::plural::count_with_noun;
use narad_text::units::{format_count, format_millis};
use narad_wire::client::Trimmed;
use narad_wire::error::WireFault;
use serde_json::json;
use std::cmp::Reverse;

/// Partitions whose obstacles a node names. More than these have a common cause.
const NAMED_MAX: usize = 3;

impl Api {
    /// Deletes the topic's acknowledged records on this node.
    pub(crate) async fn delete_acked_records(&self, name: &str) -> Result<Trimmed, WireFault> {
        let _permit = self.enter(Operation::ChangeTopic, name).await?;
        // The name may belong to a newer topic by now.
        read_barrier_before_delete(self.ctx()).await?;
        let topic = resolve_topic(self.ctx(), name).await?.id;
        self.may_still_change(name)?;
        self.audit(json!({ "command": "trim_topic", "name": name }));

        let mut trimmed = Trimmed::default();
        let mut kept = Vec::new();
        for shard in &self.ctx().shards {
            let outcome = shard
                .send_and_await_reply(|answer| ShardAdminRequest::Trim { topic, answer })
                .await??;
            trimmed.records += outcome.records;
            trimmed.bytes += outcome.bytes;
            kept.extend(outcome.kept);
        }

        trimmed.kept = self.explain_untrimmed(name, kept);
        Ok(trimmed)
    }

    /// One sentence for each obstacle, in the partitions that keep the most acked records.
    fn explain_untrimmed(&self, name: &str, mut kept: Vec<UntrimmedPartition>) -> Vec<String> {
        let state = self.ctx().applied_metadata();
        kept.sort_by_key(|partition| (Reverse(partition.acked_offsets), partition.index));

        let mut sentences = Vec::new();
        for partition in kept.iter().take(NAMED_MAX) {
            for obstacle in &partition.obstacles {
                let until = self.redact_text(&end_of(*obstacle, &state));
                let index = partition.index.0;
                sentences.push(format!("{name}/{index} keeps its records until {until}"));
            }
        }

        if kept.len() > NAMED_MAX {
            let more = kept.len() - NAMED_MAX;
            let more = count_with_noun(more, "more partition keeps", "more partitions keep");
            sentences.push(format!("{more} records on {}", self.ctx().id));
        }
        sentences
    }
}

/// Names an obstacle by what ends it.
fn end_of(obstacle: TrimObstacle, state: &MetaState) -> String {
    match obstacle {
        TrimObstacle::Unfinished {
            first,
            due_in_ms,
            others,
        } => {
            let due = due_in_ms.map(|ms| format!(" (due in {})", format_millis(ms)));
            let due = due.unwrap_or_default();
            let verb = match others {
                0 => "is".to_owned(),
                _ => format!("and {} more are", format_count(others)),
            };
            format!(
                "record {first}{due} {verb} finished; --delete-acked can free acked ones sooner"
            )
        }
        TrimObstacle::Child { child, delay_ms } => {
            let child = state.topics.get(&child);
            let child = child.map_or("", |topic| topic.name.as_str());
            let when = match delay_ms {
                0 => String::new(),
                _ => format!(" after its delay of {}", format_millis(delay_ms)),
            };
            format!("the child {child} has copied them{when}, or is detached")
        }
        TrimObstacle::DedupIds { left_ms } => {
            format!(
                "the window of their dedup ids ends, in about {}",
                format_millis(left_ms)
            )
        }
        TrimObstacle::Move => "its move ends; narad cluster moves shows how far it is".into(),
        TrimObstacle::Backup => "the running backup has copied them".into(),
    }
}
