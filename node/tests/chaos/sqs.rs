//! The load's calls to SQS. They go into the same history as the others, so the same checks judge
//! them.

use crate::setup::{Client, PORT, SQS_QUEUE};
use narad_core::ids::TopicId;
use narad_sqs::handles::Receipt;
use narad_wire::client::calls::Settle;
use narad_wire::client::{Lease, Record};
use rand::prelude::*;
use serde_json::{Value, json};

pub(crate) const SENT: &str = "sqs: sent";
pub(crate) const DELETED: &str = "sqs: deleted in time";

/// One attempt at one of the client's nodes, with the client's deadline.
async fn call(client: &Client, action: &str, mut request: Value) -> Option<Value> {
    let addr = client.options().servers.choose(&mut rand::rng())?;
    let url = format!("http://{}:{}/", addr.split_once(':')?.0, PORT + 2);
    if action != "CreateQueue" {
        request["QueueUrl"] = format!("{url}000000000000/{SQS_QUEUE}").into();
    }
    let config = ureq::Agent::config_builder()
        .proxy(None)
        .timeout_global(Some(client.options().deadline));
    let post = config
        .build()
        .new_agent()
        .post(url)
        .content_type("application/x-amz-json-1.0")
        .header("X-Amz-Target", format!("AmazonSQS.{action}"));
    let exchange = move || post.send(request.to_string())?.body_mut().read_to_vec();
    let answer = tokio::task::spawn_blocking(exchange).await.unwrap().ok()?;
    Some(serde_json::from_slice(&answer).unwrap())
}

/// Says of each entry whether the answer calls it successful.
async fn batch(client: &Client, action: &str, mut entries: Vec<Value>) -> Vec<bool> {
    for (nth, entry) in entries.iter_mut().enumerate() {
        entry["Id"] = nth.to_string().into();
    }
    let answer = call(client, action, json!({ "Entries": entries })).await;
    let answer = answer.unwrap_or_default();
    let good = || answer["Successful"].as_array().into_iter().flatten();
    let is_good = |entry: &Value| good().any(|successful| successful["Id"] == entry["Id"]);
    entries.iter().map(is_good).collect()
}

/// Rounded up, so that no check expects more of a node than it was asked for.
fn seconds(ms: impl Into<u64>) -> u64 {
    ms.into().div_ceil(1_000)
}

pub(crate) async fn create(client: &Client) {
    call(client, "CreateQueue", json!({ "QueueName": SQS_QUEUE })).await;
}

pub(crate) async fn send(client: &Client, records: &[Record]) -> Vec<bool> {
    let entry = |record: &Record| {
        json!({
            "MessageBody": str::from_utf8(&record.value).unwrap(),
            "DelaySeconds": seconds(record.extras.as_ref().fields().delay_ms),
        })
    };
    batch(
        client,
        "SendMessageBatch",
        records.iter().map(entry).collect(),
    )
    .await
}

/// Each message with the lease in its handle, which tells its place, and that handle.
pub(crate) async fn receive(
    client: &Client,
    topic: u64,
    visibility_ms: u32,
) -> Option<Vec<(Record, Lease, String)>> {
    let mut request = json!({ "MaxNumberOfMessages": 10, "WaitTimeSeconds": 1 });
    if visibility_ms > 0 {
        request["VisibilityTimeout"] = seconds(visibility_ms).into();
    }
    let answer = call(client, "ReceiveMessage", request).await?;
    let read = |message: &Value| {
        let [body, handle] = ["Body", "ReceiptHandle"].map(|name| message[name].as_str().unwrap());
        let receipt = Receipt::read(handle, TopicId(topic)).unwrap();
        let lease = Lease {
            partition: receipt.partition,
            offset: receipt.offset,
            nonce: receipt.nonce,
        };
        (Record::new(body), lease, handle.to_owned())
    };
    let messages = answer["Messages"].as_array().into_iter().flatten();
    Some(messages.map(read).collect())
}

pub(crate) async fn settle(
    client: &Client,
    handles: impl Iterator<Item = &String>,
    how: Settle,
) -> Vec<bool> {
    let mut entries: Vec<_> = handles
        .map(|handle| json!({ "ReceiptHandle": handle }))
        .collect();
    let (Settle::Nack { delay_ms: ms } | Settle::Extend { visibility_ms: ms }) = how else {
        return batch(client, "DeleteMessageBatch", entries).await;
    };
    for entry in &mut entries {
        entry["VisibilityTimeout"] = seconds(ms).into();
    }
    batch(client, "ChangeMessageVisibilityBatch", entries).await
}
