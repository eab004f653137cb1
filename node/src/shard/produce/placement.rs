//! Places produced records: in their partition if it is open on this node, else in another open
//! partition of the topic or in this shard's ingress WAL.
//!
//! Invariants: a call ends only after its group commits are durable, and neither waits nor fails
//! because of a move; a record is rerouted if it was refused before any write, or if its partition
//! changed owner before the ack; a write with an unknown outcome is reported as unknown. The caller
//! runs [`produce`] in a task of its own.

mod ordered;

use crate::clock::{mono_ms, wall_ms};
use crate::faults;
use crate::lookup::lookup_for;
use crate::messages::{AppendFailure, Appended, ShardRequest};
use crate::metrics::{ProduceLabel, ProduceOutcome};
use crate::shard::Shard;
use crate::shard::limits::{PUT_BYTES, REROUTES_MAX};
use crate::shard::placed::Placed;
use crate::shard::produce::{extras, timestamps};
use futures::future::join_all;
use narad_core::ids::{PartitionIndex, PartitionKey, TopicId, WalSeq, WallMs};
use narad_core::leases::Clock;
use narad_core::meta::{MetaState, Topic};
use narad_core::record::Sender;
use narad_core::routing::{Affinity, Route, partition_of};
use narad_storage::{Batch, Record, WalEntry};
use narad_wire::error::{ErrorCode, WireFault};
use narad_wire::limits::BATCH_MAX_RECORDS;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Instant;

/// A record with its index in the call.
pub(super) type Item = (usize, Record);

/// The parts of a call that limit where its records may go.
#[derive(Clone, Copy)]
struct RouteOptions {
    /// The partition that the client named.
    named: Option<PartitionIndex>,
    /// The number of nodes that have forwarded the records.
    hops: u8,
}

/// What a call says about all its records.
pub(crate) struct Terms {
    /// The partition that the client named.
    pub(crate) named: Option<PartitionIndex>,
    /// The number of nodes that have forwarded the records.
    pub(crate) hops: u8,
    pub(crate) sender: Sender,
    /// Why records with extras are refused.
    pub(crate) no_extras: Option<WireFault>,
}

/// Records of one call that go into one partition of this node.
struct LocalGroup {
    partition: PartitionIndex,
    items: Vec<Item>,
}

/// Stores the records of a call, and returns one outcome for each.
pub(crate) async fn produce(
    shard: &Rc<Shard>,
    name: &str,
    records: Vec<Record>,
    terms: Terms,
) -> Result<Vec<Placed>, WireFault> {
    let (began, named, hops) = (Instant::now(), terms.named, terms.hops);
    let topic = lookup_for(&shard.ctx, name, named).await?;
    if hops == 0 {
        check_produce(&shard.ctx.state(), &topic)?;
    }
    if let Some(index) = named
        && index.0 as usize >= topic.partitions.len()
    {
        let count = topic.partitions.len();
        return Err(faults::unknown_partition(name, index, count));
    }
    let mut placed: Vec<Option<Placed>> = vec![None; records.len()];
    let sizes: Vec<usize> = records.iter().map(Record::bytes).collect();
    let (clock, now) = (shard.clock_for(&records).await, wall_ms());
    let check = |record| check(&topic, record, &terms, (clock, now));
    let outcomes = if topic.settings.ordered {
        ordered::place(shard, &topic, records, &terms, check).await
    } else {
        let mut items = Vec::with_capacity(records.len());
        for (index, record) in records.into_iter().enumerate() {
            match check(record) {
                Ok(record) => items.push((index, record)),
                Err(fault) => placed[index] = Some(Placed::Refused(fault.into())),
            }
        }
        place(shard, &topic, items, RouteOptions { named, hops }).await
    };
    record_outcomes(&mut placed, outcomes);
    let placed: Vec<Placed> = placed
        .into_iter()
        .map(|one| {
            one.unwrap_or_else(|| {
                Placed::Refused(faults::internal("produce", "a record has no outcome").into())
            })
        })
        .collect();
    record_metrics(shard, &placed, stored_bytes(&placed, &sizes), began);
    Ok(placed)
}

/// Stores records that were accepted earlier, so the topic's limits do not apply. Returns each outcome with its record's index.
pub(in crate::shard) async fn store(
    shard: &Rc<Shard>,
    topic: &Topic,
    records: Vec<Record>,
) -> Outcomes {
    let options = RouteOptions {
        named: None,
        hops: 0,
    };
    place(
        shard,
        topic,
        records.into_iter().enumerate().collect(),
        options,
    )
    .await
}

