//! Lists the keys of a topic that have the most jobs.
//!
//! An owner knows its keys only by hashes that mean nothing elsewhere. So it names one record for
//! each, and the node that was asked reads that record to learn the key and its age.
//!
//! Invariants: it reads one record for each row, and nothing else; a key is listed whole or not at
//! all, since a part of it could be another key.

use super::move_retry::read_records_at_owner;
use super::{Api, LargeResponseKind};
use futures::stream::{self, StreamExt};
use narad_base::clock::wall_ms;
use narad_base::faults;
use narad_base::lookup::resolve_topic;
use narad_base::messages::ReplayRange;
use narad_base::messages::commands::QueueCommand;
use narad_core::ids::{PartitionIndex, PartitionKey, WallMs};
use narad_core::leases::{KeyJobCounts, LISTED_KEYS_MAX};
use narad_core::meta::Topic;
use narad_wire::error::{ErrorCode, WireFault};
use narad_wire::limits::READ_MAX_BYTES;
use narad_wire::view::{KeyJobs, KeysView};
use std::sync::Arc;

/// The records that are read at the same time. Each may take a frame of 4 MiB.
const CONCURRENT_READS_MAX: usize = 4;
/// A listing is made so often if jobs end, and their records are deleted, before they are read.
const ATTEMPTS_MAX: usize = 3;

impl Api {
    /// Refuses a topic whose owners do not index its keys.
    pub(super) async fn require_key_commands(
        &self,
        topic: &Topic,
        what: &str,
    ) -> Result<(), WireFault> {
        if !topic.delivery_policy().needs_keys() {
            let name = &topic.name;
            let message =
                format!("{what} needs a fair, ordered or replacing topic, and {name} is plain");
            let hint = format!(
                "narad topic alter {name} --fair lets its keys take turns, and applies to the stored jobs too"
            );
            return Err(WireFault::new(ErrorCode::Refused, message).hint(hint));
        }
        Ok(())
    }

    /// The keys with the most jobs, each once for every partition in which it is among them.
    pub(crate) async fn list_keys(&self, name: &str, max_keys: u32) -> Result<KeysView, WireFault> {
        let (_permits, mut topic) = self.look_at("list_keys", name, None).await?;
        let max = max_keys as usize;
        if !(1..=LISTED_KEYS_MAX).contains(&max) {
            return Err(faults::invalid(
                format!("a listing has 1 to {LISTED_KEYS_MAX} keys, not {max}"),
                "ask for a number in that range; the largest keys come first",
            ));
        }

        if !topic.delivery_policy().needs_keys() {
            // The topic may just have been altered through another node.
            self.catch_up().await?;
            topic = resolve_topic(self.ctx(), name).await?;
        }
        self.require_key_commands(&topic, "listing keys").await?;

        let response_kind = LargeResponseKind::Replay {
            max_bytes: READ_MAX_BYTES,
        };
        let _response_permit = self.reserve_response_memory(response_kind).await?;

        let mut attempt = 1;
        loop {
            let (view, is_whole) = self.list_keys_once(&topic, max).await;
            if is_whole || attempt == ATTEMPTS_MAX {
                return Ok(view);
            }
            attempt += 1;
        }
    }

    /// Also returns whether no row's record has gone. Such a row's jobs count as unindexed.
    async fn list_keys_once(&self, topic: &Arc<Topic>, max: usize) -> (KeysView, bool) {
        let command = QueueCommand::Keys { max };
        let (outcome, mut unreached) = self
            .send_command_to_owners(topic, &command, |_| true, &[])
            .await;

        let mut view = KeysView::default();
        view.unindexed = outcome.records;
        let mut is_whole = true;
        let mut key_bytes = 0;

        let read = async |(index, jobs)| (index, jobs, self.read_row(topic, index, jobs).await);
        let listed = stream::iter(outcome.keys.into_iter().take(max));
        let mut rows = listed.map(read).buffered(CONCURRENT_READS_MAX);
        while let Some((partition, jobs, row)) = rows.next().await {
            match row {
                Ok(Some(row)) => {
                    key_bytes += row.key.as_ref().map_or(0, Vec::len);
                    if key_bytes > READ_MAX_BYTES {
                        break;
                    }
                    view.keys.push(row);
                }
                Ok(None) => {
                    view.unindexed += jobs.total();
                    is_whole = false;
                }
                Err(fault) => {
                    let state = self.ctx().applied_metadata();
                    let topic = topic.id;
                    if let Some(assignment) = state.assignment(PartitionKey { topic, partition }) {
                        unreached.add(&assignment.owner, fault.message);
                    }
                }
            }
        }

        view.unreached = unreached.into_views();
        (view, is_whole)
    }

    /// `None` if the record that the owner has named is deleted or damaged.
    async fn read_row(
        &self,
        topic: &Topic,
        partition: PartitionIndex,
        jobs: KeyJobCounts,
    ) -> Result<Option<KeyJobs>, WireFault> {
        let range = ReplayRange {
            partition,
            from: jobs.sample,
            from_time: WallMs(0),
            to: jobs.sample.plus(1),
            max_records: 1,
            max_bytes: 1,
            waiting_only: false,
        };
        let local_only = false;
        let batch =
            read_records_at_owner(self.shard(), topic.name.as_str(), range, local_only).await?;
        let Some((_, record)) = batch.records.first().filter(|(at, _)| *at == jobs.sample) else {
            return Ok(None);
        };

        let mut row = KeyJobs::default();
        row.key = record.get().key.map(<[u8]>::to_vec);
        row.partition = partition.0;
        row.ready = jobs.ready;
        row.in_flight = jobs.in_flight;
        row.delayed = jobs.delayed;
        if jobs.ready > 0 {
            let ready_since = record.get().time.max(record.at().unwrap_or_default());
            row.oldest_ready_ms = wall_ms().0.saturating_sub(ready_since.0).max(1);
        }
        Ok(Some(row))
    }
}
