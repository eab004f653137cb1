//! A disk goes back in time, and nobody tells its node.

use super::{append, put_back, snapshot, wait_exactly, with_jobs};
use crate::old_data::jobs::gather;
use crate::support::{Cluster, Node, quick, started, wait_for};
use crate::{numbered, partition, run, says, wait_consumed};

/// A new leader does not know what the node had confirmed, and takes it back.
fn start_unnoticed(cluster: &mut Cluster, id: &str) {
    for node in cluster.nodes.iter_mut().filter(|node| node.id != id) {
        assert!(node.stop().success());
        node.start();
    }
    cluster.node(id).start();
    cluster.wait_ready();
}

/// Gives jobs to this very node.
pub(super) fn post(node: &Node, topic: &str, jobs: &[String]) {
    for job in jobs {
        let path = format!("/v1/topics/{topic}/produce");
        assert_eq!(node.send("POST", &path, "", job).unwrap().0, 202);
    }
}

fn reject(node: &Node, topic: &str, count: usize) {
    let count = count.to_string();
    crate::ok(
        &node.addr(),
        &[
            "work",
            topic,
            "--count",
            &count,
            "--reject-on",
            "1",
            "--",
            "false",
        ],
    );
}

#[test]
fn new_jobs_children_dead_letters_and_redrives_arrive_after_one_snapshot_is_used_twice() {
    let mut cluster = started("snapshot-twice", 3, &[]);
    let server = cluster.node("n1").addr();
    for topic in [
        "dead-far",
        "dead-near",
        "near --max-deliveries 5 --dead-letter dead-far",
        "far --max-deliveries 5 --dead-letter dead-near",
        "child --parent near",
    ] {
        run(&server, &format!("topic create {topic} --partitions 1"));
    }
    gather(&cluster.nodes[0], &["near", "dead-near"], "n3");
    gather(&cluster.nodes[0], &["far", "dead-far", "child"], "n1");

    // Each of these ways leads from n3 to n1.
    let send_all_ways = |node: &Node, round: &str| {
        let jobs = numbered(round, 3);
        post(node, "near", &jobs);
        wait_consumed(&server, "child", &jobs);
        reject(node, "near", jobs.len());
        wait_consumed(&server, "dead-far", &jobs);

        post(node, "far", &jobs);
        wait_exactly(&server, "far", &jobs);
        reject(node, "far", jobs.len());
        wait_exactly(&server, "dead-near", &jobs);
        run(&node.addr(), "topic redrive dead-near");
        wait_consumed(&server, "far", &jobs);
    };

    send_all_ways(cluster.node("n3"), "before");
    assert!(cluster.node("n3").stop().success());
    let snapshot = snapshot(cluster.node("n3"));
    cluster.node("n3").start_ready();
    send_all_ways(cluster.node("n3"), "undone");

    for round in ["first", "second"] {
        cluster.node("n3").kill();
        put_back(cluster.node("n3"), &snapshot);
        start_unnoticed(&mut cluster, "n3");
        send_all_ways(cluster.node("n3"), round);
    }
}

#[test]
fn jobs_that_wait_through_a_crash_loop_arrive_once_and_in_order() {
    let (mut cluster, server, mut jobs) = with_jobs("crash-loop", &[]);
    assert!(cluster.node("n1").stop().success());

    for start in 0..5 {
        let waiting = numbered(&format!("start-{start}"), 2);
        post(cluster.node("n3"), "t", &waiting);
        jobs.extend(waiting);

        cluster.node("n3").kill();
        cluster.node("n3").start_ready();
    }

    cluster.node("n1").start_ready();
    wait_exactly(&server, "t", &jobs);
    assert_eq!(Vec::from_iter(run(&server, "peek t").lines()), jobs);
}

#[test]
fn a_node_that_raft_cannot_take_back_exits_and_names_the_cure() {
    // With one voter, no election can make the leader forget what n2 has confirmed.
    let mut cluster = crate::with_voter_and_learner(quick::no_nodes("snapshot-refused"));
    cluster.start_ready();
    let server = cluster.node("n1").addr();
    let node = cluster.node("n2");
    node.kill();
    let snapshot = snapshot(node);

    node.start_ready();
    run(&server, "topic create t --partitions 2");
    wait_consumed(&server, "t", &crate::produce_everywhere(&server, "t", 2, 1));
    node.kill();
    let latest = node.dir.with_extension("latest");
    std::fs::rename(&node.dir, &latest).unwrap();

    crate::support::copy_dir(&snapshot, &node.dir);
    node.start();
    assert!(!node.wait_end().success());
    says(&node.log(), &["it is a snapshot", "once with --restored"]);

    run(&server, "topic create later --partitions 2");
    let later = crate::described(&server, "later");
    assert_eq!(
        [0, 1].map(|index| &later["partitions"][index]["owner"]),
        ["n1", "n1"]
    );

    // Both cures work.
    std::fs::remove_dir_all(&node.dir).unwrap();
    std::fs::rename(&latest, &node.dir).unwrap();
    node.start_ready();
    node.kill();
    put_back(node, &snapshot);
    node.next_env.push(("NARAD_RESTORED".into(), "true".into()));
    node.start_ready();
}

#[test]
fn new_jobs_outlive_the_promotion_of_a_copy_that_has_others_at_their_offsets() {
    let (mut cluster, server, jobs) = with_jobs("snapshot-promoted", &[super::NO_PROMOTION]);
    let undone = super::staged::go_back_during_move(&mut cluster, &jobs);

    // The target never sees the source again.
    assert!(cluster.node("n2").stop().success());
    cluster.node("n3").kill();
    cluster.node("n3").start();
    cluster.node("n1").start_ready();
    let new = numbered("new", 10);
    append(&server, &new, jobs.len() + new.len());
    cluster.node("n1").kill();

    // From now on, a promotion is due after seconds again.
    cluster.node("n2").set_all(&quick::TIMEOUTS);
    cluster.node("n2").start_ready();
    cluster.node("n3").set_all(&quick::TIMEOUTS);
    cluster.node("n3").restart();
    wait_for("the copy is promoted", || {
        (partition(&server)["owner"] == "n2").then_some(())
    });

    cluster.node("n1").start_ready();
    wait_exactly(&server, "t", &[jobs, undone, new].concat());
}
