//! Fair topics, and the bound on each key's leases.

use super::job_control::{expect, post, put, quick_with_settings, take, with_settings};
use super::key_commands::{produce_keyed, wait_indexed};
use crate::support::{Node, started, wait_for, wait_settled};
use crate::{described, fails, json, move_to, partition, run, says, wait_appended, words};
use narad_core::routing::partition_for_key;
use serde_json::Value;
use std::collections::BTreeMap;

/// The bytes that a node's process has read from its disk.
pub(super) fn read_bytes(node: &Node) -> u64 {
    let figures = std::fs::read_to_string(format!("/proc/{}/io", node.pid())).unwrap();
    let bytes = figures
        .lines()
        .find_map(|line| line.strip_prefix("read_bytes: "));
    bytes.unwrap().parse().unwrap()
}

/// Leases what is ready now, and returns the keys.
pub(super) fn lease_keys(node: &Node, max: usize) -> Vec<String> {
    let path = format!("leases?max={max}&visibility=1h&wait=0");
    let (_, body) = wait_for("the owner answers", || {
        Some(post(node, &path, "")).filter(|(status, _)| *status < 300)
    });

    let key_of = |line| serde_json::from_str::<Value>(line).unwrap()["key"].take();
    let keys = body.lines().map(key_of);
    keys.map(|key| key.as_str().unwrap().into()).collect()
}

#[track_caller]
fn wait_behind_key(server: &str, jobs: u64) {
    wait_for("they wait for their key", || {
        (partition(server)["behind_key"] == jobs).then_some(())
    });
}

#[test]
fn a_quiet_key_gets_one_of_the_next_two_deliveries_behind_100_000_jobs() {
    let (cluster, server) = with_settings("fair-quiet", 1, "--key-max-leases 1");
    let node = &cluster.nodes[0];
    run(&server, "produce t --count 100000 --size 20 --key busy");
    wait_settled(&server);
    // The count of the jobs that wait for the bound shows that all are indexed.
    assert_eq!(lease_keys(node, 1), ["busy"]);
    wait_behind_key(&server, 99_999);
    run(&server, "topic alter t --fair --key-max-leases 0");

    put(node, "job", "key=quiet");
    wait_settled(&server);

    assert_eq!(lease_keys(node, 1), ["quiet"]);
}

#[test]
fn a_key_at_its_bound_blocks_no_other_and_causes_no_reads() {
    let (cluster, server) = with_settings("fair-bound", 1, "--key-max-leases 2");
    let node = &cluster.nodes[0];
    run(&server, "produce t --count 5002 --size 1KiB --key busy");
    wait_settled(&server);
    assert_eq!(lease_keys(node, 100), ["busy", "busy"]);
    wait_behind_key(&server, 5_000);
    says(
        &run(&server, "topic describe t"),
        &["at most 2 in flight", "their key is at --key-max-leases"],
    );

    let bytes_before = read_bytes(node);
    for _ in 0..20 {
        assert_eq!(lease_keys(node, 100), [""; 0]);
    }
    assert!(read_bytes(node) - bytes_before < 20 * 4_096);

    put(node, "job", "key=quiet");
    wait_settled(&server);
    assert_eq!(lease_keys(node, 100), ["quiet"]);
}

#[test]
fn the_bound_holds_through_a_restart_and_a_move() {
    let (mut cluster, server) = with_settings("fair-moving", 2, "--key-max-leases 1");
    run(&server, "produce t --count 20000 --size 20 --key busy");
    wait_settled(&server);
    assert_eq!(lease_keys(&cluster.nodes[0], 1), ["busy"]);
    put(&cluster.nodes[0], "first", "key=quiet");
    put(&cluster.nodes[0], "second", "key=quiet");
    let lease = take(&cluster.nodes[0], "first", 1);

    cluster.nodes[0].restart();
    assert_eq!(lease_keys(&cluster.nodes[0], 9), [""; 0]);
    wait_behind_key(&server, 20_000);

    move_to(&server, "n2");
    assert_eq!(lease_keys(&cluster.nodes[1], 9), [""; 0]);
    wait_behind_key(&server, 20_000);

    expect(&cluster.nodes[0], &format!("ack?{lease}"), 204);
    take(&cluster.nodes[0], "second", 1);
}

