//! A request for any action of SQS, and the outcome of its response.

use super::Outcome;
use super::http::{Response, framed};
use super::stage::{NEW, SUBJECT, Stage};
use narad_core::ids::{Nonce, Offset, PartitionIndex, TopicId, WallMs};
use narad_sqs::handles::{Receipt, task_handle};
use narad_sqs::request::Action;
use serde_json::json;
use std::time::UNIX_EPOCH;

/// An action ignores the parameters that it does not take, so most get the same.
pub(super) fn request(action: Action, stage: &Stage) -> Vec<u8> {
    let now = UNIX_EPOCH.elapsed().unwrap();
    let receipt = Receipt {
        topic: TopicId(stage.topic_id),
        partition: PartitionIndex(0),
        offset: Offset(0),
        nonce: Nonce(1),
        received: WallMs(now.as_millis() as u64),
        visibility_s: 1,
    };
    let arn = format!("arn:aws:sqs:us-east-1:000000000000:{SUBJECT}");
    let entry = json!({
        "Id": "entry",
        "ReceiptHandle": receipt.handle(),
        "VisibilityTimeout": 1,
        "MessageBody": (action == Action::SendMessageBatch).then_some("JOB"),
    });

    let parameters = json!({
        "QueueUrl": format!("http://narad/000000000000/{SUBJECT}"),
        "QueueName": if action == Action::CreateQueue { NEW } else { SUBJECT },
        "MessageBody": (action == Action::SendMessage).then_some("JOB"),
        "Entries": [entry],
        "ReceiptHandle": receipt.handle(),
        "VisibilityTimeout": 1,
        "AttributeNames": ["All"],
        "Attributes": { "VisibilityTimeout": "31" },
        "Tags": { "team": "mail" },
        "TagKeys": ["team"],
        "Label": "label",
        "AWSAccountIds": ["000000000000"],
        "Actions": ["SendMessage"],
        "SourceArn": arn,
        "TaskHandle": task_handle([1, 1], &arn),
    });

    // An unoptimised serialiser would take seconds for the large jobs.
    let body = parameters.to_string().replacen("JOB", &stage.job, 1);
    let headers = format!("X-Amz-Target: AmazonSQS.{}\r\n", action.name());
    framed("POST /", &headers, &body)
}

pub(super) fn outcome(action: Action, (status, body): Response) -> Outcome {
    if status < 300 {
        return Outcome::Answered;
    }

    let failure: serde_json::Value = serde_json::from_str(&body).unwrap();
    let code = failure["__type"]
        .as_str()
        .unwrap()
        .rsplit('#')
        .next()
        .unwrap();
    let is_invalid = ["Invalid", "Missing", "DoesNotExist"]
        .iter()
        .any(|word| code.contains(word));

    // SQS has no code of its own for a lease that has ended, as the one in these requests has.
    match is_invalid && action != Action::ChangeMessageVisibility {
        true => Outcome::Invalid(code.into()),
        false => Outcome::Refused(code.into()),
    }
}
