//! The SQS action `ReceiveMessage`.

use super::{Done, LeaseRecordsFn, SqsCall, attempts};
use crate::api::records::ConsumeCallParams;
use narad_base::clock::wall_ms;
use narad_base::messages::{DeliveredRecord, LeaseRequest, ReplayRange, Settle};
use narad_core::access::Operation;
use narad_core::meta::Topic;
use narad_shard::sleep_ms;
use narad_sqs::answer::Answer;
use narad_sqs::handles::Receipt;
use narad_sqs::limits::{BATCH_MAX, VISIBILITY_S, WAIT_S};
use narad_sqs::message::read_id;
use narad_sqs::received::{Received, Wanted, sort_groups};
use narad_wire::limits::READ_MAX_BYTES;

/// The name under which all SQS clients appear in a topic's list of consumers.
pub(super) const SQS_CONSUMER_NAME: &str = "SQS";
/// Response bytes per message, in addition to its record.
const MESSAGE_COST_BYTES: usize = 256;

/// Converts an SQS visibility timeout to a lease duration. A timeout of 0 becomes the minimum of 1
/// ms, and the response [waits](wait_for_lease_expiry) until that lease has expired.
pub(super) fn visibility_to_lease_ms(visibility_s: u32) -> u32 {
    (visibility_s * 1_000).max(1)
}

pub(super) async fn wait_for_lease_expiry(lease_ms: u64) {
    if lease_ms == 1 {
        sleep_ms(2).await;
    }
}

impl SqsCall<'_> {
    pub(super) async fn receive_message(
        &self,
        answer: &mut Answer,
        lease: impl LeaseRecordsFn,
    ) -> Done {
        let topic = self.topic(Operation::Consume).await?;
        let params = self.params();
        let wanted = Wanted::read(params)?;
        let visibility_s = params.number("VisibilityTimeout", VISIBILITY_S)?;
        let wait_s = params.number("WaitTimeSeconds", WAIT_S)?;

        let request = ConsumeCallParams {
            topic: topic.name.0.clone(),
            until_unreached: false,
            wait_ms: wait_s
                .or(topic.queue.as_ref().map(|queue| queue.wait_s))
                .unwrap_or(0)
                * 1_000,
            consumer: SQS_CONSUMER_NAME.into(),
            options: LeaseRequest {
                max_records: params
                    .number("MaxNumberOfMessages", 1..=BATCH_MAX as u32)?
                    .unwrap_or(1) as usize,
                max_bytes: READ_MAX_BYTES,
                visibility_ms: visibility_s
                    .map_or(topic.settings.visibility_ms as u32, visibility_to_lease_ms),
                runs: true,
                ..LeaseRequest::default()
            },
        };

        // A FIFO receive that repeats an attempt id gets the same messages again.
        let attempt =
            read_id(params, "ReceiveRequestAttemptId")?.filter(|_| topic.settings.ordered);
        let attempt = attempt
            .map(|id| attempts::ReceiveAttemptKey::new(topic.id, self.api.caller.who.user(), id));
        let visibility_ms = request.options.visibility_ms;
        let repeated = match attempt.as_ref().and_then(attempts::find_cached_receive) {
            Some(earlier) => Box::pin(self.repeat(&topic, earlier, visibility_ms)).await?,
            None => None,
        };

        let (leased, handle_fields) = match repeated {
            Some(repeated) => repeated,
            None => {
                if request.wait_ms == 0 {
                    self.api.await_dispatch_to_owners(&topic).await;
                }
                let (topic_id, leased) = lease(request).await?;
                (leased, (topic_id, wall_ms(), visibility_ms / 1_000))
            }
        };

        let mut messages: Vec<_> = leased
            .iter()
            .map(|delivered| received(delivered, handle_fields))
            .collect();
        if topic.settings.ordered {
            sort_groups(&mut messages);
        }

        answer.reserve(
            leased
                .iter()
                .map(|delivered| delivered.record.bytes() + MESSAGE_COST_BYTES)
                .sum(),
        );
        narad_sqs::received::write(answer, &messages, &topic, &wanted, &self.site);

        if !leased.is_empty() {
            if let Some(key) = attempt {
                attempts::cache_receive_response(key, &leased, handle_fields);
            }
            // With a visibility timeout of 0, the messages must be visible by the time of the
            // answer.
            wait_for_lease_expiry(visibility_ms.into()).await;
        }
        Ok(())
    }

    /// The messages of an earlier receive with the same attempt id, with their visibility timeout
    /// restarted, unless one of them has been deleted or received again.
    async fn repeat(
        &self,
        topic: &Topic,
        earlier: attempts::CachedSqsReceive,
        visibility_ms: u32,
    ) -> Done<Option<(Vec<DeliveredRecord>, attempts::SharedReceiptHandleFields)>> {
        let name = topic.name.as_str();
        let how = Settle::Extend {
            visibility_ms: visibility_ms.into(),
        };
        let leases = earlier.leases.iter().map(|(lease, ..)| *lease).collect();
        let local_only = false;
        let results = self
            .api
            .settle_or_extend_leases(name, how.into(), leases, local_only, SQS_CONSUMER_NAME)
            .await?;

        // The cache holds only the leases, so the records are read again.
        let mut leased = Vec::new();
        for ((lease, deliveries, first), result) in earlier.leases.into_iter().zip(results) {
            match result {
                Err(fault) if fault.code == narad_wire::error::ErrorCode::StaleLease => {
                    return Ok(None);
                }
                other => other?,
            }

            // The first read reserves the memory for the whole response.
            let range = ReplayRange {
                max_bytes: READ_MAX_BYTES,
                ..ReplayRange::single_record((lease.partition, lease.offset))
            };
            let batch = self.api.replay(name, range, local_only).await?;
            leased.extend(
                batch
                    .records
                    .into_iter()
                    .map(|(_, record)| DeliveredRecord {
                        lease,
                        record,
                        deliveries,
                        alone: false,
                        first,
                    }),
            );
        }

        Ok(Some((leased, earlier.handle_fields)))
    }
}

fn received(
    delivered: &DeliveredRecord,
    (topic, received, visibility_s): attempts::SharedReceiptHandleFields,
) -> Received<'_> {
    Received {
        record: delivered.record.get(),
        receipt: Receipt {
            topic,
            partition: delivered.lease.partition,
            offset: delivered.lease.offset,
            nonce: delivered.lease.nonce,
            received,
            visibility_s,
        },
        deliveries: delivered.deliveries,
        first_delivered: delivered.first,
    }
}
