//! Takes the records of an ordered topic to the owners of their keys.
//!
//! Invariants: such a record is answered once its partition has it, and never takes the ingress WAL
//! or a sibling; it is sent again only where it is known not to be stored; after a failure, no
//! later record of the call goes to that partition.

use super::admission::RecordValidator;
use super::append::{append_to_local_partition, split_by_size};
use super::call::PendingProduce;
use crate::limits::{ORDERED_PRODUCE_RETRY_MS, ORDERED_PRODUCE_TIMEOUT_MS, PEER_APPEND_TIMEOUT_MS};
use crate::peers;
use crate::placed::ProducedRecordOutcome;
use crate::produce::ingress::may_forward_again;
use crate::{Shard, sleep_ms};
use futures::future::{join, join_all, select};
use narad_base::clock::mono_ms;
use narad_base::faults::{self, refusal};
use narad_base::messages::AppendFailure;
use narad_core::ids::{PartitionIndex, PartitionKey};
use narad_core::meta::{Member, Refusal, Topic};
use narad_core::overload::WriteKind;
use narad_core::record::{Record, Sender};
use narad_core::routing::{self, partition_for_key};
use narad_wire::error::{ErrorCode, WireError, WireFault};
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

/// The hop count of a call forwarded to the owner. It is not forwarded again, so stale metadata
/// causes no loop.
const FORWARDED_HOPS: u8 = 2;

/// The outcome of one attempt to store records at their owner.
enum Attempt {
    Over(Vec<ProducedRecordOutcome>),
    /// Nothing was stored, and a retry may succeed soon.
    Again(Vec<Record>, WireFault),
}

fn refused(fault: WireFault, records: usize) -> Attempt {
    Attempt::Over(vec![ProducedRecordOutcome::Refused(fault.into()); records])
}

/// The partition of an ordered topic that a record with this key has to go to.
pub fn ordered_partition(
    topic: &Topic,
    key: Option<&[u8]>,
    named: Option<PartitionIndex>,
    sender: Sender,
) -> Result<PartitionIndex, WireFault> {
    let home = key.map(|key| partition_for_key(key, topic.partitions.len() as u32));

    match (home, named) {
        (Some(home), Some(named)) if named != home => Err(faults::invalid(
            format!(
                "{}, and this key belongs to partition {home}, not {named}",
                describe_order(topic)
            ),
            "name no partition",
        )),
        (Some(home), _) => Ok(home),
        // A dead letter may have no key, and is passed on like any other record.
        (None, Some(named)) if sender == Sender::Forwarder => Ok(named),
        (None, _) => Err(faults::invalid(
            format!(
                "{}, so a record needs a key: order holds among the records of one key",
                describe_order(topic)
            ),
            match topic.settings.replace_waiting {
                true => {
                    "give it the id of the one thing that it updates, such as a page: it deletes the waiting job with the same key"
                }
                false => "give it one, such as its customer's id",
            },
        )),
    }
}

/// Validates a produce call's records for an ordered topic, and stores the valid ones at their
/// partitions' owners.
pub(super) async fn produce_to_ordered_topic(
    shard: Rc<Shard>,
    call: Rc<PendingProduce>,
    records: Vec<Record>,
    checks: RecordValidator,
) {
    let shard = &shard;
    let topic = &*call.topic;
    let options = &call.options;

    let admit = |record| {
        let record = checks.validate_record(&call, record)?;
        let key = PartitionKey {
            topic: topic.id,
            partition: ordered_partition(
                topic,
                record.key.as_deref(),
                options.named,
                options.sender,
            )?,
        };
        shard.check_delayed_record_capacity(key, record.as_ref(), options.hops)?;
        Ok::<_, WireFault>((key, record))
    };

    let mut groups: BTreeMap<PartitionKey, Vec<(usize, Record)>> = BTreeMap::new();
    // After a retryable refusal, later records with the same key are refused too, to keep their
    // order.
    let mut blocked_keys: BTreeMap<Option<u64>, WireFault> = BTreeMap::new();
    for (index, record) in records.into_iter().enumerate() {
        let key_hash = record.key.as_deref().map(routing::stable_hash);
        let admission = match blocked_keys.get(&key_hash) {
            Some(fault) => Err(fault.clone()),
            None => admit(record),
        };
        match admission {
            Ok((key, record)) => groups.entry(key).or_default().push((index, record)),
            Err(fault) => {
                if !matches!(fault.code, ErrorCode::Invalid | ErrorCode::TooLarge) {
                    blocked_keys.entry(key_hash).or_insert_with(|| WireFault {
                        message: format!(
                            "an earlier record of its key is not stored: {}",
                            fault.message
                        ),
                        ..fault.clone()
                    });
                }
                call.refuse_record(index, fault);
            }
        }
    }

    // Partitions are written concurrently, but each one's parts in order. After a part has failed,
    // the later ones are refused unsent.
    let stores = groups.into_iter().map(async |(key, items)| {
        let mut failure = None;
        for part in split_by_size(items, |(_, record)| record.bytes()) {
            let (indexes, records): (Vec<usize>, Vec<Record>) = part.into_iter().unzip();
            let outcomes = match failure.clone() {
                Some(failure) => vec![failure; records.len()],
                None => store(shard, &call, key, records).await,
            };

            failure = outcomes
                .iter()
                .find(|outcome| matches!(outcome, ProducedRecordOutcome::Refused(_)))
                .cloned();
            for (index, outcome) in std::iter::zip(indexes, outcomes) {
                call.set_record_outcome(index, outcome);
            }
        }
    });

    // The first poll begins the writes.
    join(join_all(stores), async { call.note_placed() }).await;
}