#[test]
fn an_expiry_and_a_cancel_free_a_slot_and_wake_a_poll() {
    let settings = "--key-max-leases 1 --dedup-until-done";
    let (cluster, server) = with_settings("fair-slots", 1, settings);
    let node = &cluster.nodes[0];
    put(node, "first", "key=k&dedup_id=a");
    put(node, "second", "key=k&dedup_id=b");
    node.get("/v1/topics/t/consume?wait=30s&visibility=300ms")
        .unwrap();

    take(node, "first", 2);

    std::thread::scope(|scope| {
        let poll = scope.spawn(|| run(&server, "consume t --follow --count 1"));
        run(&server, "topic cancel t --dedup-id a --key k");
        assert_eq!(poll.join().unwrap(), "second\n");
    });
    assert_eq!(node.metric("narad_shard_missed_wakeups_total"), Some(0));
}

#[test]
fn a_backlog_becomes_fair_when_the_topic_is_altered() {
    let (cluster, server) = with_settings("fair-altered", 1, "");
    let node = &cluster.nodes[0];
    run(&server, "produce t --count 3000 --size 20 --key busy");
    put(node, "job", "key=quiet");
    wait_settled(&server);
    assert_eq!(lease_keys(node, 2), ["busy", "busy"]);

    run(&server, "topic alter t --key-max-leases 2");
    take(node, "job", 1);

    run(&server, "topic alter t --key-max-leases 0");
    assert_eq!(run(&server, "consume t").lines().count(), 2_998);
}

#[test]
fn keys_that_are_stored_in_blocks_share_their_reads() {
    let (mut cluster, server) = with_settings("fair-blocks", 1, "--fair");
    for key in 0..20 {
        run(
            &server,
            &format!("produce t --count 500 --size 100 --key k{key}"),
        );
    }
    cluster.nodes[0].restart();
    wait_appended(&server, 10_000);

    let mut jobs = 0;
    while jobs < 10_000 {
        let handles = post(&cluster.nodes[0], "leases?max=20&wait=30s", "").1;
        jobs += handles.lines().count();
        post(&cluster.nodes[0], "acks", &handles);
    }

    // A read for each job would take a block of 4 KiB at least.
    let bytes = read_bytes(&cluster.nodes[0]);
    assert!(bytes < 10_000 * 4_096 / 2, "{bytes}");
}

#[test]
fn a_backlog_of_more_keys_than_memory_keeps_is_read_only_a_few_times() {
    let mut cluster = started("fair-many", 1, &["--memory=512MiB"]);
    let server = cluster.nodes[0].addr();
    run(&server, "topic create t --partitions 1 --fair");
    let value = "x".repeat(1_000);
    let lines = (0..16_000).map(|number| format!("{}:{value}", number / 40));
    produce_keyed(&server, "t", lines);
    cluster.nodes[0].restart();
    wait_indexed(&server);

    let bytes_before = read_bytes(&cluster.nodes[0]);
    assert_eq!(run(&server, "consume t").lines().count(), 16_000);

    let times_read = (read_bytes(&cluster.nodes[0]) - bytes_before) / 16_000_000;
    assert!(times_read < 10, "{times_read}");
}

#[test]
fn a_redrive_from_a_fair_topic_keeps_the_order_of_each_key() {
    let (_cluster, server) = with_settings("fair-redrive", 1, "--fair");
    let key_of = |number: u64| number * number % 23;
    produce_keyed(
        &server,
        "t",
        (0..2_000).map(|n| format!("{}:{n}", key_of(n))),
    );
    wait_settled(&server);

    run(&server, "topic redrive t --to dead");
    wait_settled(&server);

    let mut last_of_key = BTreeMap::new();
    for line in run(&server, "replay dead").lines() {
        let number: u64 = line.parse().unwrap();
        assert!(last_of_key.insert(key_of(number), number) < Some(number));
    }
    assert_eq!(described(&server, "dead")["partitions"][0]["hwm"], 2_000);
}

