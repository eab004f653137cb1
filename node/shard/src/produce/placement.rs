//! The path of a produce: check, gather, route, push, wait, reroute. A record goes to its partition
//! if that is open on this node, else to another open partition of the topic or to this shard's
//! ingress WAL.
//!
//! Invariants: a call ends only after its group commits are durable, and neither waits nor fails
//! because of a move; a record is rerouted if it was refused before any write, or if its partition
//! changed owner before the ack; a write with an unknown outcome is reported as unknown. Once a
//! call is admitted, tasks carry its records, so a client that disconnects never splits it. A task
//! runs at once up to its first wait, which keeps the order of frames.

use super::admission::{RecordValidator, check_topic_accepts_produce};
use super::append::append_to_local_partition;
use super::call::{PendingProduce, ProduceCallMetrics, ProduceResourceGuards, ValidatedRecords};
use super::frames::{LogFrameBuilder, PendingLogFrame};
use super::request::{ParsedProduceRequest, ProduceCallOptions};
use super::steps::ProduceBatcher;
use super::{failed_partitions, ingress, ordered, relay, routing};
use crate::limits::{APPEND_SPLIT_BYTES, CHECKS_HOLD_WINDOW_MS, FRAME_MERGE_LIMIT_BYTES};
use crate::placed::ProducedRecordOutcome;
use crate::{Shard, sleep_ms};
use futures::future::{Either, OptionFuture, select};
use narad_base::disk_gate::DiskPermit;
use narad_base::messages::AppendFailure;
use narad_base::task;
use narad_core::ids::{PartitionIndex, PartitionKey, TopicId};
use narad_core::meta::Topic;
use narad_core::record::Sender;
use narad_core::routing::RecordDestination;
use narad_storage::{Record, WalEntry};
use narad_wire::error::{ErrorCode, WireFault};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

/// Stores the records of a call, and returns one outcome for each.
pub async fn validate_and_store_records(
    shard: &Rc<Shard>,
    request: ParsedProduceRequest,
    reservation: ProduceResourceGuards,
    mut disk_permit: DiskPermit,
) -> Result<Vec<ProducedRecordOutcome>, WireFault> {
    let began = Instant::now();
    let checks = async {
        let topic = shard
            .resolve_topic(&request.topic, request.options.named)
            .await?;
        check_topic_accepts_produce(&shard.applied_metadata(), &topic, request.options)?;
        Ok::<_, WireFault>((topic, RecordValidator::for_request(shard, &request).await))
    };
    let (topic, validator) = free_window_if_slow(pin!(checks), &mut disk_permit).await?;

    let topic_id = topic.id;
    let count = request.sizes.len();
    let metrics = ProduceCallMetrics {
        shard: shard.clone(),
        began,
        waited: request.waited,
        disk_permit: disk_permit.into(),
        sizes: request.sizes,
        _reservation: reservation,
    };
    let (call, outcomes) = PendingProduce::begin(topic, request.options, count, Some(metrics));

    if call.topic.settings.ordered {
        let work = ordered::produce_to_ordered_topic(
            shard.clone(),
            call,
            request.records.into_vec(),
            validator,
        );
        task::spawn_unboxed("an ordered produce", work);
    } else {
        // The calls of a step are placed together, so that they can share frames.
        let step = steps(shard, topic_id).add_call(
            validator.filter_valid_records(call, request.records),
            request.scatters,
        );
        if let Some(step) = step {
            let shard = shard.clone();
            task::spawn_unboxed("a step of produces", async move {
                place(&shard, topic_id, step.await, &[]);
            });
        }
    }

    Ok(outcomes.await)
}

/// Some checks need the leader. While that is away, their calls must not keep others from the disk.
async fn free_window_if_slow<F: Future + Unpin>(checks: F, permit: &mut DiskPermit) -> F::Output {
    // The timer is made only if the checks have to wait.
    let is_slow = pin!(async { sleep_ms(CHECKS_HOLD_WINDOW_MS).await });
    match select(checks, is_slow).await {
        Either::Left((output, _)) => output,
        Either::Right(((), checks)) => {
            permit.hand_over_to_writes();
            checks.await
        }
    }
}

/// Stores records that the cluster accepted earlier, so the topic's limits do not apply. Returns
/// one outcome for each.
pub(crate) async fn store_accepted_records(
    shard: &Rc<Shard>,
    topic: &Arc<Topic>,
    records: Vec<Record>,
) -> Vec<ProducedRecordOutcome> {
    let options = ProduceCallOptions {
        named: None,
        hops: 0,
        sender: Sender::Forwarder,
        timeout_ms: None,
    };
    let (call, outcomes) = PendingProduce::begin(topic.clone(), options, records.len(), None);
    let admitted = ValidatedRecords {
        call,
        batch: records.into(),
        indexes: None,
    };
    place(shard, topic.id, vec![admitted], &[]);
    outcomes.await
}

