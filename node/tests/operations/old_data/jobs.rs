//! Jobs in every state that a node keeps. One release leaves them, and another must go on with
//! them.
//!
//! Archives hold what [`Jobs::leave`] wrote at their time, so a new state needs a check that older
//! archives skip.

use crate::support::{Node, wait_for};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// Each has one partition.
pub(crate) const TOPICS: [&str; 4] = ["jobs", "dead", "ordered", "queue.fifo"];
const QUEUE_URL: &str = "/000000000000/queue.fifo";

/// What the clients of the first release know.
#[derive(Serialize, Deserialize)]
pub(crate) struct Jobs {
    /// The records of each topic, as they were read back.
    records: [Vec<Value>; TOPICS.len()],
    lease: Value,
    ordered_lease: Value,
    message: Value,
    attributes: Value,
}

/// The lines of JSON that a request below `/v1/topics` is answered with.
pub(super) fn call(node: &Node, method: &str, path: &str, body: &str) -> Vec<Value> {
    let path = format!("/v1/topics{path}");
    let (status, body) = node.send(method, &path, "", body).unwrap();
    assert!((200..=204).contains(&status), "{path}: {status} {body}");
    let values = serde_json::Deserializer::from_str(&body).into_iter();
    values.map(Result::unwrap).collect()
}

pub(super) fn post(node: &Node, path: &str, body: &Value) {
    call(node, "POST", path, &body.to_string());
}

pub(super) fn stored(node: &Node, topic: &str) -> Vec<Value> {
    let path = format!("/{topic}/records?partition=0&offset=0");
    call(node, "GET", &path, "")
}

/// Leases the next record, which must be this one, for the longest time.
pub(super) fn lease(node: &Node, topic: &str, payload: &str) -> Value {
    let path = format!("/{topic}/leases?max=1&visibility=12h");
    let record = wait_for(payload, || call(node, "POST", &path, "").pop());
    assert_eq!(record["payload"], payload, "{record}");
    record
}

fn sqs(node: &Node, action: &str, mut body: Value) -> Value {
    if action != "CreateQueue" {
        body["QueueUrl"] = QUEUE_URL.into();
    }
    let head =
        format!("Content-Type: application/x-amz-json-1.0\r\nX-Amz-Target: AmazonSQS.{action}\r\n");
    let (status, body) = node.send("POST", "/", &head, &body.to_string()).unwrap();
    assert_eq!(status, 200, "{action}: {body}");
    serde_json::from_str(&body).unwrap_or_default()
}

fn send(node: &Node, group: &str, body: &str) {
    let attributes = json!({"price": {"DataType": "Number.euro", "StringValue": "12"}});
    let message =
        json!({"MessageGroupId": group, "MessageBody": body, "MessageAttributes": attributes});
    sqs(node, "SendMessage", message);
}

/// Receives the next message, which must be this one.
fn receive(node: &Node, body: &str) -> Value {
    let message = wait_for(body, || {
        let answer = sqs(
            node,
            "ReceiveMessage",
            json!({"MessageAttributeNames": ["All"]}),
        );
        answer["Messages"].get(0).cloned()
    });
    assert_eq!(message["Body"], body);
    assert_eq!(
        message["MessageAttributes"]["price"]["DataType"],
        "Number.euro"
    );
    message
}

fn attributes(node: &Node) -> Value {
    let names = [
        "FifoQueue",
        "ContentBasedDeduplication",
        "VisibilityTimeout",
        "CreatedTimestamp",
    ];
    sqs(node, "GetQueueAttributes", json!({"AttributeNames": names}))
}

pub(crate) fn create_topics(node: &Node) {
    for topic in [
        json!({"name": "dead", "partitions": 1}),
        json!({"name": "jobs", "partitions": 1, "max_deliveries": 2, "dead_letter": "dead", "dedup_window_ms": 86_400_000}),
        json!({"name": "ordered", "partitions": 1, "ordered": true}),
    ] {
        post(node, "", &topic);
    }
    let attributes = json!({"FifoQueue": "true", "ContentBasedDeduplication": "true", "VisibilityTimeout": "43200"});
    let queue =
        json!({"QueueName": "queue.fifo", "Attributes": attributes, "tags": {"team": "shop"}});
    sqs(node, "CreateQueue", queue);
    // The five minutes of SQS could pass on a busy machine.
    call(
        node,
        "PATCH",
        "/queue.fifo",
        r#"{"dedup_window_ms": 86400000}"#,
    );
}

