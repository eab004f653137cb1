//! What release 0.16.0 added: jobs that keep the reason of their last failure, and a topic with a
//! rate.

use super::jobs::{call, lease, post};
use crate::support::{Node, wait_for};
use serde_json::{Value, json};

/// Each has one partition.
pub(crate) const TOPICS: [&str; 2] = ["failing", "limited"];

pub(crate) fn create_topics(node: &Node) {
    post(node, "", &json!({"name": "failing", "partitions": 1}));
    post(node, "", &json!({"name": "limited", "max_rate": "1/h"}));
}

/// `node` owns the topics.
pub(crate) fn leave(node: &Node) {
    post(node, "/limited/records", &json!({"payload": "held back"}));

    for (payload, query) in [
        ("later", "delay=6h&reason=no%20space"),
        ("now", "delay=0&reason=busy"),
    ] {
        post(node, "/failing/records", &json!({"payload": payload}));
        let job = lease(node, "failing", payload);
        post(node, &format!("/failing/nacks?{query}"), &job);
    }
}

/// Within hours of [`leave`], through any node.
pub(crate) fn go_on(node: &Node) {
    for (state, reason) in [("delayed", "no space"), ("ready", "busy")] {
        let page = call(node, "GET", &format!("/failing/jobs?state={state}"), "");
        assert_eq!(page[0]["jobs"][0]["reason"], reason, "{page:?}");
    }
    assert_eq!(lease(node, "failing", "now")["deliveries"], 2);

    // A partition starts without a token, so the rate holds its first job back for an hour.
    let topic = wait_for("the job is blocked", || {
        let topic = node.get("/v1/topics/limited")?;
        (topic["partitions"][0]["blocked"] == 1).then_some(topic)
    });
    assert_eq!(topic["settings"]["max_rate"], "1/h");
    assert_eq!(call(node, "POST", "/limited/leases", ""), [] as [Value; 0]);

    call(node, "PATCH", "/limited", r#"{"max_rate": "off"}"#);
    lease(node, "limited", "held back");
}
