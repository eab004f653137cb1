//! Records without a key reach every node, shard and partition. Those with one go to its owner.

use crate::setup::founding;
use crate::support::commands::{ok, output};
use crate::support::{PATIENCE, wait_for, wait_settled};
use nix::sys::signal::Signal;
use serde_json::Value;
use std::time::Instant;

fn counts(server: &str, topic: &str) -> Vec<u64> {
    wait_settled(server);
    let view: Value =
        serde_json::from_str(&ok(server, &["--json", "topic", "describe", topic])).unwrap();
    let partitions = view["partitions"].as_array().unwrap().iter();
    partitions
        .map(|partition| partition["hwm"].as_u64().unwrap())
        .collect()
}

#[test]
fn a_long_input_fills_all_partitions_alike_and_a_short_one_stays_together() {
    let (_cluster, server) = founding(2, &["--shards=2"]);
    let began = Instant::now();
    // An owner that is slow to connect is left out for a while, so a busy machine may need another
    // round.
    for round in 0.. {
        let topic = format!("t{round}");
        ok(&server, &["topic", "create", &topic, "--partitions", "8"]);
        ok(
            &server,
            &["produce", &topic, "--count", "10", "--size", "64KiB"],
        );
        let short = counts(&server, &topic);
        assert!(
            short.iter().filter(|count| **count > 0).count() <= 1,
            "{short:?}"
        );
        ok(
            &server,
            &["produce", &topic, "--count", "1024", "--size", "64KiB"],
        );
        let long = counts(&server, &topic);
        if long.iter().all(|count| (96..=160).contains(count)) {
            return;
        }
        assert!(began.elapsed() < PATIENCE, "{long:?}");
        ok(&server, &["topic", "delete", &topic]);
    }
}

#[test]
fn short_runs_reach_every_node_and_partition_and_no_other_cluster() {
    let (mut cluster, server) = founding(2, &[]);
    ok(&server, &["topic", "create", "t", "--partitions", "4"]);
    // By chance, one node would get fewer than two of so many less than once in a billion tests.
    let produce_one = || ok(&server, &["produce", "t", "--count", "1", "--size", "1"]);
    for _ in 0..40 {
        produce_one();
    }
    let spread = counts(&server, "t");
    assert!(spread.iter().all(|count| *count > 0), "{spread:?}");

    // A node of another cluster takes over the address, the node's name and the topic's. Until
    // its first restart, a call from n1 would stop it.
    cluster.node("n1").pause();
    let other = cluster.node("n2");
    other.kill();
    std::fs::remove_dir_all(&other.dir).unwrap();
    other.set("--peers", &format!("n2={}", other.addr()));
    other.start_ready();
    other.restart();
    let other_server = other.addr();
    ok(
        &other_server,
        &["topic", "create", "t", "--partitions", "1"],
    );
    cluster.node("n1").signal(Signal::SIGCONT);

    for _ in 0..10 {
        produce_one();
    }
    assert_eq!(counts(&other_server, "t"), [0]);
}

/// Produces a record for each of 200 keys, and returns the totals.
fn produce_keyed(server: &str) -> Value {
    let file = tempfile::NamedTempFile::new().unwrap();
    let lines: String = (0..200).map(|key| format!("{key}:job\n")).collect();
    std::fs::write(&file, lines).unwrap();

    let path = file.path().to_str().unwrap();
    let args = [
        "--json",
        "produce",
        "t",
        "--key-separator",
        ":",
        "--file",
        path,
    ];
    serde_json::from_str(&ok(server, &args)).unwrap()
}

#[test]
fn records_with_keys_pass_no_ingress_wal() {
    let (_cluster, server) = founding(2, &[]);
    ok(&server, &["topic", "create", "t", "--partitions", "4"]);

    // A log that is not open yet, or an owner that is slow to connect, needs the WAL.
    wait_for("all go to their owners", || {
        (produce_keyed(&server)["committed"] == 200).then_some(())
    });
}

#[test]
fn the_records_of_a_dead_owner_reach_an_ingress_wal() {
    let (mut cluster, server) = founding(3, &[]);
    ok(&server, &["topic", "create", "t", "--partitions", "6"]);
    cluster.nodes[2].kill();

    let totals = produce_keyed(&server);

    assert!(
        totals["records"] == 200 && totals["accepted"] != 0,
        "{totals}"
    );
}

#[test]
fn consume_mentions_the_records_that_wait_for_a_dead_owner() {
    let (mut cluster, server) = founding(3, &[]);
    // With a bound, no other partition takes a key's records.
    let create = "topic create t --partitions 6 --key-max-leases 1";
    ok(&server, &Vec::from_iter(create.split(' ')));
    cluster.nodes[2].kill();
    produce_keyed(&server);

    wait_for("they are mentioned", || {
        let notes = output(&server, &["consume", "t"]).stderr;
        String::from_utf8_lossy(&notes)
            .contains("in an ingress WAL")
            .then_some(())
    });
}
