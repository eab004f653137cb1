//! Sends one dead letter back, by its partition and offset.
//!
//! Invariants: the record is acked only after it is durable in its new place; a caller that hangs
//! up does not come between the two. Meanwhile its owner keeps it from consumers, redrives and
//! other such calls.

use super::{batch, refused};
use crate::api::Api;
use crate::api::records::ParsedProduceRequest;
use narad_base::failpoint;
use narad_base::faults;
use narad_base::messages::ReplayRange;
use narad_base::messages::commands::{QueueCommand, RecordPosition};
use narad_base::task;
use narad_core::access::Operation;
use narad_core::meta::Topic;
use narad_core::record::Record;
use narad_core::redrive::{RedriveRecord, source_topic};
use narad_shard::placed::ProducedRecordOutcome;
use narad_wire::error::{ErrorCode, Subcode, WireFault};
use narad_wire::view::JobAction;
use serde_json::json;

fn record_name(from: &Topic, (partition, offset): RecordPosition) -> String {
    format!("record {offset} of {}/{partition}", from.name)
}

impl Api {
    /// Sends one dead letter back to the topic that it came from, and returns that topic's name.
    pub(crate) async fn redrive_job(
        &self,
        name: &str,
        place: RecordPosition,
    ) -> Result<String, WireFault> {
        let from = self.dead_letters(name).await?;

        let (partition, offset) = place;
        if partition.0 as usize >= from.partitions.len() {
            return Err(faults::unknown_partition(
                name,
                partition,
                from.partitions.len(),
            ));
        }
        if from
            .queue
            .as_ref()
            .is_some_and(|queue| queue.active_redrive().is_some())
        {
            let message = format!("a redrive of {name} runs, which may take the record too");
            return Err(refused(message, "wait for its end, or cancel it"));
        }

        let letter = self.read_dead_letter(&from, place).await?;
        let (to, request) = self.way_back(&from, place, letter)?;
        let authorization = self.authorize(Operation::Produce, &to).await;
        authorization.map_err(|fault| self.redact_refusal(fault))?;

        self.audit(json!({ "command": "redrive_job", "name": name, "partition": partition, "offset": offset, "to": to }));
        let api = self.clone();
        // Stopping between the produce and the ack would leave the record in both topics.
        task::finish_even_if_cancelled("a redrive of one record", async move {
            let claim = QueueCommand::Claim { place };
            api.send_command_to_owner(&from, partition, claim).await?;
            failpoint::crash_or_pause_before_redrive();

            let outcome = api.store_and_ack(request, &from, place, &to).await;
            // The caller may have stopped waiting.
            if let Err(fault) = &outcome {
                tracing::warn!(
                    record = record_name(&from, place), to, %fault,
                    "failed to complete the redrive of a dead letter; it may still be in the \
                     dead-letter topic"
                );
            }
            outcome.map(|()| to)
        })
        .await
    }

    async fn store_and_ack(
        &self,
        request: ParsedProduceRequest,
        from: &Topic,
        place: RecordPosition,
        to: &str,
    ) -> Result<(), WireFault> {
        let fault = match self
            .produce(request, None)
            .await
            .map(|mut placed| placed.pop())
        {
            Ok(Some(ProducedRecordOutcome::Refused(fault))) => *fault,
            Ok(Some(ProducedRecordOutcome::Committed { .. } | ProducedRecordOutcome::Accepted)) => {
                return self.ack_dead_letter(from, place, to).await;
            }
            Ok(None) => unreachable!("a produce has one outcome for each record"),
            Err(fault) => fault,
        };
        // A claim that is not ended here runs out.
        let unclaim = QueueCommand::Unclaim { place };
        let _ = self.send_command_to_owner(from, place.0, unclaim).await;
        Err(fault)
    }

    /// Reads a record that is unfinished and that no consumer holds.
    async fn read_dead_letter(
        &self,
        from: &Topic,
        place: RecordPosition,
    ) -> Result<Record, WireFault> {
        let range = ReplayRange {
            waiting_only: true,
            ..ReplayRange::single_record(place)
        };
        let batch = self.replay(from.name.as_str(), range, false).await?;

        let found = batch.records.iter().find(|(offset, _)| *offset == place.1);
        found.map(|(_, record)| record.to_record()).ok_or_else(|| {
            let why = match batch.skipped {
                _ if place.1 >= batch.hwm => "does not exist",
                0 => "is done, or in flight",
                _ => "is damaged",
            };
            let message = format!("{} {why}", record_name(from, place));
            refused(
                message,
                "narad peek --ready shows the records that can go back",
            )
        })
    }

    /// The topic that a dead letter goes back to, and the produce that stores it there.
    fn way_back(
        &self,
        from: &Topic,
        place: RecordPosition,
        letter: Record,
    ) -> Result<(String, ParsedProduceRequest), WireFault> {
        let state = self.ctx().applied_metadata();
        let sources = batch::dead_letter_sources(&state, from);
        let to = source_topic(&letter, &sources).ok_or_else(|| {
            let record = record_name(from, place);
            let message = format!("{record} names no topic that sends its dead letters there");
            refused(
                message,
                "narad topic redrive --to sends dead letters to any topic",
            )
        })?;

        let (partitions, skips_delay) = batch::partitions_and_delay(&state, from, to);
        let outgoing = RedriveRecord::new(letter, to, partitions, skips_delay);
        let record = outgoing.record.late_for(batch::replaces_jobs(&state, to));
        let records = [record.as_ref()].into_iter().collect();
        let request = ParsedProduceRequest::new(
            to.into(),
            records,
            outgoing.partition,
            outgoing.needs_hand_over.into(),
        );
        Ok((to.into(), request?))
    }

    /// Acks a dead letter that is stored in `to`. No failure is one that clients repeat, which
    /// would store it twice.
    async fn ack_dead_letter(
        &self,
        from: &Topic,
        place: RecordPosition,
        to: &str,
    ) -> Result<(), WireFault> {
        let action = JobAction::Discard;
        let by = String::new();
        let ack = QueueCommand::Settle { place, action, by };
        match self.send_command_to_owner(from, place.0, ack).await {
            Err(fault) if fault.subcode() != Some(Subcode::DoneAlready) => {
                let record = record_name(from, place);
                let why = fault.message;
                let message = format!(
                    "{record} is stored in {to}, but may still be a dead letter too: {why}"
                );
                Err(WireFault::new(ErrorCode::UnknownOutcome, message)
                    .hint("discard it; sending it back again would store it twice"))
            }
            _ => Ok(()),
        }
    }
}