/// Refuses a record that exceeds the topic's size limit, has an implausible time, or extras that are not allowed.
fn check(
    topic: &Topic,
    record: Record,
    terms: &Terms,
    (clock, now): (Clock, WallMs),
) -> Result<Record, WireFault> {
    let (size, limit) = (
        topic.limited_bytes(record.key.as_ref().map_or(0, Vec::len), record.value.len()),
        topic.settings.max_record_bytes as usize,
    );
    if size > limit {
        return Err(faults::too_large("bytes of a record", size, limit).hint(
            "split it, or keep it elsewhere and send its name; narad topic alter \
             --max-record-bytes raises a topic's limit, up to 1MiB",
        ));
    }
    if !timestamps::is_valid(record.time, &topic.settings, now) {
        return Err(timestamps::refusal(record.time, &topic.settings, now));
    }
    match &terms.no_extras {
        _ if record.extras.as_ref().is_empty() => Ok(record),
        Some(fault) => Err(fault.clone()),
        None => extras::admit(record, terms.sender, &topic.settings, clock),
    }
}

/// Appends to this node's partitions where possible, and puts the remaining records into the WAL.
async fn place(
    shard: &Rc<Shard>,
    topic: &Topic,
    mut items: Vec<Item>,
    options: RouteOptions,
) -> Outcomes {
    let mut outcomes = Vec::new();
    let mut closed: Vec<PartitionIndex> = Vec::new();
    while !items.is_empty() {
        let may_append = closed.len() < REROUTES_MAX;
        let (mut local, mut for_wal) =
            shard.route(topic, items, options.named, &closed, may_append);
        let mut fits = |partition, index, record: &Record| {
            let key = PartitionKey {
                topic: topic.id,
                partition,
            };
            let checked = shard.check_room_for_delay(key, record, options.hops);
            checked
                .map_err(|fault| outcomes.push((index, Placed::Refused(fault.into()))))
                .is_ok()
        };
        for LocalGroup { partition, items } in &mut local {
            items.retain(|(index, record)| fits(*partition, *index, record));
        }
        for_wal.retain(|(index, entry)| fits(entry.partition, *index, &entry.record));
        let local = join_all(
            local
                .into_iter()
                .map(|group| append(shard, topic.id, group)),
        );
        let (local, for_wal) = futures::join!(local, accept(shard, topic, options, for_wal));
        outcomes.extend(for_wal);
        items = Vec::new();
        for (partition, done, to_reroute) in local {
            outcomes.extend(done);
            if !to_reroute.is_empty() {
                let count = to_reroute.len() as u64;
                shard.ctx.metrics.rerouted_records.inc_by(count);
                closed.push(partition);
                items.extend(to_reroute);
            }
        }
    }
    outcomes
}

pub(super) type Outcomes = Vec<(usize, Placed)>;

fn record_outcomes(placed: &mut [Option<Placed>], outcomes: Outcomes) {
    for (index, outcome) in outcomes {
        placed[index] = Some(outcome);
    }
}

/// The sum of the `sizes` of the records that were not refused.
pub(super) fn stored_bytes(placed: &[Placed], sizes: &[usize]) -> usize {
    let stored = placed.iter().zip(sizes);
    let stored = stored.filter(|(one, _)| !matches!(one, Placed::Refused(_)));
    stored.map(|(_, bytes)| bytes).sum()
}

/// Adds a call's outcomes, its stored `bytes` and its latency to the metrics.
pub(crate) fn record_metrics(shard: &Shard, placed: &[Placed], bytes: usize, began: Instant) {
    let metrics = &shard.ctx.metrics;
    for (outcome, n) in [
        (
            ProduceOutcome::Committed,
            placed
                .iter()
                .filter(|p| matches!(p, Placed::Committed { .. }))
                .count(),
        ),
        (
            ProduceOutcome::Accepted,
            placed
                .iter()
                .filter(|p| matches!(p, Placed::Accepted))
                .count(),
        ),
        (
            ProduceOutcome::Refused,
            placed
                .iter()
                .filter(|p| matches!(p, Placed::Refused(_)))
                .count(),
        ),
    ] {
        if n > 0 {
            metrics
                .produced_records
                .get_or_create(&ProduceLabel { outcome })
                .inc_by(n as u64);
        }
    }
    metrics.produced_bytes.inc_by(bytes as u64);
    let took = began.elapsed();
    metrics.produce_seconds.observe(took.as_secs_f64());
    let us = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
    shard.ctx.pace.foreground.record(us);
}