/// Retries until the owner has stored the records, waiting out a move's freeze and change of owner.
async fn store(
    shard: &Rc<Shard>,
    call: &PendingProduce,
    key: PartitionKey,
    mut records: Vec<Record>,
) -> Vec<ProducedRecordOutcome> {
    let topic = &call.topic;
    // The refusal has to reach a producer that still waits. Records that were stored after it had
    // given up could land behind the next ones of their key.
    let patience_ms = call.time_left_ms().map_or(u64::MAX, |left_ms| left_ms / 2);
    let deadline = mono_ms().plus_ms(ORDERED_PRODUCE_TIMEOUT_MS.min(patience_ms));
    let mut meta = shard.ctx.meta.clone();

    loop {
        let state = meta.borrow_and_update().clone();
        let owner = state
            .assignment(key)
            .and_then(|assignment| state.members.get(&assignment.owner));
        let attempt = match owner {
            None => refused(faults::partition_topic_deleted(key), records.len()),
            Some(owner) if owner.id == shard.ctx.id => append(shard, key, records).await,
            Some(owner) if !state.is_alive(&owner.id) => {
                refused(owner_is_dead(topic, key, owner), records.len())
            }
            Some(owner) if call.options.hops < FORWARDED_HOPS => {
                forward(shard, topic, key, owner, records, call.time_left_ms()).await
            }
            // The forwarding node has learnt before this one that this node is the new owner.
            Some(_) if shard.is_handoff_target(&state, key) => {
                Attempt::Again(records, faults::log_still_opening(&shard.ctx.label(key)))
            }
            Some(_) => refused(faults::not_owner(&state, key), records.len()),
        };

        match attempt {
            Attempt::Over(outcomes) => return outcomes,
            Attempt::Again(unstored_records, fault)
                if mono_ms() >= deadline
                    || shard.ctx.closing.load(std::sync::atomic::Ordering::Relaxed) =>
            {
                return vec![ProducedRecordOutcome::Refused(fault.into()); unstored_records.len()];
            }
            Attempt::Again(unstored_records, _) => records = unstored_records,
        }

        select(
            pin!(meta.changed()),
            pin!(sleep_ms(ORDERED_PRODUCE_RETRY_MS)),
        )
        .await;
    }
}

async fn append(shard: &Rc<Shard>, key: PartitionKey, records: Vec<Record>) -> Attempt {
    let count = records.len();
    match append_to_local_partition(shard, key, records.into(), WriteKind::New).await {
        Ok(appended) => Attempt::Over(
            (0..count)
                .map(|n| ProducedRecordOutcome::from_append(key.partition, &appended, n))
                .collect(),
        ),
        // Records with an unknown outcome are returned too, but only their producer may decide to
        // retry them.
        Err(AppendFailure {
            fault,
            records: Some(records),
        }) if fault.code != ErrorCode::UnknownOutcome => Attempt::Again(records, *fault),
        Err(failure) => refused(*failure.fault, count),
    }
}

/// Forwards records to their partition's owner. They are tried again only if none was stored.
async fn forward(
    shard: &Shard,
    topic: &Topic,
    key: PartitionKey,
    owner: &Member,
    records: Vec<Record>,
    timeout_ms: Option<u64>,
) -> Attempt {
    // Sending would only turn a clear refusal into an unknown outcome.
    if shard.pool.suspects().is_silent(&owner.id) {
        return Attempt::Again(records, faults::owner_is_silent(&owner.id));
    }

    let request = peers::ForwardedProduce {
        topic: topic.name.as_str(),
        named: Some(key.partition),
        records: &records,
        hops: FORWARDED_HOPS,
        timeout_ms,
    };
    let timeout = Duration::from_millis(PEER_APPEND_TIMEOUT_MS);

    let has_moved = |outcome: &ProducedRecordOutcome| match outcome {
        ProducedRecordOutcome::Refused(fault) => fault.code == ErrorCode::NotOwner,
        ProducedRecordOutcome::Committed { .. } | ProducedRecordOutcome::Accepted => false,
    };
    match peers::forward_produce(&shard.pool, owner, request, timeout).await {
        Ok(outcomes) if outcomes.len() != records.len() => refused(
            faults::internal("forwarding", "not one outcome a record"),
            records.len(),
        ),
        Ok(outcomes) if outcomes.iter().all(has_moved) => {
            Attempt::Again(records, faults::log_still_opening(&shard.ctx.label(key)))
        }
        Ok(outcomes) => Attempt::Over(outcomes),
        Err(error) if may_forward_again(&error) => Attempt::Again(records, error.into_fault()),
        Err(WireError::Fault(fault)) => refused(fault, records.len()),
        Err(error) => refused(
            faults::forward_outcome_unknown(&owner.addr, &error),
            records.len(),
        ),
    }
}

/// The opening of an error about order. A replacing topic is ordered without its creator asking for
/// that, so its errors name the setting.
fn describe_order(topic: &Topic) -> String {
    if topic.settings.replace_waiting {
        return format!("{} is ordered because it has replace_waiting", topic.name);
    }
    format!("{} is ordered", topic.name)
}

fn owner_is_dead(topic: &Topic, key: PartitionKey, owner: &Member) -> WireFault {
    let message = format!(
        "{}, and {}, the owner of its partition {}, is dead",
        describe_order(topic),
        owner.id,
        key.partition
    );
    WireFault {
        message,
        ..refusal::refusal_to_wire_fault(&Refusal::OwnerDead)
    }
    .hint("produce it again when that node is back; no other may take it")
}