/// Waits until `owner` serves the topics, and moves them there if it must.
pub(crate) fn gather(node: &Node, topics: &[&str], owner: &str) {
    for topic in topics {
        wait_for(&format!("{topic} is at {owner}"), || {
            let now = &node.get(&format!("/v1/topics/{topic}"))?["partitions"][0];
            if now["owner"] != owner && now["target"] == "" {
                // Refused while the node still has an old copy.
                let order = ["cluster", "move", &format!("{topic}/0"), "--to", owner];
                let _ = crate::narad(&node.addr(), &order).output();
            }
            (now["owner"] == owner && now["known"] == true).then_some(())
        });
    }
}

impl Jobs {
    /// `node` owns the topics.
    pub(crate) fn leave(node: &Node) -> Self {
        post(
            node,
            "/jobs/records",
            &json!([{"payload": "fatal", "headers": {"trace": "1"}}]),
        );
        for _ in 0..2 {
            post(
                node,
                "/jobs/nacks?delay=0&reason=broken",
                &lease(node, "jobs", "fatal"),
            );
        }

        let records = json!([
            {"payload": "held"},
            {"payload": "abandoned"},
            {"payload": "acked", "dedup_id": "invoice-7"},
            {"payload": "retried"},
            {"payload": "delayed", "delay": "1d"},
            {"payload": "waiting", "key": "ann", "headers": {"trace": "größe", "empty": ""}},
        ]);
        post(node, "/jobs/records", &records);

        let held = lease(node, "jobs", "held");
        lease(node, "jobs", "abandoned");
        post(node, "/jobs/acks", &lease(node, "jobs", "acked"));
        post(
            node,
            "/jobs/nacks?delay=6h",
            &lease(node, "jobs", "retried"),
        );

        for (key, payload) in [("ann", "ann 1"), ("ann", "ann 2"), ("bob", "bob 1")] {
            post(
                node,
                "/ordered/records",
                &json!({"key": key, "payload": payload}),
            );
            send(node, key, payload);
        }

        wait_for("the dead letter", || stored(node, "dead").pop());
        Self {
            records: TOPICS.map(|topic| stored(node, topic)),
            lease: held,
            ordered_lease: lease(node, "ordered", "ann 1"),
            message: receive(node, "ann 1"),
            attributes: attributes(node),
        }
    }

    /// Within hours of [`Self::leave`], through any node.
    pub(crate) fn go_on(&self, node: &Node) {
        for (topic, before) in TOPICS.iter().zip(&self.records) {
            let now = stored(node, topic);
            assert_eq!(now.len(), before.len(), "{now:?}");
            for (now, before) in now.iter().zip(before) {
                // A later release may show more fields.
                for (field, value) in before.as_object().unwrap() {
                    assert_eq!(&now[field], value, "{field} of {now}");
                }
            }
        }
        // The records before it are done, held or not due.
        let waiting = lease(node, "jobs", "waiting");
        assert_eq!(waiting["headers"]["trace"], "größe");
        let records = json!([
            {"payload": "repeat", "dedup_id": "invoice-7"},
            {"payload": "new", "dedup_id": "invoice-8"},
        ]);
        post(node, "/jobs/records", &records);
        post(
            node,
            "/jobs/acks",
            &json!([self.lease, waiting, lease(node, "jobs", "new")]),
        );

        lease(node, "ordered", "bob 1");
        post(node, "/ordered/acks", &self.ordered_lease);
        lease(node, "ordered", "ann 2");

        assert_eq!(attributes(node), self.attributes);
        assert_eq!(
            sqs(node, "ListQueueTags", json!({}))["Tags"]["team"],
            "shop"
        );
        receive(node, "bob 1");
        sqs(
            node,
            "DeleteMessage",
            json!({"ReceiptHandle": self.message["ReceiptHandle"]}),
        );
        receive(node, "ann 2");
        // A repeat, whatever its group is.
        send(node, "eve", "ann 1");
        send(node, "eve", "eve 1");
        receive(node, "eve 1");
    }
}

/// Days after [`Jobs::go_on`], what waited for its time comes with its count.
pub(crate) fn assert_due(node: &Node) {
    let mut counts = serde_json::Map::new();
    wait_for("three records are due", || {
        for record in call(node, "POST", "/jobs/leases", "") {
            post(node, "/jobs/acks", &record);
            let payload = record["payload"].as_str().unwrap();
            counts.insert(payload.into(), record["deliveries"].clone());
        }
        (counts.len() >= 3).then_some(())
    });
    assert_eq!(
        Value::from(counts),
        json!({"abandoned": 2, "retried": 2, "delayed": 1})
    );
}
