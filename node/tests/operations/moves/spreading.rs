//! Joins and `cluster even-out` spread the load, and a node spreads a topic over its shards.

use crate::cluster::leaders::hand_lead_to;
use crate::support::commands::run;
use crate::support::{Cluster, founders, rebalancing, started, wait_for};
use crate::{fails, json, numbered, produce, says, wait_consumed, words};
use std::collections::BTreeSet;

/// Each member's figure at this JSON pointer.
fn figures(cluster: &Cluster, pointer: &str) -> Option<Vec<u64>> {
    let view = cluster.nodes[0].get("/v1/cluster/members")?;
    let members = view["members"].as_array()?.iter();
    members
        .map(|member| member.pointer(pointer)?.as_u64())
        .collect()
}

fn wait_for_megabytes(cluster: &Cluster, expected: &[u64]) {
    wait_for("the nodes' bytes", || {
        let bytes = figures(cluster, "/load/bytes")?;
        let megabytes = Vec::from_iter(bytes.iter().map(|bytes| bytes / 1_000_000));
        (megabytes == expected).then_some(())
    });
}

#[test]
fn a_new_node_takes_a_large_and_a_busy_partition() {
    let mut cluster = rebalancing(founders("join-by-load", 1, &[]));
    cluster.start_ready();
    let server = cluster.nodes[0].addr();
    let lines = numbered("job", 2_000);
    run(&server, "topic create idle --partitions 4");
    for name in ["a", "b"] {
        for kind in ["large", "busy", "empty"] {
            run(
                &server,
                &format!("topic create {kind}-{name} --partitions 1"),
            );
        }
    }

    // The busy partitions have more bytes than the empty ones, so only their rate makes one move.
    for topic in ["busy-a", "busy-b"] {
        produce(&server, topic, &lines);
    }
    for topic in ["large-a", "large-b"] {
        run(
            &server,
            &format!("produce {topic} --count 2 --size 1000000"),
        );
    }
    wait_for_megabytes(&cluster, &[4]);
    wait_for("the rate", || {
        (figures(&cluster, "/load/records_per_hour")?[0] > 10_000).then_some(())
    });
    assert!(cluster.nodes[0].metric("narad_load_bytes").unwrap() > 4_000_000);

    let joined = cluster.add("n2", &[&format!("--join={server}")]);
    cluster.nodes[joined].start_ready();
    wait_for("equal counts", || {
        (figures(&cluster, "/owned")? == [5, 5]).then_some(())
    });

    wait_for_megabytes(&cluster, &[2, 2]);
    let owner = |topic| crate::described(&server, topic)["partitions"][0]["owner"].clone();
    assert_ne!(owner("busy-a"), owner("busy-b"));
    wait_for("the rate outlives the move", || {
        (figures(&cluster, "/load/records_per_hour")?[1] > 5_000).then_some(())
    });
    for topic in ["busy-a", "busy-b"] {
        wait_consumed(&server, topic, &lines);
    }
}

/// Of four partitions with equally few bytes, only two have ever had many jobs.
#[test]
fn a_node_that_joins_after_a_restart_takes_a_partition_that_was_busy() {
    let mut cluster = rebalancing(founders("join-after-restart", 1, &[]));
    cluster.start_ready();
    let server = cluster.nodes[0].addr();
    for (topic, jobs) in [
        ("busy-a", "--count 3000 --size 1"),
        ("busy-b", "--count 3000 --size 1"),
        ("quiet-a", "--count 1 --size 1"),
        ("quiet-b", "--count 1 --size 1"),
    ] {
        run(&server, &format!("topic create {topic} --partitions 1"));
        run(&server, &format!("produce {topic} {jobs}"));
    }

    cluster.nodes[0].restart();
    wait_for("the sizes", || {
        (figures(&cluster, "/load/bytes")?[0] > 0).then_some(())
    });
    let joined = cluster.add("n2", &[&format!("--join={server}")]);
    cluster.nodes[joined].start_ready();
    wait_for("equal counts", || {
        (figures(&cluster, "/owned")? == [2, 2]).then_some(())
    });

    let owner = |topic| crate::described(&server, topic)["partitions"][0]["owner"].clone();
    assert_ne!(owner("busy-a"), owner("busy-b"));
}

