//! `DeleteMessage` and `ChangeMessageVisibility`, of one message or of a batch.

use super::receive::{SQS_CONSUMER_NAME, visibility_to_lease_ms, wait_for_lease_expiry};
use super::{Done, SqsCall, error};
use narad_base::clock::wall_ms;
use narad_base::messages::{LeaseRef, Settle};
use narad_base::metrics::Call as Counted;
use narad_core::access::Operation;
use narad_core::meta::Topic;
use narad_sqs::answer::Answer;
use narad_sqs::error::{Error, Kind};
use narad_sqs::handles::Receipt;
use narad_sqs::limits::VISIBILITY_S;
use narad_sqs::params::Params;
use narad_sqs::request::Action;
use narad_wire::error::{ErrorCode, WireFault};

const HANDLE: &str = "ReceiptHandle";
const TIMEOUT: &str = "VisibilityTimeout";

/// A requested delete or visibility change of one message.
struct MessageChange<'a> {
    handle: &'a str,
    lease: LeaseRef,
    how: Settle,
}

impl<'a> MessageChange<'a> {
    fn read(params: Params<'a>, topic: &Topic, action: Action) -> Result<Self, Error> {
        let handle = params.required(HANDLE)?;
        let receipt = Receipt::read(handle, topic.id)?;
        let age_s = receipt.age_ms(wall_ms()) / 1_000;

        let how = if matches!(action, Action::DeleteMessage | Action::DeleteMessageBatch) {
            // Before the original visibility timeout ends, a stale lease can only mean that this
            // delete is a repeat.
            let may_have_expired = age_s >= receipt.visibility_s.into();
            if topic.settings.ordered && may_have_expired {
                Settle::AckInTime
            } else {
                Settle::Ack
            }
        } else {
            let seconds = params
                .number(TIMEOUT, VISIBILITY_S)?
                .ok_or_else(|| Error::missing(TIMEOUT))?;
            if seconds > 0 && age_s + u64::from(seconds) > u64::from(*VISIBILITY_S.end()) {
                return Err(Error::invalid(
                    TIMEOUT,
                    &seconds.to_string(),
                    "a message is hidden for at most 12 hours from its receive",
                ));
            }

            // Unlike a nack, extending the lease keeps the receipt handle valid for a later
            // `DeleteMessage`.
            Settle::Extend {
                visibility_ms: visibility_to_lease_ms(seconds).into(),
            }
        };

        let Receipt {
            partition,
            offset,
            nonce,
            ..
        } = receipt;
        let lease = LeaseRef {
            partition,
            offset,
            nonce,
        };
        Ok(Self { handle, lease, how })
    }

    fn outcome(&self, settled: Result<(), WireFault>) -> Result<(), Error> {
        let Err(fault) = settled else {
            return Ok(());
        };
        // Client frameworks match on these two error texts.
        let reason = match (fault.code, self.how) {
            (ErrorCode::StaleLease, Settle::Ack) => return Ok(()),
            (ErrorCode::StaleLease, Settle::AckInTime) => "The receipt handle has expired",
            (ErrorCode::StaleLease, _) => {
                "Message does not exist or is not available for visibility timeout change"
            }
            (ErrorCode::UnknownPartition, _) => {
                return Err(
                    Kind::ReceiptHandleIsInvalid.says("It is no receipt handle of this queue.")
                );
            }
            _ => return Err(error(&fault)),
        };
        Err(Error::invalid(HANDLE, self.handle, reason))
    }
}

impl SqsCall<'_> {
    pub(super) async fn delete_or_change_visibility(&self) -> Done {
        let topic = self.topic(Operation::Consume).await?;
        Ok(self
            .settle_each(&topic, &[self.params()])
            .await?
            .into_iter()
            .collect::<Result<(), _>>()?)
    }

    /// `items` holds the entries' name in a form request, and the successful results' name in an
    /// XML response.
    pub(super) async fn delete_or_change_visibility_batch(
        &self,
        answer: &mut Answer,
        items: [&'static str; 2],
    ) -> Done {
        let topic = self.topic(Operation::Consume).await?;
        let (ids, entries): (Vec<_>, Vec<_>) = self.params().entries(items[0])?.into_iter().unzip();
        let outcomes: Vec<_> = ids
            .into_iter()
            .zip(self.settle_each(&topic, &entries).await?)
            .collect();
        Ok(answer.batch(items[1], &outcomes, |_, ()| ())?)
    }

    /// Deletes each entry's message or changes its visibility, and returns an outcome for each.
    async fn settle_each(
        &self,
        topic: &Topic,
        entries: &[Params<'_>],
    ) -> Done<Vec<Result<(), Error>>> {
        let mut outcomes = Vec::with_capacity(entries.len());
        let mut changes = Vec::new();
        for (index, entry) in entries.iter().enumerate() {
            match MessageChange::read(*entry, topic, self.request.action) {
                Ok(change) => {
                    changes.push((index, change));
                    // This is replaced once the lease is settled.
                    outcomes.push(Ok(()));
                }
                Err(error) => outcomes.push(Err(error)),
            }
        }

        // Neighbours that ask for the same thing share one call.
        for run in changes.chunk_by(|change, next| change.1.how == next.1.how) {
            let how = run[0].1.how;
            let leases = run.iter().map(|(_, change)| change.lease).collect();
            let local_only = false;
            let results = self
                .api
                .settle_or_extend_leases(
                    topic.name.as_str(),
                    how.into(),
                    leases,
                    local_only,
                    SQS_CONSUMER_NAME,
                )
                .await;

            let metric = if let Settle::Extend { visibility_ms } = how {
                wait_for_lease_expiry(visibility_ms).await;
                Counted::Extend
            } else {
                Counted::Ack
            };
            self.api.ctx().metrics.count_call(metric, &results);

            for ((index, change), result) in run.iter().zip(results?) {
                outcomes[*index] = change.outcome(result);
            }
        }

        Ok(outcomes)
    }
}
