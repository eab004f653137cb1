//! The actions of Amazon SQS. They only translate between [`narad_sqs`] and [`crate::api`].

mod attempts;
mod queues;
mod receive;
mod send;
mod settle;
mod tasks;

use crate::api::Api;
use crate::api::disk_wait::ClientSocket;
use crate::api::records::ConsumeCallParams;
use narad_base::faults::refusal::refusal_of;
use narad_base::messages::DeliveredRecord;
use narad_core::access::Operation;
use narad_core::ids::TopicId;
use narad_core::meta::{Refusal, Topic};
use narad_sqs::answer::Answer;
use narad_sqs::error::{Error, Kind};
use narad_sqs::names::Site;
use narad_sqs::params::Params;
use narad_sqs::request::{Action, Request};
use narad_wire::error::{ErrorCode, Subcode, WireFault};
use std::sync::Arc;

/// The error with which an SQS request fails.
pub(crate) struct SqsCallError(pub(crate) Error);

type Done<T = ()> = Result<T, SqsCallError>;

impl From<Error> for SqsCallError {
    fn from(error: Error) -> Self {
        Self(error)
    }
}

impl From<WireFault> for SqsCallError {
    fn from(fault: WireFault) -> Self {
        Self(error(&fault))
    }
}

/// Converts a fault to an SQS error. Transient errors get a status above 500, which every SDK
/// retries.
fn error(fault: &WireFault) -> Error {
    use ErrorCode as C;
    let is_quota = matches!(
        fault.subcode(),
        Some(Subcode::QuotaBytes | Subcode::DedupIds)
    ) || matches!(refusal_of(fault), Some(Refusal::OverQuota { .. }));

    let kind = match (fault.subcode(), fault.code) {
        (Some(Subcode::NoLogin), _) => {
            let message = "This cluster needs signed calls. An administrator can make a key: narad user add NAME GRANT --access-key";
            return Kind::MissingAuthenticationToken.says(message);
        }
        (Some(Subcode::WrongSecret | Subcode::Unconfirmed | Subcode::LoginEnded), _) => {
            Kind::InvalidClientTokenId
        }
        (Some(Subcode::MissingGrant | Subcode::OtherAccount), _) => Kind::AccessDenied,
        (Some(Subcode::TlsRequired), _) => Kind::InvalidSecurity,
        // Some clients match on this exact message.
        (_, C::UnknownTopic) => {
            return Kind::QueueDoesNotExist.says("The specified queue does not exist.");
        }
        (_, C::TopicExists) => Kind::QueueNameExists,
        (_, C::Invalid | C::TooLarge | C::UnknownPartition | C::StaleLease) => {
            Kind::InvalidParameterValue
        }
        (_, C::Refused) if is_quota => Kind::OverLimit,
        (_, C::Refused | C::Unsupported) => Kind::UnsupportedOperation,
        (_, C::Ok | C::Internal | C::Corrupt | C::UnknownOutcome | C::Timeout) => {
            Kind::InternalError
        }
        (
            _,
            C::Busy
            | C::Unavailable
            | C::NotLeader
            | C::NotMember
            | C::ShuttingDown
            | C::DiskFull
            | C::NotOwner
            | C::Frozen
            | C::Closed
            | C::Dead,
        ) => Kind::ServiceUnavailable,
    };

    match fault.hint.as_str() {
        "" => kind.says(&fault.message),
        hint => kind.says(format!("{}; {hint}", fault.message)),
    }
}

/// A callback that leases records for an SQS client that is still connected, and returns them with
/// their topic's id.
pub(crate) trait LeaseRecordsFn:
    AsyncFnOnce(ConsumeCallParams) -> Result<(TopicId, Vec<DeliveredRecord>), WireFault>
{
}

impl<F: AsyncFnOnce(ConsumeCallParams) -> Result<(TopicId, Vec<DeliveredRecord>), WireFault>>
    LeaseRecordsFn for F
{
}

/// One SQS request.
pub(crate) struct SqsCall<'a> {
    pub(crate) api: &'a Api,
    pub(crate) request: &'a Request<'a>,
    pub(crate) site: Site<'a>,
    /// The request's X-Ray header.
    pub(crate) trace: Option<&'a str>,
    pub(crate) socket: &'a dyn ClientSocket,
}

impl SqsCall<'_> {
    /// Runs the requested SQS action, and writes its response.
    pub(crate) async fn run_action(&self, answer: &mut Answer, lease: impl LeaseRecordsFn) -> Done {
        use Action as A;
        match self.request.action {
            A::SendMessage => self.send_message(answer).await,
            A::SendMessageBatch => self.send_message_batch(answer).await,
            A::ReceiveMessage => self.receive_message(answer, lease).await,
            A::DeleteMessage | A::ChangeMessageVisibility => {
                self.delete_or_change_visibility().await
            }
            A::DeleteMessageBatch => {
                self.delete_or_change_visibility_batch(
                    answer,
                    [
                        "DeleteMessageBatchRequestEntry",
                        "DeleteMessageBatchResultEntry",
                    ],
                )
                .await
            }
            A::ChangeMessageVisibilityBatch => {
                self.delete_or_change_visibility_batch(
                    answer,
                    [
                        "ChangeMessageVisibilityBatchRequestEntry",
                        "ChangeMessageVisibilityBatchResultEntry",
                    ],
                )
                .await
            }
            // Box the management actions, so that the future of every message action stays small.
            A::CreateQueue => Box::pin(self.create_queue(answer)).await,
            A::GetQueueUrl => Box::pin(self.get_queue_url(answer)).await,
            A::ListQueues => Box::pin(self.list_queues(answer)).await,
            A::ListDeadLetterSourceQueues => Box::pin(self.list_dead_letter_sources(answer)).await,
            A::DeleteQueue => Box::pin(self.delete_queue()).await,
            A::PurgeQueue => Box::pin(self.purge_queue()).await,
            A::GetQueueAttributes => Box::pin(self.get_queue_attributes(answer)).await,
            A::ListQueueTags => Box::pin(self.list_queue_tags(answer)).await,
            A::SetQueueAttributes => Box::pin(self.set_queue_attributes()).await,
            A::TagQueue => Box::pin(self.tag_queue()).await,
            A::UntagQueue => Box::pin(self.untag_queue()).await,
            A::AddPermission => Box::pin(self.add_permission()).await,
            A::RemovePermission => Box::pin(self.remove_permission()).await,
            A::StartMessageMoveTask => Box::pin(self.start_message_move_task(answer)).await,
            A::ListMessageMoveTasks => Box::pin(self.list_message_move_tasks(answer)).await,
            A::CancelMessageMoveTask => Box::pin(self.cancel_message_move_task(answer)).await,
        }
    }

    fn params(&self) -> Params<'_> {
        self.request.params()
    }

    /// Looks up the request's queue, and authorises the caller for the operation.
    async fn topic(&self, operation: Operation) -> Done<Arc<Topic>> {
        Ok(self
            .api
            .authorize_and_get_topic(operation, self.request.queue()?)
            .await?)
    }
}
