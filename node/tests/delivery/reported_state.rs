//! What a node says of its records is true: they are not called absent, blocked or ready when they
//! are not.

use crate::client::{one_node, with_client};
use crate::disk::segments;
use crate::support::commands::{ok, output, words};
use crate::support::{Node, PATIENCE, started, wait_for, wait_settled};
use narad_wire::error::ErrorCode;
use narad_wire::rpc;
use serde_json::{Value, json};
use std::process::Output;

fn post(node: &Node, path: &str, body: &str) -> (u16, String) {
    let answer = node.send("POST", &format!("/v1/topics{path}"), "", body);
    answer.expect("the node answers")
}

fn run(node: &Node, args: &str) -> Output {
    output(&node.addr(), &words(args))
}

fn narad(node: &Node, args: &str) -> String {
    ok(&node.addr(), &words(args))
}

fn partition(node: &Node, topic: &str, index: usize) -> Value {
    let view = wait_for("the topic", || node.get(&format!("/v1/topics/{topic}")));
    view["partitions"][index].clone()
}

/// Stores a record for each key.
fn fill(node: &Node, topic: &str, query: &str, keys: impl IntoIterator<Item = impl ToString>) {
    let line = |key: String| format!("{}\n", json!({ "key": key, "payload": "x" }));
    let lines: String = keys.into_iter().map(|key| line(key.to_string())).collect();
    let (status, body) = post(node, &format!("/{topic}/records?{query}"), &lines);
    assert!(status == 200 && !body.contains("error"), "{body}");
}

/// One lease, which is never given back by time.
fn lease(node: &Node, topic: &str) -> String {
    wait_for("a lease", || {
        let (status, body) = post(node, &format!("/{topic}/leases?wait=1s&visibility=1h"), "");
        (status == 200 && !body.is_empty()).then_some(body)
    })
}

#[test]
fn records_that_cannot_be_read_are_an_error_at_every_node_and_hold_no_others_back() {
    let mut cluster = started("read-fault", 2, &[]);
    let first = &cluster.nodes[0];
    narad(first, "topic create plain --partitions 4");
    narad(first, "topic create ordered --partitions 1 --ordered");
    let owner = partition(first, "ordered", 0)["owner"].clone();
    let here = |index: &usize| partition(first, "plain", *index)["owner"] == owner;
    let (own, others): (Vec<_>, Vec<_>) = (0..4).partition(here);
    let broken = own[0];
    let healthy = [own[1], others[0]];
    fill(first, "plain", &format!("partition={broken}"), ["a"]);
    fill(first, "ordered", "", ["a"]);
    wait_settled(&first.addr());
    // After a restart, the records are in no cache and their files are not open.
    let node = cluster.node(owner.as_str().unwrap());
    node.stop();
    node.start_ready();
    let files = segments(&node.dir);
    for file in &files {
        std::fs::rename(file, file.with_extension("away")).unwrap();
    }

    for node in &cluster.nodes {
        for query in ["", "wait=300ms", &format!("partition={broken}")] {
            // An owner that is slow to answer is left out.
            let body = wait_for("the error", || {
                let (status, body) = post(node, &format!("/plain/leases?{query}"), "");
                assert!(status == 503 || body.is_empty(), "{status} {body}");
                body.contains("closed").then_some(body)
            });
            assert!(body.contains(&format!("plain/{broken}")), "{body}");
        }
        let read = format!("/v1/topics/plain/records?partition={broken}");
        assert_eq!(node.http("GET", &read).unwrap().0, 500);
        assert_eq!(run(node, "peek plain").status.code(), Some(1));
    }
    let addrs = vec![cluster.node(owner.as_str().unwrap()).addr()];
    with_client(addrs.clone(), async move |_| {
        // A client would repeat the call until its deadline.
        let node = rpc::connect(&addrs[0], PATIENCE).await.unwrap();
        // The second call comes while the read waits to be repeated.
        for topic in ["plain", "plain", "ordered"] {
            let mut request = node.consume_request();
            request.get().set_topic(topic);
            let answer = request.send().promise.await.unwrap();
            let error = answer.get().unwrap().get_error().unwrap();
            assert_eq!(error.get_code(), Ok(ErrorCode::Closed), "{topic}");
            assert_eq!(error.get_detail().unwrap(), "unreadable");
        }
    });
    for (node, index) in cluster
        .nodes
        .iter()
        .flat_map(|node| healthy.map(|at| (node, at)))
    {
        fill(node, "plain", &format!("partition={index}"), ["b"]);
        assert!(lease(node, "plain").contains(&format!("\"partition\":{index}")));
    }

    for file in &files {
        std::fs::rename(file.with_extension("away"), file).unwrap();
    }
    for (node, topic) in cluster.nodes.iter().zip(["plain", "ordered"]) {
        lease(node, topic);
        wait_for("an empty answer", || {
            (post(node, &format!("/{topic}/leases"), "") == (200, String::new())).then_some(())
        });
    }
}

#[test]
fn records_that_an_order_has_ended_are_not_counted_and_a_block_names_its_cause() {
    let (cluster, _) = one_node("counts", &[]);
    let node = &cluster.nodes[0];
    narad(node, "topic create dead --partitions 1");
    narad(
        node,
        "topic create t --partitions 1 --ordered --max-leases 2 --dead-letter dead --max-deliveries 9",
    );

    let blocked = || {
        let partition = partition(node, "t", 0);
        json!([
            partition["blocked"],
            partition["behind_key"],
            partition["blocked_by"]
        ])
    };

    fill(node, "t", "", ["k"; 4]);
    lease(node, "t");
    assert_eq!(blocked(), json!([3, 3, "key"]));

    narad(node, "topic discard t --partition 0 --offset 1");
    narad(node, "topic dead-letter t --partition 0 --offset 3");
    fill(node, "t", "", ["x", "y"]);
    assert_eq!(blocked(), json!([1, 1, "key"]));

    lease(node, "t");
    assert_eq!(blocked(), json!([2, 1, "max_leases"]));
    let said = narad(node, "topic describe t");
    assert!(
        said.contains("is at --max-leases") && !said.contains("clock"),
        "{said}"
    );

    narad(node, "topic purge t --yes");
    assert_eq!(blocked(), json!([0, 0, null]));
}

#[test]
fn a_node_that_is_ready_has_read_the_keys_that_its_first_delivery_needs() {
    const BATCH: usize = 10_000;
    let (mut cluster, _) = one_node("ready-keys", &[]);
    let node = &mut cluster.nodes[0];
    narad(node, "topic create t --partitions 1 --ordered");
    // One call of a consumer does not get through so many.
    for from in (0..4).map(|batch| batch * BATCH) {
        fill(node, "t", "delay=1h", from..from + BATCH);
    }
    fill(node, "t", "", ["retried"]);
    assert_eq!(post(node, "/t/nacks", &lease(node, "t")).0, 200);
    node.stop();
    node.start_ready();
    let body = wait_for("an answer", || {
        let (status, body) = post(node, "/t/leases", "");
        (status == 200).then_some(body)
    });
    assert!(body.contains("retried"), "{body:?}");
}
