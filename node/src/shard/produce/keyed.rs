//! The fast path for records with keys: the records of several calls are sorted into one batch for each partition.
//!
//! Invariants: records of one partition keep their order. Unless each batch goes to the partition of its keys, on
//! this node, nothing is appended and the calls are returned as they came.

use super::fast_path::taker;
use super::placement::{append_to, record_metrics, store, stored_bytes};
use crate::context::NodeContext;
use crate::messages::AppendFailure;
use crate::shard::Shard;
use crate::shard::placed::Placed;
use futures::future::join_all;
use narad_core::ids::{PartitionIndex, PartitionKey};
use narad_core::meta::{MetaState, Topic};
use narad_core::routing::{Affinity, Route, partition_of};
use narad_storage::{Batch, Record, RecordRef};
use std::rc::Rc;
use std::time::Instant;

/// The records of a call, which all have keys.
pub(super) struct Keyed {
    batch: Batch,
    began: Instant,
}

/// The outcome of each record of a call, or the records when they must take the general path.
pub(super) type Attempt = Result<Vec<Placed>, Vec<Record>>;

impl Keyed {
    pub(super) fn new(batch: Batch) -> Self {
        let began = Instant::now();
        Self { batch, began }
    }
}

/// Whether the topic is unordered, and every record has a key of this node.
pub(crate) fn are_local(ctx: &NodeContext, name: &str, records: &[RecordRef<'_>]) -> bool {
    let state = ctx.state();
    let topic = state.names.get(name).and_then(|id| state.topics.get(id));
    let Some(topic) = topic.filter(|topic| !topic.settings.ordered) else {
        return false;
    };
    let is_local = |key| topic.partitions[home(topic, key).0 as usize].owner == ctx.id;
    records
        .iter()
        .all(|record| record.key.is_some_and(is_local))
}

fn home(topic: &Topic, key: &[u8]) -> PartitionIndex {
    partition_of(key, topic.partitions.len() as u32)
}

/// The records of several calls, which are numbered through all of them.
struct Sorted {
    batches: Vec<Batch>,
    /// The partition and the number of each record, in the order of the batches.
    places: Vec<(PartitionIndex, usize)>,
    /// The bytes of each record, by its number.
    sizes: Vec<usize>,
}

impl Sorted {
    /// `None` unless the topic takes the batches as they are, each in the partition of its keys.
    fn of<'a>(
        shard: &Shard,
        state: &'a MetaState,
        name: &str,
        calls: &[Keyed],
    ) -> Option<(&'a Topic, Self)> {
        let topic = taker(state, name, &[])?;
        let records: Vec<_> = calls.iter().flat_map(|call| call.batch.iter()).collect();
        let key = |number: usize| records[number].key.unwrap_or_default();
        let mut places: Vec<_> = (0..records.len())
            .map(|number| (home(topic, key(number)), number))
            .collect();
        places.sort_unstable();
        let runs = || places.chunk_by(|one, next| one.0 == next.0);
        let stays = |&(partition, number): &(PartitionIndex, usize)| {
            shard.route_one(state, topic, Affinity::Keyed(key(number)), 0, |_| true)
                == Route::Append(partition)
        };
        if !runs().all(|run| stays(&run[0])) {
            return None;
        }
        let batches = runs().map(|run| {
            let part = run.iter().map(|(_, number)| records[*number]);
            let bytes = part.clone().map(|record| record.bytes()).sum();
            let mut batch = Batch::with_capacity(run.len(), bytes);
            part.for_each(|record| batch.push(record));
            batch
        });
        let sorted = Self {
            batches: batches.collect(),
            sizes: records.iter().map(RecordRef::bytes).collect(),
            places,
        };
        Some((taker(state, name, &sorted.batches)?, sorted))
    }
}

/// Appends the calls together if they qualify, and returns an outcome for each.
pub(super) async fn append(shard: &Rc<Shard>, name: &str, calls: Vec<Keyed>) -> Vec<Attempt> {
    let state = shard.ctx.state();
    let Some((topic, sorted)) = Sorted::of(shard, &state, name, &calls) else {
        let as_it_came = |call: Keyed| Err(call.batch.to_records());
        return calls.into_iter().map(as_it_came).collect();
    };
    // The calls' bytes are freed here, because only one copy is charged.
    let calls: Vec<_> = calls
        .into_iter()
        .map(|one| (one.batch.len(), one.began))
        .collect();
    let placed = append_batches(shard, topic, sorted.batches, &sorted.places).await;
    let (mut outcomes, mut sizes) = (placed.into_iter(), sorted.sizes.as_slice());
    let outcome = |(count, began)| {
        let placed: Vec<_> = outcomes.by_ref().take(count).collect();
        record_metrics(shard, &placed, stored_bytes(&placed, sizes), began);
        sizes = &sizes[count..];
        Ok(placed)
    };
    calls.into_iter().map(outcome).collect()
}

/// Returns the outcomes by the records' numbers.
async fn append_batches(
    shard: &Rc<Shard>,
    topic: &Topic,
    batches: Vec<Batch>,
    places: &[(PartitionIndex, usize)],
) -> Vec<Placed> {
    let runs = || places.chunk_by(|one, next| one.0 == next.0);
    let appends = runs().zip(batches).map(|(run, batch)| {
        let key = PartitionKey {
            topic: topic.id,
            partition: run[0].0,
        };
        append_to(shard, key, batch)
    });
    let results = join_all(appends).await;
    // Each of these is replaced by its record's outcome.
    let mut placed = vec![Placed::Accepted; places.len()];
    let (mut numbers, mut to_reroute) = (Vec::new(), Vec::new());
    for (run, result) in runs().zip(results) {
        match result {
            Ok(appended) => {
                for (nth, (partition, number)) in run.iter().enumerate() {
                    placed[*number] = Placed::of(*partition, &appended, nth);
                }
            }
            Err(AppendFailure {
                records: Some(records),
                ..
            }) => {
                numbers.extend(run.iter().map(|(_, number)| *number));
                to_reroute.extend(records);
            }
            Err(AppendFailure { fault, .. }) => {
                for (_, number) in run {
                    placed[*number] = Placed::Refused(fault.clone());
                }
            }
        }
    }
    if !to_reroute.is_empty() {
        let rerouted = &shard.ctx.metrics.rerouted_records;
        rerouted.inc_by(to_reroute.len() as u64);
        for (nth, outcome) in Box::pin(store(shard, topic, to_reroute)).await {
            placed[numbers[nth]] = outcome;
        }
    }
    placed
}
