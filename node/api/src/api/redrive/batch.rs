//! Sorts leased dead letters by destination, and sends them there.
//!
//! Invariants: a record is acked only after it is durable in its new place.

use super::limits::{REDRIVE_ACK_RETRY_MAX_MS, REDRIVE_IDLE_PAUSE_MS};
use crate::api::Api;
use crate::api::records::ParsedProduceRequest;
use narad_base::clock::mono_ms;
use narad_base::faults;
use narad_base::messages::{DeliveredRecord, LeaseRef, Settle};
use narad_core::ids::PartitionIndex;
use narad_core::meta::{MetaState, Redrive, Topic};
use narad_core::record::Record;
use narad_core::redrive::{RedriveRecord, source_topic};
use narad_shard::consumers::owners::SettleResults;
use narad_shard::placed::ProducedRecordOutcome;
use narad_shard::sleep_ms;
use narad_wire::error::{ErrorCode, WireFault, code_is_transient};
use std::collections::BTreeMap;

/// The destination that the records of one produce call share.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RedriveDestination {
    pub(super) topic: String,
    partition: Option<PartitionIndex>,
    needs_hand_over: bool,
}

#[derive(Default)]
pub(super) struct DeadLettersByDestination<'a> {
    /// Each dead letter with the record that it becomes.
    pub(super) going: BTreeMap<RedriveDestination, Vec<(&'a DeliveredRecord, Record)>>,
    pub(super) homeless: Vec<&'a DeliveredRecord>,
}

/// The result of producing the records of one [`RedriveDestination`].
pub(super) struct RedriveSendResult<'a> {
    pub(super) way: RedriveDestination,
    pub(super) refused: Vec<(&'a DeliveredRecord, WireFault)>,
    /// One ack result for each record that was stored.
    pub(super) acks: SettleResults,
}

/// The topics that send their dead letters to this one.
pub(super) fn dead_letter_sources(state: &MetaState, from: &Topic) -> Vec<String> {
    let sources = state.dead_letter_sources(&from.name);

    sources.iter().map(|topic| topic.name.0.clone()).collect()
}

/// The partition count of a redrive's destination, and whether it is a delayed child that gets its
/// own dead letters back.
pub(super) fn partitions_and_delay(state: &MetaState, from: &Topic, name: &str) -> (usize, bool) {
    let to = state.names.get(name).and_then(|id| state.topics.get(id));
    let source = to.filter(|to| to.settings.dead_letter.as_ref() == Some(&from.name));
    let feed = source.and_then(|source| state.attached_parent(source));
    let skips_delay = feed.is_some_and(|(_, child)| child.delay_ms > 0);
    (to.map_or(0, |to| to.partitions.len()), skips_delay)
}

/// Whether a record that is redriven to this topic could replace a newer one.
pub(super) fn replaces_jobs(state: &MetaState, name: &str) -> bool {
    let to = state.names.get(name).and_then(|id| state.topics.get(id));
    to.is_some_and(|to| to.settings.replace_waiting)
}

/// Turns leased dead letters into the records to produce, grouped so that each group takes one
/// produce call.
pub(super) fn group_by_destination<'a>(
    state: &MetaState,
    from: &Topic,
    redrive: &Redrive,
    leased: Vec<&'a DeliveredRecord>,
) -> DeadLettersByDestination<'a> {
    let sources = dead_letter_sources(state, from);
    let mut groups = DeadLettersByDestination::default();

    for delivered in leased {
        let letter = delivered.record.to_record();
        let name = match &redrive.to {
            Some(to) => Some(to.as_str()),
            None if redrive.is_sqs_move_task() && letter.origin().is_none() => None,
            None => source_topic(&letter, &sources),
        };
        let Some(name) = name else {
            groups.homeless.push(delivered);
            continue;
        };

        let (partitions, skips_delay) = partitions_and_delay(state, from, name);
        let outgoing = match redrive.is_sqs_move_task() {
            true => RedriveRecord {
                record: new_message(from, delivered, letter),
                partition: None,
                needs_hand_over: skips_delay,
            },
            false => RedriveRecord::new(letter, name, partitions, skips_delay),
        };

        let destination = RedriveDestination {
            topic: name.into(),
            partition: outgoing.partition,
            needs_hand_over: outgoing.needs_hand_over,
        };
        groups.going.entry(destination).or_default().push((
            delivered,
            outgoing.record.late_for(replaces_jobs(state, name)),
        ));
    }

    groups
}

