//! The SQS actions `SendMessage` and `SendMessageBatch`.

use super::{Done, SqsCall, error};
use crate::api::disk_wait::Patience;
use crate::api::records::ParsedProduceRequest;
use narad_base::messages::commands::RecordPosition;
use narad_base::metrics::Call as Counted;
use narad_core::access::Operation;
use narad_core::meta::Topic;
use narad_core::overload::CallTimeout;
use narad_shard::placed::ProducedRecordOutcome;
use narad_sqs::answer::Answer;
use narad_sqs::error::{Error, Kind};
use narad_sqs::handles::uuid;
use narad_sqs::limits::MESSAGE_MAX_BYTES;
use narad_sqs::message::{Message, check_fifo};

/// Estimated bytes per message in a batch response.
const ENTRY_BYTES: usize = 128;

/// The result of successfully sending one SQS message.
struct Sent<'a> {
    message: Message<'a>,
    id: String,
    body_digest: String,
    /// The message's position in the log; set only in a FIFO queue.
    place: Option<RecordPosition>,
}

impl Sent<'_> {
    fn write(answer: &mut Answer, sent: &Self) {
        sent.message
            .write_sent(answer, &sent.id, &sent.body_digest, sent.place);
    }
}

impl SqsCall<'_> {
    pub(super) async fn send_message(&self, answer: &mut Answer) -> Done {
        let topic = self.topic(Operation::Produce).await?;
        check_fifo(self.params(), &topic)?;
        let message = Message::read(self.params(), &topic)?.check_size(&topic)?;
        for sent in self.store(&topic, vec![Ok(message)]).await? {
            Sent::write(answer, &sent?);
        }
        Ok(())
    }

    pub(super) async fn send_message_batch(&self, answer: &mut Answer) -> Done {
        let topic = self.topic(Operation::Produce).await?;
        let (ids, entries): (Vec<_>, Vec<_>) = self
            .params()
            .entries("SendMessageBatchRequestEntry")?
            .into_iter()
            .unzip();

        // A missing FIFO parameter fails the whole batch, unlike other errors of an entry.
        for entry in &entries {
            check_fifo(*entry, &topic)
                .map_err(|error| Kind::InvalidParameterValue.says(error.message))?;
        }

        let messages: Vec<_> = entries
            .into_iter()
            .map(|entry| Message::read(entry, &topic))
            .collect();
        let bytes: usize = messages.iter().flatten().map(Message::bytes).sum();
        if bytes > MESSAGE_MAX_BYTES {
            let message = format!("A batch has at most {MESSAGE_MAX_BYTES} bytes, not {bytes}.");
            return Err(Kind::BatchRequestTooLong.says(message).into());
        }

        let messages = messages
            .into_iter()
            .map(|message| message?.check_size(&topic));
        let outcomes: Vec<_> = ids
            .into_iter()
            .zip(self.store(&topic, messages.collect()).await?)
            .collect();

        answer.reserve(outcomes.len() * ENTRY_BYTES);
        Ok(answer.batch("SendMessageBatchResultEntry", &outcomes, Sent::write)?)
    }

    /// Stores the valid messages in one batch, and returns an outcome for every message, valid or
    /// not.
    async fn store<'a>(
        &self,
        topic: &Topic,
        messages: Vec<Result<Message<'a>, Error>>,
    ) -> Done<Vec<Result<Sent<'a>, Error>>> {
        let bodies: Vec<_> = messages.iter().flatten().map(Message::body).collect();
        let mut digests = narad_sqs::digests::of_bodies(&bodies).into_iter();
        let mut prepare = |message| Sent {
            message,
            id: uuid(rand::random()),
            body_digest: digests.next().expect("each body has a digest"),
            place: None,
        };
        let mut outcomes: Vec<_> = messages
            .into_iter()
            .map(|message| message.map(&mut prepare))
            .collect();

        let name = topic.name.as_str();
        let sender = self.api.caller.who.user();
        let extras: Vec<_> = outcomes
            .iter()
            .flatten()
            .map(|entry| entry.message.extras(&entry.id, sender, self.trace))
            .collect();
        if extras.is_empty() {
            return Ok(outcomes);
        }

        let records = outcomes
            .iter()
            .flatten()
            .zip(&extras)
            .map(|(entry, extras)| entry.message.record(extras));
        let hops = 0;
        let request = ParsedProduceRequest::new(name.into(), records.collect(), None, hops)?;
        let patience = Patience {
            timeout: CallTimeout::Unlimited,
            socket: Some(self.socket),
        };
        let results = self.api.produce(request, Some(patience)).await;
        self.api
            .ctx()
            .metrics
            .count_call(Counted::Produce, &results);

        // Only the valid messages were produced, so only they have a result.
        let valid_outcomes = outcomes.iter_mut().filter(|outcome| outcome.is_ok());
        for (outcome, result) in valid_outcomes.zip(results?) {
            match (result, outcome.as_mut()) {
                (ProducedRecordOutcome::Refused(fault), _) => *outcome = Err(error(&fault)),
                (
                    ProducedRecordOutcome::Committed {
                        partition,
                        offset,
                        is_duplicate,
                    },
                    Ok(sent),
                ) if topic.settings.ordered => {
                    sent.place = Some((partition, offset));
                    // A duplicate is answered with the id of the message that was stored first.
                    if is_duplicate
                        && let Some(id) =
                            Box::pin(self.api.original_id_of_duplicate(name, (partition, offset)))
                                .await?
                    {
                        sent.id = id;
                    }
                }
                (ProducedRecordOutcome::Committed { .. } | ProducedRecordOutcome::Accepted, _) => {}
            }
        }

        Ok(outcomes)
    }
}
