//! A whole cluster of release 0.12.0, whose nodes were all stopped and now start on this release.

use super::ingress_wal::unpack;
use crate::support::{Cluster, founders, wait_for, wait_settled};
use crate::{described, numbered, produce, produce_everywhere, run, wait_consumed};

/// The founders n1 to n3, and n4, which was killed and is marked dead. Rebalancing is paused.
///
/// * Each topic of [`OWNERS`] has one partition with the jobs of [`saved`], some of them acked.
/// * Five more jobs of `away` wait for n4 in the WAL of n1.
/// * `moving` is partly copied to n2, under a throttle that would take over an hour for the rest.
/// * `wide` is empty. It was created after the last Raft snapshot, so each node places it again.
const ARCHIVE: &str = "e4bef835-cluster";
const OWNERS: [(&str, &str); 5] = [
    ("first", "n1"),
    ("second", "n2"),
    ("third", "n3"),
    ("moving", "n1"),
    ("away", "n4"),
];
const WIDE_OWNERS: [&str; 5] = ["n2", "n3", "n3", "n1", "n2"];

fn saved(topic: &str) -> Vec<String> {
    let padding = ".".repeat(if topic == "moving" { 200_000 } else { 0 });
    let names = numbered(topic, 50);
    names.into_iter().map(|name| name + &padding).collect()
}

/// The first ten jobs are acked, and of the next twenty every other one.
fn unacked(topic: &str) -> Vec<String> {
    let is_acked = |offset: usize| offset < 10 || (offset < 30 && offset.is_multiple_of(2));
    let jobs = saved(topic).into_iter().enumerate();
    jobs.filter_map(|(offset, job)| (!is_acked(offset)).then_some(job))
        .collect()
}

/// Starts the living nodes at once. Returns the address of n1.
fn started(name: &str) -> (Cluster, String) {
    let mut cluster = founders(name, 3, &[]);
    let server = cluster.nodes[0].addr();
    cluster.add("n4", &[&format!("--join={server}")]);
    unpack(&mut cluster, ARCHIVE, false);

    for node in &mut cluster.nodes[..3] {
        assert!(node.dir.join("raft/snapshot").exists());
        node.start();
    }
    for node in &mut cluster.nodes[..3] {
        node.wait_ready();
    }
    (cluster, server)
}

fn wait_served(server: &str, topic: &str, owner: &str) {
    wait_for(&format!("{owner} serves {topic}"), || {
        let partition = &described(server, topic)["partitions"][0];
        (partition["owner"] == owner && partition["known"] == true).then_some(())
    });
}

#[track_caller]
fn assert_prints(server: &str, command: &str, jobs: &[String]) {
    let printed = run(server, command);
    let names = Vec::from_iter(printed.lines().map(|job| job.trim_end_matches('.')));
    assert!(printed.lines().eq(jobs), "{command}: {names:?}");
}

#[track_caller]
fn assert_whole(server: &str, topic: &str) {
    assert_prints(server, &format!("replay {topic}"), &saved(topic));
    assert_prints(server, &format!("peek {topic}"), &unacked(topic));
}

#[test]
fn every_node_knows_the_topics_their_owners_and_the_dead_member() {
    let (cluster, _) = started("saved-cluster-owners");

    for node in &cluster.nodes[..3] {
        let owners_of = |topic| {
            let mut view = described(&node.addr(), topic);
            let partitions = view["partitions"].as_array_mut().unwrap();
            Vec::from_iter(partitions.iter_mut().map(|each| each["owner"].take()))
        };
        for (topic, owner) in OWNERS {
            assert_eq!(owners_of(topic), [owner], "{topic} at {}", node.id);
        }
        assert_eq!(owners_of("wide"), WIDE_OWNERS, "at {}", node.id);

        let dead = node.member("n4").unwrap();
        assert_eq!([&dead["status"], &dead["version"]], ["dead", "0.12.0"]);
    }
}

#[test]
fn the_living_nodes_have_every_record_and_ack() {
    let (_cluster, server) = started("saved-cluster-records");

    for (topic, owner) in OWNERS.into_iter().filter(|(_, owner)| *owner != "n4") {
        wait_served(&server, topic, owner);
        assert_whole(&server, topic);
    }
}

#[test]
fn the_move_ends_with_every_record_and_ack() {
    let (_cluster, server) = started("saved-cluster-move");
    let partition = &described(&server, "moving")["partitions"][0];
    assert_eq!(partition["target"], "n2", "{partition}");

    run(&server, "cluster throttle unlimited");
    wait_served(&server, "moving", "n2");
    assert_whole(&server, "moving");
}

#[test]
fn the_cluster_accepts_new_work_while_its_old_member_is_dead() {
    let (cluster, server) = started("saved-cluster-work");
    let new = numbered("new", 5);

    produce(&server, "third", &new);
    wait_consumed(&server, "third", &[unacked("third"), new].concat());

    run(&server, "topic create fresh --partitions 3");
    let produced = produce_everywhere(&server, "fresh", 3, 5);
    wait_consumed(&cluster.nodes[1].addr(), "fresh", &produced);
}

#[test]
fn the_dead_member_returns_on_this_release_and_gets_the_jobs_that_waited() {
    let (mut cluster, server) = started("saved-cluster-return");
    run(&server, "cluster throttle unlimited");
    cluster.node("n4").start_ready();
    wait_settled(&server);

    let waited = numbered("waited", 5);
    let records = [saved("away"), waited.clone()].concat();
    assert_prints(&server, "replay away", &records);
    assert_prints(&server, "peek away", &[unacked("away"), waited].concat());
}
