//! Cancels a job by its dedup id.
//!
//! Invariants: only the partition's owner says what was found; "not found" is answered only after
//! every member's ingress WALs have delivered; a cancel is sent again only where it is known to
//! have had no effect, since a second one could end a later job with the id.

use super::Api;
use super::queues::UnreachedNodes;
use crate::limits::WAL_DISPATCH_WAIT_MS;
use narad_base::clock::mono_ms;
use narad_base::faults::{self, Quantity};
use narad_base::lookup::{resolve_topic, resolve_topic_with_partition};
use narad_base::messages::commands::QueueCommand;
use narad_core::access::Operation;
use narad_core::defaults::RECORD_MAX_BYTES;
use narad_core::ids::{PartitionIndex, PartitionKey};
use narad_core::meta::Topic;
use narad_core::record::{Extras, Fields, Sender};
use narad_core::routing::partition_for_key;
use narad_shard::limits::{LEASE_HANDOVER_RETRY_MS, PARTITION_OPEN_WAIT_MS};
use narad_shard::sleep_ms;
use narad_wire::error::{ErrorCode, WireFault};
use narad_wire::view::{CancelOutcome, Unreached};
use serde_json::json;

/// Refuses a key or an id that no record can have.
fn check_bounds(key: Option<&[u8]>, dedup_id: &[u8]) -> Result<(), WireFault> {
    faults::check_size_limit(
        Quantity::Of("bytes", "key"),
        key.map_or(0, <[u8]>::len),
        RECORD_MAX_BYTES as usize,
    )?;
    let fields = Fields {
        dedup_id: Some(dedup_id),
        ..Fields::default()
    };
    let checked = Extras::new(fields, std::iter::empty())
        .as_ref()
        .check(Sender::Producer);
    checked.map_err(|breach| {
        faults::invalid(
            breach.to_string(),
            "name the id that the job was produced with",
        )
    })
}

impl Api {
    /// Ends the unfinished job with this key and id. `named_partition` is the one that its producer
    /// has named.
    pub(crate) async fn cancel_by_dedup_id(
        &self,
        name: &str,
        named_partition: Option<PartitionIndex>,
        key: Option<Vec<u8>>,
        dedup_id: Vec<u8>,
    ) -> Result<CancelOutcome, WireFault> {
        let _reservation =
            self.charge_call_memory(name.len() + key.as_ref().map_or(0, Vec::len) + dedup_id.len());
        let _permit = self.enter(Operation::Cancel, name).await?;
        check_bounds(key.as_deref(), &dedup_id)?;

        let has_setting = resolve_topic(self.ctx(), name)
            .await?
            .settings
            .dedup_until_done;
        if !has_setting {
            // The setting may just have been turned on through another node.
            self.catch_up().await?;
        }
        let topic = resolve_topic_with_partition(self.ctx(), name, named_partition).await?;
        if !topic.settings.dedup_until_done {
            return Err(faults::cancel_needs_dedup_until_done(&topic));
        }

        let partition_count = topic.partitions.len();
        let partition = named_partition.unwrap_or_else(|| {
            partition_for_key(key.as_ref().unwrap_or(&dedup_id), partition_count as u32)
        });
        if partition.0 as usize >= partition_count {
            return Err(faults::unknown_partition(name, partition, partition_count));
        }

        let id = String::from_utf8_lossy(&dedup_id);
        self.audit(
            json!({ "command": "cancel", "name": name, "partition": partition, "dedup_id": id }),
        );

        // The job may still be on its way from this shard's ingress WAL to the owner.
        self.shard()
            .wait_for_wal_dispatch(topic.id, Some(partition), WAL_DISPATCH_WAIT_MS)
            .await;

        let command = QueueCommand::Cancel {
            partition,
            key,
            dedup_id,
        };
        match self.cancel_at_owner(&topic, partition, &command).await? {
            CancelOutcome::NotFound => self.cancel_after_ingress(name, partition, &command).await,
            outcome => Ok(outcome),
        }
    }

    /// Asks the owner again once the ingress WALs have delivered, since a confirmed job may wait in
    /// any of them.
    async fn cancel_after_ingress(
        &self,
        name: &str,
        partition: PartitionIndex,
        command: &QueueCommand,
    ) -> Result<CancelOutcome, WireFault> {
        // A member that has just joined may have accepted the job.
        self.catch_up().await?;
        let topic = resolve_topic_with_partition(self.ctx(), name, Some(partition)).await?;

        let mut unreached = UnreachedNodes::default();
        let should_wait = true;
        self.ask_ingress_wals(&topic, should_wait, Some(partition), &mut unreached)
            .await;

        let outcome = self.cancel_at_owner(&topic, partition, command).await?;
        match (outcome, unreached.into_views().first()) {
            (CancelOutcome::NotFound, Some(Unreached { node, reason })) => {
                let message = format!(
                    "nothing is cancelled: the job is not at its partition's owner, but may still wait at {node}: {reason}"
                );
                Err(WireFault::new(ErrorCode::Unavailable, message)
                    .hint("cancel it again; narad cluster members shows who is away")
                    .retry_after_ms(1_000))
            }
            _ => Ok(outcome),
        }
    }

    /// Sends the cancel to the partition's owner. Retries for a bounded time during a freeze, a
    /// handover or the loading of dedup ids.
    async fn cancel_at_owner(
        &self,
        topic: &Topic,
        partition: PartitionIndex,
        command: &QueueCommand,
    ) -> Result<CancelOutcome, WireFault> {
        let key = PartitionKey {
            topic: topic.id,
            partition,
        };
        let deadline = mono_ms().plus_ms(PARTITION_OPEN_WAIT_MS);

        loop {
            let state = self.ctx().applied_metadata();
            let assignment = state
                .assignment(key)
                .ok_or_else(|| faults::partition_topic_deleted(key))?;
            let fault = match self
                .send_command_to_node(&assignment.owner, topic, command.clone())
                .await
            {
                Ok(outcome) => {
                    return outcome
                        .cancelled
                        .ok_or_else(|| faults::internal("cancel", "no outcome"));
                }
                Err(fault) => fault,
            };

            let may_be_transient = matches!(
                fault.code,
                ErrorCode::Frozen | ErrorCode::NotOwner | ErrorCode::Unavailable
            );
            // An error with a detail is permanent, so it is not retried.
            let is_permanent = fault.code == ErrorCode::Unavailable && !fault.detail.is_empty();
            if !may_be_transient || is_permanent {
                return Err(fault);
            }

            if mono_ms() >= deadline {
                let message = format!("nothing is cancelled: {}", fault.message);
                return Err(WireFault::new(ErrorCode::Unavailable, message)
                    .hint("try again shortly")
                    .retry_after_ms(100));
            }

            sleep_ms(LEASE_HANDOVER_RETRY_MS).await;
        }
    }
}
