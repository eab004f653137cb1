//! What release 0.12.0 added: jobs in a compacted segment, postponed and rejected ones, and ids
//! that last until done.

use super::jobs::{call, lease, post, stored};
use crate::support::{Node, wait_for};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

pub(crate) const TOPIC: &str = "kept";

/// What the clients of the first release know.
#[derive(Serialize, Deserialize)]
pub(crate) struct OldJobs {
    lease: Value,
}

pub(crate) fn create_topics(node: &Node) {
    post(node, "", &json!({"name": "rejected", "partitions": 1}));
    let topic = json!({
        "name": TOPIC, "partitions": 1, "delete_acked": true, "dedup_until_done": true,
        "max_deliveries": 5, "dead_letter": "rejected",
    });
    post(node, "", &topic);
}

fn settle(node: &Node, how: &str, lease: &Value) {
    let handle = lease["receipt_handle"].as_str().unwrap();
    call(
        node,
        "POST",
        &format!("/kept/{how}&receipt_handle={handle}"),
        "",
    );
}

/// The payloads in a topic's log.
fn payloads(node: &Node, topic: &str) -> Vec<Value> {
    let records = stored(node, topic);
    records
        .iter()
        .map(|record| record["payload"].clone())
        .collect()
}

impl OldJobs {
    /// `node` owns the topic.
    pub(crate) fn leave(node: &Node) -> Self {
        let records = json!([
            {"payload": "held", "dedup_id": "held"},
            {"payload": "postponed"},
            {"payload": "rejected"},
            {"payload": "done", "dedup_id": "done"},
            {"payload": "tomorrow", "delay": "1d"},
            {"payload": "unwanted", "delay": "1d", "dedup_id": "unwanted"},
        ]);
        post(node, "/kept/records", &records);
        let held = lease(node, TOPIC, "held");
        settle(node, "postpone?delay=6h", &lease(node, TOPIC, "postponed"));
        settle(
            node,
            "reject?reason=broken",
            &lease(node, TOPIC, "rejected"),
        );
        post(node, "/kept/acks", &lease(node, TOPIC, "done"));
        wait_for("the dead letter", || stored(node, "rejected").pop());
        crate::run(&node.addr(), "produce kept --count 100 --size 180KiB");
        crate::run(&node.addr(), "consume kept --follow --count 100");
        wait_for("the log is compacted", || {
            let partition = &node.get("/v1/topics/kept")?["partitions"][0];
            (partition["bytes"].as_u64()? < 64 << 10).then_some(())
        });
        Self { lease: held }
    }

    /// Within hours of [`Self::leave`], through any node.
    pub(crate) fn go_on(&self, node: &Node) {
        let kept = ["held", "postponed", "tomorrow", "unwanted"];
        assert_eq!(payloads(node, TOPIC), kept);
        assert_eq!(payloads(node, "rejected"), ["rejected"]);
        let records = json!([
            {"payload": "repeat", "dedup_id": "held"},
            {"payload": "again", "dedup_id": "done"},
        ]);
        post(node, "/kept/records", &records);
        let again = lease(node, TOPIC, "again");
        post(node, "/kept/acks", &json!([self.lease, again]));
        call(node, "POST", "/kept/cancel?dedup_id=unwanted", "");
    }
}

/// Days after [`OldJobs::go_on`], the jobs that waited come for their first counted delivery.
pub(crate) fn assert_due(node: &Node) {
    for payload in ["postponed", "tomorrow"] {
        assert_eq!(lease(node, TOPIC, payload)["deliveries"], 1);
    }
    assert_eq!(call(node, "POST", "/kept/leases", ""), [] as [Value; 0]);
}
