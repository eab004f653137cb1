//! A first node that keeps its `peers`, and starts on a new disk.

use crate::support::commands::produce;
use crate::support::{Cluster, Node, free_ports, quick, votes, wait_for};
use crate::{ok, run, says};
use std::fs;

/// A cluster that n1 has founded alone, and that has three voters now. n1 is down, and has lost its
/// disk.
fn without_first_disk(name: &str) -> Cluster {
    let mut cluster = quick::started(name, 1, &[]);
    let join = format!("--join={}", cluster.node("n1").addr());
    for id in ["n2", "n3"] {
        cluster.add(id, &[&join]);
        cluster.node(id).start_ready();
    }
    for id in ["n2", "n3"] {
        wait_for("all three vote", || {
            let node = cluster.node(id);
            (votes(&node.member("n2")?) && votes(&node.member("n3")?)).then_some(())
        });
    }
    // Its commit shows that the last change of the voters is complete.
    run(
        &cluster.node("n1").addr(),
        "topic create old --partitions 1",
    );

    let first = cluster.node("n1");
    first.kill();
    fs::remove_dir_all(&first.dir).unwrap();
    cluster
}

/// Lets n1 found a second cluster, while nobody is there to call it.
fn found_unnoticed(cluster: &mut Cluster) {
    cluster.node("n2").kill();
    cluster.node("n3").kill();
    cluster.node("n1").start_ready();
}

fn refused_start(node: &mut Node) -> String {
    let since = node.log().len();
    node.start();
    assert!(!node.wait_end().success());
    node.log().split_off(since)
}

#[test]
fn a_candidate_stops_a_second_cluster_for_good_and_its_jobs_are_saved_as_the_message_says() {
    let mut cluster = without_first_disk("second-cluster-stops");
    found_unnoticed(&mut cluster);
    let first = cluster.node("n1");
    run(&first.addr(), "topic create mails --partitions 1");
    produce(&first.addr(), "mails", &["ann".into()]);

    // One voter of three can only stand for election.
    first.may_fail();
    cluster.node("n2").start();
    assert!(!cluster.node("n1").wait_end().success());
    cluster.node("n2").kill();

    let first = cluster.node("n1");
    says(&refused_start(first), &["second cluster", "narad replay"]);
    fs::remove_file(first.dir.join("second-cluster")).unwrap();
    first.unset("--peers");
    first.relocate(free_ports());
    first.start_ready();
    assert_eq!(ok(&first.addr(), &["replay", "mails"]), "ann\n");
}

#[test]
fn off_loopback_a_first_node_founds_nothing_while_its_cluster_calls_and_may_then_join() {
    let mut cluster = without_first_disk("second-cluster-listens");
    let member = cluster.node("n2").addr();
    let first = cluster.node("n1");
    let addr = first.addr();
    first.set("--listen", &format!("0.0.0.0:{}", first.port));
    first.set("--advertise", &addr);
    first.set("--insecure", "true");
    // The node listens for longer than an election takes, so it outwaits the test's patience.
    first.set_all(&[
        "--election-max-ms=600000",
        "--move-lease-ms=700000",
        "--clock-drift-ms=7000",
        "--dead-after-ms=800000",
        "--force-promote-after-ms=900000",
    ]);

    let log = refused_start(first);
    says(&log, &["founds no cluster", "replace `peers` by `join`"]);
    assert!(!log.contains("founding the cluster"), "{log}");

    first.set_all(&quick::TIMEOUTS);
    first.unset("--peers");
    first.set("--join", &member);
    first.set("--node-id", "n4");
    first.start_ready();
}

#[test]
fn a_first_node_that_has_restarted_is_not_stopped_by_another_cluster() {
    let mut cluster = without_first_disk("second-cluster-restarted");
    found_unnoticed(&mut cluster);
    cluster.node("n1").restart();
    cluster.node("n1").wait_ready();

    cluster.node("n2").start();
    wait_for("n2 is refused", || {
        let log = cluster.node("n2").log();
        log.find("answers: a node is refused")
    });

    let first = cluster.node("n1");
    run(&first.addr(), "topic create new --partitions 1");
    assert!(!first.dir.join("second-cluster").exists());
}
