//! What release 0.17.0 added: a dead letter that keeps its stack trace, and the search for it.

use super::jobs::{call, gather, lease, post};
use crate::support::{Node, wait_for};
use serde_json::json;

/// The dead-letter topic, which has one partition.
pub(crate) const TOPIC: &str = "traced-dead";
const TRACE: &str = "KeyError: 'price'\n  at bill (shop.py:7)";

/// Leaves the dead letter at `node`.
pub(crate) fn leave(node: &Node) {
    post(node, "", &json!({"name": TOPIC, "partitions": 1}));
    let topic =
        json!({"name": "traced", "partitions": 1, "max_deliveries": 1, "dead_letter": TOPIC});
    post(node, "", &topic);
    gather(node, &[TOPIC, "traced"], &node.id);

    post(node, "/traced/records", &json!({"payload": "invoice"}));
    let job = lease(node, "traced", "invoice");
    let handle = job["receipt_handle"].as_str().unwrap();
    let path = format!("/traced/nack?receipt_handle={handle}&reason=price");
    post(node, &path, &json!({"detail": TRACE}));
    assert_found(node);
}

/// Through any node.
pub(crate) fn assert_found(node: &Node) {
    let job = wait_for("the search finds the job", || {
        let page = call(node, "GET", &format!("/{TOPIC}/jobs?search=invoice"), "");
        page[0]["jobs"].get(0).cloned()
    });
    assert_eq!(job["detail"], TRACE, "{job}");
}
