//! Purges a topic, or one of its keys.
//!
//! Invariants: a purge reads each log's end after the ingress WALs have delivered, and acks only
//! below it; the response lists every node that did not execute the command.

use super::Api;
use super::queues::UnreachedNodes;
use narad_base::faults::{self, Quantity};
use narad_base::messages::commands::{PurgeEnds, QueueCommand, QueueCommandOutcome};
use narad_core::access::Operation;
use narad_core::defaults::RECORD_MAX_BYTES;
use narad_core::ids::{Epoch, NodeId, Offset, PartitionIndex};
use narad_core::meta::{Command, PurgedDedupRange, Topic};
use narad_core::retention::Retention;
use narad_shard::upkeep::describe::StatsFrom;
use narad_wire::error::{ErrorCode, WireFault};
use narad_wire::view::PurgeView;
use serde_json::json;
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The outcome of a purge.
pub(crate) struct PurgeOutcome {
    pub(crate) view: PurgeView,
    /// Whether the dedup ids of purged records may still cause new records to be dropped as
    /// duplicates.
    pub(crate) ids_still_count: bool,
    /// See [`QueueCommandOutcome::remaining`].
    pub(crate) remaining: u64,
}

/// What a purge is to do in each partition.
#[derive(Clone, Copy)]
struct Purge<'a> {
    /// Without one, all records end.
    key: Option<&'a [u8]>,
    is_dry_run: bool,
}

/// What the owners have done.
struct Purged {
    /// The topic as it was at the end.
    topic: Arc<Topic>,
    outcome: QueueCommandOutcome,
    ends: PurgeEnds,
    unreached: UnreachedNodes,
}

impl Purged {
    fn into_outcome(self, are_ids_free: bool) -> PurgeOutcome {
        PurgeOutcome {
            view: PurgeView {
                records: self.outcome.records,
                unreached: self.unreached.into_views(),
            },
            ids_still_count: self.outcome.has_ids && !are_ids_free,
            remaining: self.outcome.remaining,
        }
    }
}

impl Api {
    /// Acks every record that was confirmed to its producer before this call. A dry run only counts
    /// them.
    pub(crate) async fn purge_topic(
        &self,
        name: &str,
        is_dry_run: bool,
        forget_ids: bool,
    ) -> Result<PurgeOutcome, WireFault> {
        let _permit = self.enter(Operation::ChangeTopic, name).await?;
        let topic = self.confirmed(name).await?;
        if !is_dry_run {
            self.audit(json!({ "command": "purge_topic", "name": name }));
        }

        let key = None;
        let mut purged = self.purge(&topic, Purge { key, is_dry_run }).await?;
        if forget_ids && !purged.topic.settings.dedup_until_done {
            let ends = std::mem::take(&mut purged.ends);
            self.forget_ids(&purged.topic, ends, &mut purged.unreached)
                .await?;
        }
        Ok(purged.into_outcome(forget_ids))
    }

    /// As [`Self::purge_topic`], for the records with one key. The owners go on with a purge that
    /// takes longer than this call, and a repeat waits for that purge again.
    pub(crate) async fn purge_key(
        &self,
        name: &str,
        key: &[u8],
        is_dry_run: bool,
    ) -> Result<PurgeOutcome, WireFault> {
        let _reservation = self.charge_call_memory(name.len() + key.len());
        let _permit = self.enter(Operation::ChangeTopic, name).await?;
        let key_bytes = Quantity::Of("bytes", "key");
        faults::check_size_limit(key_bytes, key.len(), RECORD_MAX_BYTES as usize)?;
        // A script's unset variable must not end the records without a key, nor all.
        if key.is_empty() {
            return Err(faults::invalid(
                "the key to purge is empty",
                "name a key; jobs with an empty key or none can be ended one by one, with narad topic discard",
            ));
        }

        let topic = self.confirmed(name).await?;
        self.require_key_commands(&topic, "purging a key").await?;
        if !is_dry_run {
            let text = String::from_utf8_lossy(key);
            let key = faults::truncated_and_redacted(&text);
            self.audit(json!({ "command": "purge_key", "name": name, "key": key }));
        }

        let key = Some(key);
        let purged = self.purge(&topic, Purge { key, is_dry_run }).await?;
        let are_ids_free = false;
        Ok(purged.into_outcome(are_ids_free))
    }

