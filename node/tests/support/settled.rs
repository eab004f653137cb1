//! Waits until a cluster has done what it still owes for earlier calls.

use narad_launch::{http, wait_for};
use serde_json::Value;
use std::net::SocketAddr;

/// Waits until the ingress WALs are empty, no move is under way, and every dead letter is stored.
/// `server` is a node's address for clients. All owners must run, and need no login.
#[track_caller]
pub fn wait_settled(server: &str) {
    let mut http_addr: SocketAddr = server.parse().expect("one address");
    http_addr.set_port(http_addr.port() + 2);

    // A look asks one node after another, so it can miss a dead letter that goes from its partition
    // into a WAL meanwhile. The next look finds it.
    wait_for("the cluster has settled", || {
        (is_settled(http_addr)? && is_settled(http_addr)?).then_some(())
    });
}

fn is_settled(http_addr: SocketAddr) -> Option<bool> {
    let answer = http::request(&http_addr.to_string(), None, "GET /v1/topics", "", "");
    let (_, body) = answer.ok().filter(|(status, _)| *status == 200)?;
    let list: Value = serde_json::from_str(&body).expect("JSON");

    Some(list["topics"].as_array()?.iter().all(is_topic_settled))
}

fn is_topic_settled(topic: &Value) -> bool {
    let partitions = topic["partitions"].as_array().expect("a list");

    topic["undispatched"] == 0 && partitions.iter().all(is_partition_settled)
}

/// A record is *spent* from its last delivery until its dead letter is stored.
fn is_partition_settled(partition: &Value) -> bool {
    partition["known"] == true && partition["target"] == "" && partition["spent"] == 0
}