/// Appends a group to its partition, part by part in order. Also returns the records to reroute:
/// the first part that can be rerouted and all parts after it.
async fn append(
    shard: &Rc<Shard>,
    topic: TopicId,
    group: LocalGroup,
) -> (PartitionIndex, Outcomes, Vec<Item>) {
    let partition = group.partition;
    let key = PartitionKey { topic, partition };
    let (mut outcomes, mut to_reroute) = (Vec::new(), Vec::new());
    for part in split(group.items, |(_, record)| record.bytes()) {
        if !to_reroute.is_empty() {
            to_reroute.extend(part);
            continue;
        }
        let (indexes, records): (Vec<usize>, Vec<Record>) = part.into_iter().unzip();
        match append_to(shard, key, records.into()).await {
            Ok(appended) => {
                let placed = (0..).map(|n| Placed::of(partition, &appended, n));
                outcomes.extend(indexes.into_iter().zip(placed));
            }
            Err(AppendFailure {
                fault,
                records: None,
            }) => {
                let refused = |index| (index, Placed::Refused(WireFault::clone(&fault).into()));
                outcomes.extend(indexes.into_iter().map(refused));
            }
            Err(AppendFailure {
                fault,
                records: Some(records),
            }) => {
                tracing::debug!(%key, %fault, "a batch goes elsewhere");
                to_reroute.extend(indexes.into_iter().zip(records));
            }
        }
    }
    (partition, outcomes, to_reroute)
}

/// Appends to a partition of any shard of this node.
pub(super) async fn append_to(
    shard: &Rc<Shard>,
    key: PartitionKey,
    records: Batch,
) -> Result<Appended, AppendFailure> {
    if !records.has_ids()
        && let Some(partition) = shard.known_slot(key).and_then(|slot| slot.usable_at_once())
    {
        return Ok(Appended::From(partition.append(records, None).await?.base));
    }
    // Boxed, because a call has one of these futures for each partition.
    if shard.is_mine(key) {
        return Box::pin(shard.append_here(key, records)).await;
    }
    let request = |answer| ShardRequest::Append {
        key,
        records,
        answer,
    };
    Box::pin(shard.ctx.shard(key).ask(request))
        .await
        .unwrap_or_else(|_| Err(AppendFailure::terminal(faults::shutting_down())))
}

/// Puts records into the ingress WAL, or forwards them to another node if this one is leaving.
async fn accept(
    shard: &Rc<Shard>,
    topic: &Topic,
    options: RouteOptions,
    for_wal: Vec<(usize, WalEntry)>,
) -> Outcomes {
    let mut outcomes = Vec::with_capacity(for_wal.len());
    for part in split(for_wal, |(_, entry)| entry.record.bytes()) {
        let (indexes, entries): (Vec<usize>, Vec<WalEntry>) = part.into_iter().unzip();
        let placed = accept_part(shard, topic, options, entries).await;
        outcomes.extend(indexes.into_iter().zip(placed));
    }
    outcomes
}

async fn accept_part(
    shard: &Rc<Shard>,
    topic: &Topic,
    options: RouteOptions,
    entries: Vec<WalEntry>,
) -> Vec<Placed> {
    let count = entries.len();
    if shard.is_leaving() {
        let records: Vec<Record> = entries.into_iter().map(|entry| entry.record).collect();
        return shard
            .forward(topic.name.as_str(), options.named, &records, options.hops)
            .await;
    }
    if let Some(reason) = shard.wal().failed() {
        return vec![Placed::Refused(faults::wal_recovering(&reason).into()); count];
    }
    let outcome = match shard.put_into_wal(entries).await {
        Ok(first) => {
            let last = WalSeq(first.0 + count as u64 - 1);
            shard
                .accepted
                .borrow_mut()
                .insert(topic.id, (last, mono_ms()));
            Placed::Accepted
        }
        Err(error) => {
            Placed::Refused(faults::wal_failed(&error, &shard.ctx.config.data_dir).into())
        }
    };
    vec![outcome; count]
}

/// Splits the records for one log into ordered parts of at most [`PUT_BYTES`] of content. A larger
/// record forms a part of its own, which the log refuses.
pub(super) fn split<T>(items: Vec<T>, bytes: impl Fn(&T) -> usize) -> Vec<Vec<T>> {
    let mut parts = Vec::new();
    let mut part = Vec::new();
    let mut filled = 0;
    for item in items {
        let size = bytes(&item);
        if !part.is_empty() && (filled + size > PUT_BYTES || part.len() >= BATCH_MAX_RECORDS) {
            parts.push(std::mem::take(&mut part));
            filled = 0;
        }
        filled += size;
        part.push(item);
    }
    if !part.is_empty() {
        parts.push(part);
    }
    parts
}

