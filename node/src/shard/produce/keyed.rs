//! The fast path for records with keys: they are copied once, from their call into a batch for each partition.
//!
//! Invariants: records of one partition keep their order. Unless each batch goes to the partition of its keys, on
//! this node, nothing is appended and the records are returned as they came.

use super::fast_path::taker;
use super::placement::{Placed, append_to, record_metrics, store};
use crate::context::NodeContext;
use crate::messages::AppendFailure;
use crate::shard::Shard;
use futures::future::join_all;
use narad_core::ids::{PartitionIndex, PartitionKey};
use narad_core::routing::{Affinity, Route, partition_of};
use narad_storage::{Batch, Record, RecordRef};
use std::rc::Rc;
use std::time::Instant;

/// The records of a call, sorted by the partition of their key.
pub(crate) struct Keyed {
    /// The topic's number of partitions when they were sorted.
    partitions: u32,
    batches: Vec<Batch>,
    /// The partition and the index in the call of each record, in the order of the batches.
    places: Vec<(PartitionIndex, usize)>,
}

impl Keyed {
    /// `None`, before anything is copied, if the topic is ordered, or a record has no key or that of another node.
    pub(crate) fn sort(ctx: &NodeContext, name: &str, records: &[RecordRef<'_>]) -> Option<Self> {
        let state = ctx.state();
        let topic = state
            .topics
            .get(state.names.get(name)?)
            .filter(|topic| !topic.settings.ordered)?;
        let partitions = topic.partitions.len() as u32;
        let mut places = Vec::with_capacity(records.len());
        for (index, record) in records.iter().enumerate() {
            let partition = partition_of(record.key?, partitions);
            if topic.partitions[partition.0 as usize].owner != ctx.id {
                return None;
            }
            places.push((partition, index));
        }
        places.sort_unstable();
        let batches = places.chunk_by(|one, next| one.0 == next.0).map(|run| {
            let part = run.iter().map(|(_, index)| records[*index]);
            let bytes = part.clone().map(|record| record.bytes()).sum();
            let mut batch = Batch::with_capacity(run.len(), bytes);
            part.for_each(|record| batch.push(record));
            batch
        });
        Some(Self {
            partitions,
            batches: batches.collect(),
            places,
        })
    }

    /// The records in the order of their call.
    pub(crate) fn into_records(self) -> Vec<Record> {
        let mut records = vec![Record::default(); self.places.len()];
        let sorted = self.batches.iter().flat_map(Batch::iter);
        for ((_, index), record) in self.places.iter().zip(sorted) {
            records[*index] = record.to_record();
        }
        records
    }

    /// Appends the batches if they qualify. The caller runs this in a task of its own.
    ///
    /// # Errors
    /// The records, when they must take the general path.
    pub(crate) async fn try_append(
        self,
        shard: &Rc<Shard>,
        name: &str,
    ) -> Result<Vec<Placed>, Vec<Record>> {
        let (began, state) = (Instant::now(), shard.ctx.state());
        let runs: Vec<_> = self.places.chunk_by(|one, next| one.0 == next.0).collect();
        let topic = taker(&state, name, &self.batches).filter(|topic| {
            let stays = |(run, batch): (&&[(PartitionIndex, usize)], &Batch)| {
                let key = batch
                    .get(0)
                    .and_then(|record| record.key)
                    .unwrap_or_default();
                shard.route_one(&state, topic, Affinity::Keyed(key), 0, |_| true)
                    == Route::Append(run[0].0)
            };
            topic.partitions.len() == self.partitions as usize
                && runs.iter().zip(&self.batches).all(stays)
        });
        let Some(topic) = topic else {
            return Err(self.into_records());
        };
        let sizes: Vec<usize> = self.batches.iter().map(Batch::bytes).collect();
        let mut bytes: usize = sizes.iter().sum();
        let appends = runs.iter().zip(self.batches).map(|(run, batch)| {
            let key = PartitionKey {
                topic: topic.id,
                partition: run[0].0,
            };
            append_to(shard, key, batch)
        });
        let results = join_all(appends).await;
        // Each of these is replaced by its record's outcome.
        let mut placed = vec![Placed::Accepted; self.places.len()];
        let (mut indexes, mut to_reroute) = (Vec::new(), Vec::new());
        for ((run, result), size) in runs.into_iter().zip(results).zip(sizes) {
            match result {
                Ok(appended) => {
                    for (nth, (partition, index)) in run.iter().enumerate() {
                        placed[*index] = Placed::of(*partition, &appended, nth);
                    }
                }
                Err(AppendFailure {
                    records: Some(records),
                    ..
                }) => {
                    indexes.extend(
                        run.iter()
                            .zip(&records)
                            .map(|(place, record)| (place.1, record.bytes())),
                    );
                    to_reroute.extend(records);
                }
                Err(AppendFailure { fault, .. }) => {
                    bytes -= size;
                    run.iter()
                        .for_each(|(_, index)| placed[*index] = Placed::Refused(fault.clone()));
                }
            }
        }
        if !to_reroute.is_empty() {
            shard
                .ctx
                .metrics
                .rerouted_records
                .inc_by(to_reroute.len() as u64);
            for (nth, outcome) in Box::pin(store(shard, topic, to_reroute)).await {
                let (index, size) = indexes[nth];
                if matches!(outcome, Placed::Refused(_)) {
                    bytes -= size;
                }
                placed[index] = outcome;
            }
        }
        record_metrics(shard, &placed, bytes, began);
        Ok(placed)
    }
}
