//! What release 0.21.0 added: the list of a topic's keys, and the purge of one.
//!
//! The topic is fair, so its creation finalises the upgrade to 0.20.0.

use super::jobs::{call, gather, lease, post};
use crate::support::commands::output;
use crate::support::{Node, wait_for};
use crate::{json, words};
use serde_json::{Value, json};

/// It has one partition.
pub(crate) const TOPIC: &str = "tenants";

/// Creates the topic at `owner`, and purges one of its two keys through `node`.
pub(crate) fn leave(node: &Node, owner: &str) {
    let topic = json!({"name": TOPIC, "partitions": 1, "fair": true});
    post(node, "", &topic);
    gather(node, &[TOPIC], owner);

    let records = json!([
        {"key": "flood", "payload": "purged"},
        {"key": "quiet", "payload": "spared"},
        {"key": "flood", "payload": "purged too"},
    ]);
    post(node, "/tenants/records", &records);
    wait_for("both keys are listed", || {
        let listing = json(&node.addr(), &words("topic keys tenants"));
        let is_whole = listing["keys"][0]["ready"] == 2 && listing["keys"][1]["key"] == "quiet";
        is_whole.then_some(())
    });

    // An earlier release has the real lateness, so a busy machine can let its call time out.
    wait_for("the purge reaches the owner", || {
        let purged = output(&node.addr(), &words("topic purge tenants --key flood"));
        purged.status.success().then_some(())
    });
}

/// Through any node.
pub(crate) fn go_on(node: &Node) {
    lease(node, TOPIC, "spared");
    assert_eq!(call(node, "POST", "/tenants/leases", ""), [] as [Value; 0]);
}