impl Shard {
    /// Has a topic's next records without a key go to its next partition. A new producer does that, since producers
    /// that send little would fill one partition for a long time.
    pub(crate) fn end_turn(&self, name: &str) {
        if let Some(topic) = self.ctx.state().names.get(name)
            && let Some(sticky) = self.sticky.borrow_mut().get_mut(topic)
        {
            sticky.end_turn();
        }
    }

    /// Appends to a partition of this shard. The error carries the records if they can be rerouted.
    pub(crate) async fn append_here(
        self: &Rc<Self>,
        key: PartitionKey,
        records: Batch,
    ) -> Result<Appended, AppendFailure> {
        match self.open_for_use(key).await {
            Ok(partition) => partition.append_once(records, None).await,
            Err(fault) => Err(AppendFailure::reroutable(fault, records.to_records())),
        }
    }

    /// Divides records between this node's partitions and the WAL. The partitions in `closed` have
    /// refused this call already.
    fn route(
        &self,
        topic: &Topic,
        items: Vec<Item>,
        named: Option<PartitionIndex>,
        closed: &[PartitionIndex],
        may_append: bool,
    ) -> (Vec<LocalGroup>, Vec<(usize, WalEntry)>) {
        let state = self.ctx.state();
        // Use the latest metadata: an assignment may have changed since the call began.
        let latest = state.topics.get(&topic.id).cloned();
        let topic = latest.as_deref().unwrap_or(topic);
        let route = |affinity: Affinity<'_>, bytes| {
            self.route_one(&state, topic, affinity, bytes, |index| {
                may_append && !closed.contains(&index)
            })
        };
        let unkeyed: usize = items
            .iter()
            .filter(|(_, record)| record.key.is_none())
            .map(|(_, record)| record.bytes())
            .sum();
        let mut any = None;
        let mut local: BTreeMap<PartitionIndex, LocalGroup> = BTreeMap::new();
        let mut for_wal = Vec::new();
        for (index, record) in items {
            // A sibling would know neither the id nor the key's earlier records.
            let is_bound = topic.settings.ordered || record.extras.as_ref().has_dedup_id();
            let bound = is_bound.then(|| record.as_ref().routing_key()).flatten();
            let home = bound.map(|key| partition_of(key, topic.partitions.len() as u32));
            let route = match (named.or(home), &record.key) {
                (Some(partition), _) => route(Affinity::Pinned(partition), 0),
                (None, Some(key)) => route(Affinity::Keyed(key), 0),
                (None, None) => *any.get_or_insert_with(|| route(Affinity::Any, unkeyed as u64)),
            };
            let (partition, pinned) = match route {
                Route::Append(partition) => {
                    let group = local.entry(partition).or_insert_with(|| LocalGroup {
                        partition,
                        items: Vec::new(),
                    });
                    group.items.push((index, record));
                    continue;
                }
                Route::Wal { partition, pinned } => (partition, pinned),
                Route::UnknownPartition { .. } => {
                    unreachable!("the index was checked, and topics do not shrink")
                }
            };
            let entry = WalEntry {
                topic: topic.id,
                partition,
                pinned,
                record,
            };
            for_wal.push((index, entry));
        }
        (local.into_values().collect(), for_wal)
    }
}

/// Refuses clients' records for a delay child.
pub(in crate::shard) fn check_produce(state: &MetaState, topic: &Topic) -> Result<(), WireFault> {
    match state.feeding(topic) {
        Some((parent, child)) if child.delay_ms > 0 => {
            let message = format!(
                "{} is a delay child: a record produced to it would not be delayed",
                topic.name
            );
            Err(WireFault::new(ErrorCode::Refused, message)
                .hint(format!("produce to its parent {}", parent.name)))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_is_split_at_the_bounds_and_keeps_its_order() {
        assert!(split(Vec::<usize>::new(), |n| *n).is_empty());
        let mib = 1 << 20;
        assert_eq!(split(vec![mib; 4], |n| *n), [vec![mib; 2], vec![mib; 2]]);
        let numbered: Vec<usize> = (0..10_000).collect();
        let parts = split(numbered.clone(), |_| 408);
        assert!(parts.len() > 1 && parts.iter().all(|part| part.len() * 408 <= PUT_BYTES));
        assert_eq!(parts.concat(), numbered);
        // Empty records are bounded by their number.
        let parts = split(vec![0; BATCH_MAX_RECORDS + 1], |n| *n);
        assert_eq!(parts[0].len(), BATCH_MAX_RECORDS);
        // An oversized record is isolated, so that its refusal affects no other record.
        assert_eq!(split(vec![1, PUT_BYTES + 1, 1], |n| *n).len(), 3);
    }
}
