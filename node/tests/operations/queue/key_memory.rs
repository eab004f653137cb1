//! Indexes of keys, and jobs that a move brings, on a node with the least memory, which has 15 MB
//! for delivery state.

use super::job_control::{post, put, take};
use crate::support::{Cluster, Node, started, wait_for, wait_settled};
use crate::{run, says};
use std::ops::Range;

pub(super) const DELIVERY_USED: &str = r#"narad_memory_used_bytes{share="delivery"}"#;
const DELIVERY_LIMIT: &str = r#"narad_memory_limit_bytes{share="delivery"}"#;

/// A node with `t`, and with a plain topic that already holds an id.
fn small_node(name: &str, settings: &str) -> (Cluster, String) {
    let cluster = started(name, 1, &["--shards=1", "--memory=236MiB"]);
    let server = cluster.nodes[0].addr();
    run(&server, &format!("topic create t {settings}"));
    run(&server, "topic create other --partitions 1");
    run(&server, "produce other --count 1 --size 20 --auto-dedup");
    (cluster, server)
}

/// Produces a record for each of these keys, and returns the answers.
fn produce_keys(node: &Node, keys: Range<u32>, query: &str) -> String {
    let keys = Vec::from_iter(keys);
    let answers = keys.chunks(1_000).map(|batch| {
        let line = |key| format!(r#"{{"key":"user{key}","payload":"job"}}"#);
        let lines = Vec::from_iter(batch.iter().map(line));
        post(node, &format!("records?{query}"), &lines.join("\n")).1
    });
    answers.collect()
}

#[track_caller]
fn assert_other_topic_works(server: &str) {
    run(server, "produce other --count 9 --size 20 --auto-dedup");
    run(server, "produce other --count 1 --size 20 --delay 24h");
    let jobs = run(server, "consume other --follow --count 10");
    assert_eq!(jobs.lines().count(), 10);
}

#[test]
fn reminders_in_a_fair_topic_hold_back_no_ready_job() {
    let (cluster, server) = small_node("keys-reminders", "--partitions 1 --fair");
    let node = &cluster.nodes[0];
    put(node, "first", "key=a");
    let answers = produce_keys(node, 0..40_000, "delay=24h");
    assert!(!answers.contains("error"));

    take(node, "first", 1);
    put(node, "urgent", "key=b");

    take(node, "urgent", 1);
    assert_other_topic_works(&server);
}

#[test]
fn reminders_whose_keys_would_not_fit_are_refused_and_stop_nobody() {
    for settings in ["--ordered", "--replace-waiting"] {
        let name = format!("keys-refused{settings}");
        let (cluster, server) = small_node(&name, &format!("--partitions 1 {settings}"));
        let node = &cluster.nodes[0];

        let answers = produce_keys(node, 0..60_000, "delay=24h");

        let last = answers.lines().last().unwrap();
        says(last, &["no memory for more of them with their keys"]);
        put(node, "urgent", "key=b");
        take(node, "urgent", 1);
        assert_other_topic_works(&server);
    }
}

#[test]
fn more_due_keys_than_the_index_holds_all_run_after_a_restart() {
    let (mut cluster, server) = small_node("keys-due", "--partitions 1 --key-max-leases 1");
    produce_keys(&cluster.nodes[0], 0..20_000, "delay=2s");

    cluster.nodes[0].restart();

    let jobs = run(&server, "consume t --follow --count 20000");
    assert_eq!(jobs.lines().count(), 20_000);
}

#[test]
fn many_fair_partitions_keep_their_share_after_a_restart() {
    let (mut cluster, server) = small_node("keys-partitions", "--partitions 32 --fair");
    produce_keys(&cluster.nodes[0], 0..32 * 1_200, "");

    cluster.nodes[0].restart();
    let node = &cluster.nodes[0];
    let limit_bytes = node.metric(DELIVERY_LIMIT).unwrap();
    wait_for("each partition has tried to read its keys", || {
        let full_count = node.log().matches("the index of keys is full").count();
        (full_count >= 32 + 20).then_some(())
    });

    assert_other_topic_works(&server);
    assert!(node.metric(DELIVERY_USED).unwrap() < limit_bytes / 3);
}

#[test]
fn the_reminders_of_a_drained_node_hold_back_no_ready_job() {
    let options = ["--shards=1", "--memory=236MiB", "--min-voters=1"];
    let cluster = started("keys-drained", 2, &options);
    let server = cluster.nodes[0].addr();
    run(&server, "topic create t --partitions 2");
    run(&server, "topic create other --partitions 2");
    for partition in 0..2 {
        let with_id =
            format!("produce other --count 1 --size 20 --partition {partition} --auto-dedup");
        run(&server, &with_id);
        let reminders =
            format!("produce t --count 160000 --size 1 --partition {partition} --delay 24h");
        run(&server, &reminders);
    }
    run(&server, "consume other --follow --count 2");
    wait_settled(&server);

    cluster.nodes[1].may_fail();
    run(&server, "cluster decommission n2 --wait");
    wait_for("the survivor holds more than its share", || {
        let node = &cluster.nodes[0];
        (node.metric(DELIVERY_USED) > node.metric(DELIVERY_LIMIT)).then_some(())
    });

    for partition in 0..2 {
        let ready = format!("produce t --count 5 --size 20 --partition {partition}");
        run(&server, &ready);
    }
    let jobs = run(&server, "consume t --follow --count 10");
    assert_eq!(jobs.lines().count(), 10);
    run(&server, "produce other --count 1 --size 20");
    assert_other_topic_works(&server);
}