    async fn purge(&self, topic: &Topic, purge: Purge<'_>) -> Result<Purged, WireFault> {
        let mut unreached = UnreachedNodes::default();

        // Confirmed records may still wait in an ingress WAL, and must reach their partitions
        // first. A dry run only counts them, unless it needs their keys.
        let should_wait = !purge.is_dry_run || purge.key.is_some();
        let mut outcome = self
            .ask_ingress_wals(topic, should_wait, None, &mut unreached)
            .await;
        // From here on, only partitions that the purge itself has reached may be listed.
        outcome.partitions.clear();
        // The WALs may have delivered to an owner that is not known here yet.
        self.confirmed(topic.name.as_str()).await?;

        let ends = RefCell::new(PurgeEnds::new());
        let round = async |latest_topic: &Topic,
                           outcome: &mut QueueCommandOutcome,
                           unreached: &mut UnreachedNodes| {
            let purged_ends = self
                .purge_round(latest_topic, purge, outcome, unreached)
                .await;
            ends.borrow_mut().extend(purged_ends);
        };
        let topic = self
            .at_every_partition(topic, &mut outcome, &mut unreached, round)
            .await?;

        unreached.add_unsalvaged(&topic, None);
        Ok(Purged {
            topic,
            outcome,
            ends: ends.take(),
            unreached,
        })
    }

    /// Purges the partitions that are not purged yet, and returns those that it has purged.
    async fn purge_round(
        &self,
        topic: &Topic,
        Purge { key, is_dry_run }: Purge<'_>,
        outcome: &mut QueueCommandOutcome,
        unreached: &mut UnreachedNodes,
    ) -> PurgeEnds {
        let views = self
            .describe_topics(&[topic.id], Retention::default(), StatsFrom::Owners)
            .await;

        let mut ends = PurgeEnds::new();
        let mut owners_to_ask = BTreeSet::new();
        for partition in views.iter().flat_map(|view| &view.partitions) {
            let index = PartitionIndex(partition.index);
            let is_over =
                outcome.partitions.contains(&index) || outcome.stopped.contains_key(&index);
            if !partition.known || is_over {
                continue;
            }

            // The description suffices to count all records, or to know that there are none.
            if (is_dry_run && key.is_none()) || partition.hwm == 0 {
                outcome.records += partition.unfinished();
                outcome.partitions.insert(index);
            } else {
                ends.insert(index, (Epoch(partition.epoch), Offset(partition.hwm)));
                owners_to_ask.insert(NodeId(partition.owner.clone()));
            }
        }

        // The owners may take seconds, and other calls need the memory meanwhile.
        drop(views);
        self.response_memory.release();

        let command = match key {
            None => QueueCommand::Purge { ends: ends.clone() },
            Some(key) => QueueCommand::PurgeKey {
                ends: ends.clone(),
                key: key.to_vec(),
                dry_run: is_dry_run,
            },
        };
        outcome.merge(
            self.order_all(owners_to_ask, topic, &command, unreached)
                .await,
        );
        ends.retain(|index, _| outcome.partitions.contains(index));
        ends
    }

    /// Frees the dedup ids of the purged records, below each partition's end offset.
    async fn forget_ids(
        &self,
        topic: &Topic,
        ends: PurgeEnds,
        unreached: &mut UnreachedNodes,
    ) -> Result<(), WireFault> {
        if ends.is_empty() {
            return Ok(());
        }

        let now = narad_base::clock::wall_ms();
        let ranges = ends
            .into_iter()
            .map(|(partition, (epoch, end))| PurgedDedupRange {
                partition,
                epoch,
                end,
                at: now,
            });
        let command = Command::ForgetIds {
            topic: topic.id,
            purged: ranges.collect(),
        };

        // The purge has already taken effect, so the error must not be one that clients retry.
        self.change(command).await.map_err(|fault| {
            let message = format!(
                "the records are purged, but their ids may still count: {}",
                fault.message
            );
            WireFault::new(ErrorCode::UnknownOutcome, message)
                .hint("purge again; that also ends the records that have come since")
        })?;
        self.await_owners(topic, unreached).await
    }
}
