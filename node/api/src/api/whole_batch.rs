//! A produce with one result for all of its records, which are checked before any is stored.

use super::Api;
use super::disk_wait::Patience;
use super::records::ParsedProduceRequest;
use narad_base::faults::{self, Quantity};
use narad_core::access::Operation;
use narad_core::ids::PartitionIndex;
use narad_core::meta::Topic;
use narad_core::record::Sender;
use narad_shard::placed::ProducedRecordOutcome;
use narad_shard::produce::{check_named_partition, check_record_size, ordered_partition};
use narad_storage::RecordRef;
use narad_wire::error::{ErrorCode, WireFault};
use narad_wire::limits::BATCH_MAX_BYTES;

/// A new record that may name its own partition.
pub(crate) struct BatchMessage {
    pub(crate) partition: Option<PartitionIndex>,
    pub(crate) key: Option<Vec<u8>>,
    pub(crate) value: Vec<u8>,
}

impl BatchMessage {
    fn record(&self) -> RecordRef<'_> {
        RecordRef {
            key: self.key.as_deref(),
            value: &self.value,
            ..RecordRef::default()
        }
    }

    /// Finds what a shard would refuse only while it stores the other records.
    fn check(&self, topic: &Topic) -> Result<(), WireFault> {
        let key = self.key.as_deref();
        check_named_partition(topic, self.partition)?;
        check_record_size(topic, key, &self.value)?;

        if topic.settings.ordered {
            ordered_partition(topic, key, self.partition, Sender::Producer)?;
        }
        Ok(())
    }
}

impl Api {
    /// Succeeds once every message is durable. If one is invalid, none is stored. A failure that
    /// may have left some of them stored is an unknown outcome.
    pub(crate) async fn produce_whole_batch(
        &self,
        topic: &str,
        mut messages: Vec<BatchMessage>,
        patience: Patience<'_>,
    ) -> Result<(), WireFault> {
        self.check_whole_batch(topic, &mut messages).await?;

        // A produce names at most one partition, so each that is named takes its own.
        let mut may_have_stored = false;
        while let Some(&BatchMessage { partition, .. }) = messages.first() {
            let mut records = Vec::new();
            for message in &messages {
                if message.partition == partition {
                    records.push(message.record());
                }
            }
            let hops = 0;
            let request = ParsedProduceRequest::new(topic.into(), records, partition, hops)?;
            messages.retain(|message| message.partition != partition);

            // Once a part is stored, refusing the rest would only bring that part again.
            let patience = (!may_have_stored).then_some(patience);
            let outcomes = match self.produce(request, patience).await {
                Ok(outcomes) => outcomes,
                Err(fault) => vec![ProducedRecordOutcome::Refused(fault.into())],
            };
            may_have_stored |= outcomes.iter().any(may_be_stored);

            for outcome in outcomes {
                match outcome {
                    ProducedRecordOutcome::Refused(fault) if may_have_stored => {
                        return Err(partly_stored(&fault));
                    }
                    ProducedRecordOutcome::Refused(fault) => return Err(*fault),
                    ProducedRecordOutcome::Committed { .. } | ProducedRecordOutcome::Accepted => {}
                }
            }
        }

        Ok(())
    }

    async fn check_whole_batch(
        &self,
        topic: &str,
        messages: &mut [BatchMessage],
    ) -> Result<(), WireFault> {
        let _permit = self.enter(Operation::Produce, topic).await?;

        let mut highest_partition = None;
        let mut total_bytes = 0;
        for message in &*messages {
            highest_partition = highest_partition.max(message.partition);
            total_bytes += message.record().bytes();
        }
        faults::check_size_limit(Quantity::BATCH_BYTES, total_bytes, BATCH_MAX_BYTES)?;

        let topic = self.shard().resolve_topic(topic, highest_partition).await?;
        for (index, message) in messages.iter_mut().enumerate() {
            message.check(&topic).map_err(|fault| WireFault {
                message: format!("message {index}: {}", fault.message),
                ..fault
            })?;

            // The key leads to the same partition, and only a single produce keeps its order.
            if topic.settings.ordered {
                message.partition = None;
            }
        }

        Ok(())
    }
}

fn may_be_stored(outcome: &ProducedRecordOutcome) -> bool {
    match outcome {
        ProducedRecordOutcome::Committed { .. } | ProducedRecordOutcome::Accepted => true,
        ProducedRecordOutcome::Refused(fault) => {
            matches!(fault.code, ErrorCode::UnknownOutcome | ErrorCode::Timeout)
        }
    }
}

fn partly_stored(cause: &WireFault) -> WireFault {
    let message = format!("a part of the batch may be stored: {}", cause.message);
    WireFault::new(ErrorCode::UnknownOutcome, message)
        .hint("send it again; consumers may then get some of its messages twice")
}
