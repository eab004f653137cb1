//! What release 0.20.0 added: a fair topic with a bound, a replacing topic, and a schedule.
//!
//! Their first use finalises the upgrade to that release.

use super::jobs::{call, gather, lease, post};
use crate::support::Node;
use crate::{json, ok, run, words};
use serde_json::{Value, json};

/// Each has one partition.
pub(crate) const TOPICS: [&str; 3] = ["turns", "latest", "reports"];
const CRON: &str = "30 2 * * *";

/// Creates the topics, and leaves their jobs at `node`.
pub(crate) fn leave(node: &Node) {
    for topic in [
        json!({"name": "turns", "partitions": 1, "fair": true, "key_max_leases": 1}),
        json!({"name": "latest", "partitions": 1, "replace_waiting": true}),
        json!({"name": "reports", "partitions": 1}),
    ] {
        post(node, "", &topic);
    }
    gather(node, &TOPICS, &node.id);

    for (topic, key, payload) in [
        ("turns", "busy", "running"),
        ("turns", "busy", "beyond the bound"),
        ("turns", "quiet", "its turn"),
        ("latest", "ann", "replaced"),
        ("latest", "ann", "newest"),
    ] {
        let record = json!({"key": key, "payload": payload});
        post(node, &format!("/{topic}/records"), &record);
    }
    lease(node, "turns", "running");

    let set = words("schedule set reports nightly --zone Europe/Berlin --value sales --cron");
    ok(&node.addr(), &[&set[..], &[CRON]].concat());
    // Otherwise its runs would depend on the time of the test.
    run(&node.addr(), "schedule pause reports nightly");
}

/// Within hours of [`leave`], through any node.
pub(crate) fn go_on(node: &Node) {
    lease(node, "turns", "its turn");
    assert_eq!(call(node, "POST", "/turns/leases", ""), [] as [Value; 0]);

    lease(node, "latest", "newest");

    let listed = json(&node.addr(), &words("schedule list reports"));
    let nightly = &listed["schedules"][0];
    assert_eq!(nightly["cron"], CRON, "{nightly}");
    assert_eq!(nightly["zone"], "Europe/Berlin", "{nightly}");
    assert_eq!(nightly["paused"], true, "{nightly}");

    run(&node.addr(), "schedule run reports nightly");
    lease(node, "reports", "sales");
}
