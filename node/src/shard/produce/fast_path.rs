//! The fast path of produce: a whole batch goes into one open partition of the receiving shard.
//!
//! Invariants: the batch is queued as one frame before anything is awaited, so dropping the call
//! cannot split it and it needs no task of its own; any other batch is returned unchanged.

use crate::clock::wall_ms;
use crate::messages::Appended;
use crate::shard::Shard;
use crate::shard::limits::PUT_BYTES;
use crate::shard::placed::Placed;
use crate::shard::produce::placement::record_metrics;
use crate::shard::produce::timestamps;
use narad_core::ids::{PartitionIndex, PartitionKey};
use narad_core::meta::{MetaState, Topic};
use narad_core::routing::{Affinity, Route};
use narad_storage::{Batch, Record};
use std::rc::Rc;
use std::time::Instant;

/// Appends the batch if it qualifies. The caller passes only batches that name a partition, have no
/// keys, or have one record.
///
/// # Errors
/// The batch's records, when they must take the general path.
pub(crate) async fn try_append(
    shard: &Rc<Shard>,
    name: &str,
    batch: Batch,
    named: Option<PartitionIndex>,
) -> Result<Vec<Placed>, Vec<Record>> {
    let began = Instant::now();
    let Some(partition) = place(shard, name, &batch, named) else {
        return Err(batch.to_records());
    };
    let (records, bytes) = (batch.len(), batch.bytes());
    let index = partition.key().partition;
    let placed = match partition.append(batch, None).await {
        Ok(appended) => {
            let appended = Appended::From(appended.base);
            (0..records)
                .map(|n| Placed::of(index, &appended, n))
                .collect()
        }
        Err(failure) => match failure.records {
            Some(to_reroute) => {
                let rerouted = &shard.ctx.metrics.rerouted_records;
                rerouted.inc_by(records as u64);
                return Err(to_reroute);
            }
            None => vec![Placed::Refused(failure.fault); records],
        },
    };
    let refused = matches!(placed.first(), Some(Placed::Refused(_)));
    record_metrics(shard, &placed, if refused { 0 } else { bytes }, began);
    Ok(placed)
}

/// The topic, if it takes each of these batches as it is.
pub(super) fn taker<'a>(state: &'a MetaState, name: &str, batches: &[Batch]) -> Option<&'a Topic> {
    let topic = state.topics.get(state.names.get(name)?)?;
    crate::shard::produce::placement::check_produce(state, topic).ok()?;
    let (settings, now) = (&topic.settings, wall_ms());
    let fits = |batch: &Batch| {
        let (earliest, latest) = batch.times();
        batch.bytes() <= PUT_BYTES
            && batch.largest() <= settings.max_record_bytes as usize
            && timestamps::is_valid(earliest, settings, now)
            && timestamps::is_valid(latest, settings, now)
    };
    (!settings.ordered && batches.iter().all(fits)).then_some(topic)
}

/// The one open partition of this shard that takes all of the records.
fn place(
    shard: &Rc<Shard>,
    name: &str,
    batch: &Batch,
    named: Option<PartitionIndex>,
) -> Option<Rc<crate::shard::partition::Partition>> {
    let state = shard.ctx.state();
    let topic = taker(&state, name, std::slice::from_ref(batch))?;
    let index = target(shard, &state, topic, batch, named)?;
    let key = PartitionKey {
        topic: topic.id,
        partition: index,
    };
    if !shard.is_mine(key) {
        return None;
    }
    let partition = shard.known_slot(key)?.usable_at_once()?;
    // A batch that takes the general path is counted there.
    if named.is_none() && batch.get(0)?.key.is_none() {
        shard
            .sticky
            .borrow_mut()
            .get_mut(&topic.id)?
            .add(batch.bytes() as u64);
    }
    Some(partition)
}

fn target(
    shard: &Rc<Shard>,
    state: &MetaState,
    topic: &Topic,
    batch: &Batch,
    named: Option<PartitionIndex>,
) -> Option<PartitionIndex> {
    let key = batch.get(0)?.key;
    let affinity = match (named, key) {
        (Some(index), _) if index.0 as usize >= topic.partitions.len() => return None,
        (Some(index), _) => Affinity::Pinned(index),
        (None, None) => Affinity::Any,
        (None, Some(key)) => Affinity::Keyed(key),
    };
    match shard.route_one(state, topic, affinity, 0, |_| true) {
        Route::Append(index) => Some(index),
        Route::Wal { .. } | Route::UnknownPartition { .. } => None,
    }
}