#[test]
fn with_a_bound_a_record_waits_for_the_owner_of_its_key() {
    let (mut cluster, server) = quick_with_settings("fair-pinned", "");
    run(&server, "topic create wide --key-max-leases 1");
    let partitions = described(&server, "wide")["partitions"].take();
    let owner_of =
        |key: &String| &partitions[partition_for_key(key.as_bytes(), 3).0 as usize]["owner"];
    let key = (0..)
        .map(|number: u32| number.to_string())
        .find(|key| *owner_of(key) == "n3")
        .unwrap();

    cluster.nodes[2].kill();
    crate::wait_dead(&mut cluster, 0, "n3");
    run(
        &server,
        &format!("produce wide --count 5 --size 20 --key {key}"),
    );
    cluster.nodes[2].start_ready();

    let home = partition_for_key(key.as_bytes(), 3).0 as usize;
    wait_for("they are in their key's partition", || {
        (described(&server, "wide")["partitions"][home]["hwm"] == 5).then_some(())
    });
}

#[test]
fn settings_that_fairness_excludes_are_refused() {
    let (_cluster, server) = with_settings("fair-refusals", 1, "--key-max-leases 3");

    for (line, reason) in [
        ("create u --ordered --fair", "cannot have fair"),
        ("create u --ordered --key-max-leases 2", "cannot have fair"),
        ("create u --key-max-leases 1025", "1 to 1024"),
        ("alter t --partitions 2", "cannot grow"),
        (
            "alter dead --key-max-leases 1 --partitions 2",
            "cannot grow",
        ),
    ] {
        says(&fails(&server, &words(&format!("topic {line}"))), &[reason]);
    }
}

#[test]
fn a_search_finds_a_job_by_its_dedup_id() {
    let (cluster, server) = with_settings("fair-search", 1, "--fair");
    put(&cluster.nodes[0], "wanted", "dedup_id=invoice-4711");
    put(&cluster.nodes[0], "other", "dedup_id=invoice-4712");
    wait_settled(&server);

    let found = run(&server, "peek t --search invoice-4711");

    assert!(
        found.contains("wanted") && !found.contains("other"),
        "{found}"
    );
}

#[test]
fn a_full_index_refuses_no_delayed_record_and_leaves_a_small_topic_fair() {
    let cluster = started("fair-full", 1, &["--memory=236MiB"]);
    let node = &cluster.nodes[0];
    let server = node.addr();
    run(&server, "topic create large --partitions 1 --fair");
    run(&server, "topic create t --partitions 1 --key-max-leases 1");

    produce_keyed(
        &server,
        "large",
        (0..60_000).map(|key| format!("{key}:job")),
    );
    wait_for("the index is full", || {
        node.log()
            .contains("the index of keys is full")
            .then_some(())
    });

    run(
        &server,
        "produce t --count 3000 --size 20 --key busy --auto-dedup",
    );
    put(node, "later", "key=busy&delay=1h");
    put(node, "job", "key=quiet");
    wait_settled(&server);
    assert_eq!(lease_keys(node, 1), ["busy"]);
    take(node, "job", 1);
}

#[test]
fn the_first_use_of_each_setting_of_keys_finalises_the_upgrade() {
    for setting in ["--fair", "--key-max-leases 2", "--replace-waiting"] {
        let (_cluster, server) = with_settings("keys-finalise", 1, "");
        let oldest_release = || json(&server, &words("cluster members"))["oldest_release"].take();
        assert_eq!(oldest_release(), "0.19.0");

        run(&server, &format!("topic create keyed {setting}"));

        assert_eq!(oldest_release(), "0.20.0", "{setting}");
    }
}