#[test]
fn the_leader_learns_what_another_node_writes_and_discounts_a_queue_that_deletes() {
    let mut cluster = started("written-bytes", 3, &[]);
    hand_lead_to(&mut cluster, "n1");
    let server = cluster.nodes[0].addr();
    run(&server, "topic create jobs --delete-acked");

    wait_for("the written bytes of n2", || {
        run(&server, "produce jobs --partition 1 --count 2 --size 50000");
        let written = figures(&cluster, "/load/written_bytes_per_s")?;
        (written[0] == 0 && written[1] > 0).then_some(())
    });

    let load = &json(&server, &words("cluster members"))["members"][1]["load"];
    assert!(load["bytes"].as_u64() >= Some(100_000), "{load}");
    assert_eq!(load["discounted_bytes"], load["bytes"]);
}

#[test]
fn a_dry_run_through_a_follower_has_each_obstacle_as_one_fact() {
    let mut cluster = started("plan-facts", 3, &[]);
    hand_lead_to(&mut cluster, "n1");
    let server = cluster.nodes[1].addr();
    run(&server, "topic create t");
    run(&server, "cluster pause");

    let plan = json(&server, &words("cluster decommission n3 --dry-run"));
    let facts = plan["facts"].as_array().unwrap().iter();
    let blockers = facts.clone().filter(|fact| fact["blocks"] == true);
    let summary =
        |fact: &serde_json::Value| format!("{} {} {}", fact["kind"], fact["node"], fact["needed"]);

    assert_eq!(
        Vec::from_iter(blockers.map(summary)),
        [r#""paused" "n3" 0"#, r#""min_voters" "n3" 3"#]
    );
    assert_eq!(facts.filter(|fact| fact["kind"] == "paused").count(), 1);
}

#[test]
fn a_skewed_cluster_is_named_and_evened_out_once() {
    let mut cluster = rebalancing(founders("even-out", 3, &[]));
    cluster.start_ready();
    hand_lead_to(&mut cluster, "n1");
    let server = cluster.nodes[1].addr();
    for topic in ["a", "b", "c"] {
        run(&server, &format!("topic create {topic}"));
        run(
            &server,
            &format!("produce {topic} --partition 0 --count 2 --size 1000000"),
        );
    }
    wait_for_megabytes(&cluster, &[6, 0, 0]);

    says(
        &run(&server, "cluster members"),
        &["stored", "n1    5.", "jobs/s"],
    );
    wait_for("the plan's advice", || {
        let advice = "n1 has 3.0 times its share of the bytes; narad cluster even-out";
        run(&server, "cluster plan").contains(advice).then_some(())
    });
    let dry_run = run(&server, "cluster even-out --dry-run");
    says(&dry_run, &["4 partitions to move, 3.", "3.00   1.00"]);

    run(&server, "cluster pause");
    says(
        &fails(&server, &words("cluster even-out")),
        &["paused", "narad cluster resume"],
    );
    run(&server, "cluster resume");

    says(&run(&server, "cluster even-out"), &["done after"]);
    wait_for_megabytes(&cluster, &[2, 2, 2]);
    assert_eq!(figures(&cluster, "/owned").unwrap(), [3, 3, 3]);
    assert_eq!(
        json(&server, &words("cluster even-out"))["started"],
        serde_json::json!([])
    );
}

#[test]
fn each_shard_gets_one_partition_after_a_creation_and_after_a_start() {
    let mut cluster = founders("even-shards", 1, &[]);
    let node = &mut cluster.nodes[0];
    node.set("--shards", "7");
    node.env
        .push(("NARAD_LOG".into(), "info,narad::shard::open=debug".into()));
    node.start_ready();

    run(&node.addr(), "topic create t --partitions 7");
    for partition in 0..7 {
        run(
            &node.addr(),
            &format!("produce t --partition {partition} --count 1 --size 1"),
        );
    }
    node.restart();

    for event in ["log made", "log opened"] {
        wait_for(event, || {
            let log = node.log();
            let lines = log.lines().filter(|line| line.contains(event));
            let shards = lines
                .flat_map(words)
                .filter(|word| word.starts_with("shard="));
            (BTreeSet::from_iter(shards).len() == 7).then_some(())
        });
    }
}