fn steps(shard: &Shard, topic: TopicId) -> Rc<ProduceBatcher> {
    shard
        .produce
        .steps
        .borrow_mut()
        .entry(topic)
        .or_default()
        .clone()
}

/// Routes a batch of produce calls and starts their writes. The partitions in `closed` have refused
/// these records already.
fn place(
    shard: &Rc<Shard>,
    topic: TopicId,
    mut calls: Vec<ValidatedRecords>,
    closed: &[PartitionIndex],
) {
    let state = shard.applied_metadata();
    let is_only_call = calls.len() == 1;
    let mut frames = LogFrameBuilder::default();
    let mut routes = Vec::new();

    for validated in &mut calls {
        routing::route_records_to_partitions(shard, &state, validated, closed, &mut routes);
        let ValidatedRecords {
            call,
            batch,
            indexes,
        } = validated;

        // A batch that goes whole to one partition becomes a frame without a copy, unless it is
        // small and may share a frame with other calls.
        if let [
            first @ Some(RecordDestination::Append(partition)),
            rest @ ..,
        ] = &routes[..]
            && (is_only_call || batch.bytes() >= FRAME_MERGE_LIMIT_BYTES)
            && batch.bytes() <= APPEND_SPLIT_BYTES
            && indexes.is_none()
            && rest.iter().all(|route| route == first)
        {
            frames.add_batch_as_frame(*partition, call, std::mem::take(batch));
            continue;
        }

        let mut wal_entries = Vec::new();
        for (nth, (record, route)) in batch.iter().zip(&routes).enumerate() {
            let index = indexes.as_ref().map_or(nth, |indexes| indexes[nth]);
            match *route {
                Some(RecordDestination::Append(partition)) => {
                    frames.add_record(partition, call, index, record, batch.has_ids())
                }
                Some(RecordDestination::Wal { partition, pinned }) => {
                    let entry = WalEntry {
                        topic,
                        partition,
                        pinned,
                        record: record.to_record(),
                    };
                    wal_entries.push((index, entry));
                }
                // Routing has refused the record.
                Some(RecordDestination::UnknownPartition { .. }) | None => {}
            }
        }

        if batch.has_ids() {
            wal_entries = relay::relay_dedup_records(shard, call, wal_entries);
        }
        if !wal_entries.is_empty() {
            task::spawn_unboxed(
                "accepting records",
                ingress::write_to_wal_or_forward(shard.clone(), call.clone(), wal_entries),
            );
        }
    }

    for frame in frames.finish() {
        task::spawn_unboxed(
            "an append",
            push(shard.clone(), topic, frame, closed.to_vec()),
        );
    }
    for validated in &calls {
        validated.call.note_placed();
    }
}

/// Appends a frame and reports the outcome to its produce calls, or reroutes its records.
async fn push(
    shard: Rc<Shard>,
    topic: TopicId,
    frame: PendingLogFrame,
    mut closed: Vec<PartitionIndex>,
) {
    let partition = frame.partition;
    let callers = frame.callers;
    let kind = callers.write_kind();
    let key = PartitionKey { topic, partition };

    // Frames that must keep their order share this lock.
    let _guard = OptionFuture::from(frame.order_lock.as_ref().map(|mutex| mutex.lock())).await;
    let append = pin!(append_to_local_partition(&shard, key, frame.batch, kind));
    let outcome = steps(&shard, key.topic).track_in_flight(append).await;
    if matches!(&outcome, Err(failure) if failure.fault.code == ErrorCode::Closed) {
        failed_partitions::avoid_until_it_works(&shard, key);
    }

    match outcome {
        Ok(appended) => {
            for (nth, (call, index)) in callers.iter().enumerate() {
                call.set_record_outcome(
                    index,
                    ProducedRecordOutcome::from_append(key.partition, &appended, nth),
                );
            }
        }
        // The records may be stored or cannot go elsewhere, so their callers get the fault.
        Err(AppendFailure {
            fault,
            records: None,
        }) => {
            for (call, index) in callers.iter() {
                call.set_record_outcome(index, ProducedRecordOutcome::Refused(fault.clone()));
            }
        }
        // The records came back, so they are routed again, around this partition.
        Err(AppendFailure {
            fault,
            records: Some(records),
        }) => {
            tracing::debug!(%key, %fault, "a batch goes elsewhere");
            shard
                .ctx
                .metrics
                .rerouted_records
                .inc_by(records.len() as u64);
            closed.push(key.partition);
            place(&shard, key.topic, callers.split_by_call(&records), &closed);
        }
    }
}