/// Builds the message for an SQS move task. A FIFO queue stores it only once, even if it is moved
/// again after a crash.
fn new_message(from: &Topic, delivered: &DeliveredRecord, letter: Record) -> Record {
    let record = narad_sqs::message::moved(letter);
    let lease = delivered.lease;
    match from.settings.ordered {
        true => record.dedup_id(format!("{}-{}-{}", from.id, lease.partition, lease.offset)),
        false => record,
    }
}

/// Why a move task fails at a message that has no destination.
pub(super) fn no_destination_error(
    state: &MetaState,
    from: &Topic,
    delivered: &DeliveredRecord,
) -> WireFault {
    let letter = delivered.record.to_record();
    let source = &from.name;
    let message = match letter.origin() {
        None => format!("a message was sent to {source} directly"),
        Some((name, _)) if state.names.get(name).is_none() => format!(
            "a message came from {}, which does not exist any more",
            faults::truncated_and_redacted(name)
        ),
        Some((name, _)) => {
            format!("a message came from {name}, whose dead letters no longer go to {source}")
        }
    };
    faults::invalid(message, "start a task with a DestinationArn")
}

/// Produces the records of one destination, and acks the dead letters whose records were stored.
pub(super) async fn produce_and_ack_dead_letters<'a>(
    api: &Api,
    from: &Topic,
    destination: RedriveDestination,
    group: Vec<(&'a DeliveredRecord, Record)>,
) -> RedriveSendResult<'a> {
    let (letters, records): (Vec<_>, Vec<_>) = group.into_iter().unzip();
    let request = ParsedProduceRequest::new(
        destination.topic.clone(),
        records.iter().map(Record::as_ref).collect(),
        destination.partition,
        destination.needs_hand_over.into(),
    );
    drop(records);

    let mut stored_leases = Vec::new();
    let mut refused = Vec::new();
    match async { api.produce(request?, None).await }.await {
        Err(fault) => refused.extend(
            letters
                .into_iter()
                .map(|delivered| (delivered, fault.clone())),
        ),
        Ok(outcomes) => {
            for (delivered, outcome) in letters.into_iter().zip(outcomes) {
                match outcome {
                    ProducedRecordOutcome::Refused(fault) => refused.push((delivered, *fault)),
                    ProducedRecordOutcome::Committed { .. } | ProducedRecordOutcome::Accepted => {
                        stored_leases.push(delivered.lease)
                    }
                }
            }
        }
    }

    let acks = ack(api, from, stored_leases).await;
    RedriveSendResult {
        way: destination,
        refused,
        acks,
    }
}

/// Acks moved records, retrying for a while, because an unacked record would be moved twice.
async fn ack(api: &Api, from: &Topic, mut leases: Vec<LeaseRef>) -> SettleResults {
    let deadline = mono_ms().plus_ms(REDRIVE_ACK_RETRY_MAX_MS);
    let mut acks = Vec::new();

    while !leases.is_empty() {
        let batch = std::mem::take(&mut leases);
        let local_only = false;
        let results = api
            .settle_or_extend_leases(
                from.name.as_str(),
                Settle::Ack.into(),
                batch.clone(),
                local_only,
                "",
            )
            .await
            .unwrap_or_else(|fault| vec![Err(fault); batch.len()]);

        for (lease, outcome) in batch.into_iter().zip(results) {
            match outcome {
                Err(fault) if is_transient(&fault) && mono_ms() < deadline => leases.push(lease),
                outcome => acks.push(outcome),
            }
        }

        if !leases.is_empty() {
            sleep_ms(REDRIVE_IDLE_PAUSE_MS).await;
        }
    }

    acks
}

/// Whether an error is transient.
pub(super) fn is_transient(fault: &WireFault) -> bool {
    code_is_transient(fault.code) || fault.code == ErrorCode::Dead
}
