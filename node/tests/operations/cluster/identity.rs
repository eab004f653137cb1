//! Nodes that have a former node's address, its id, or both.

use crate::client::with_client;
use crate::support::{Cluster, founders, free_ports, quick, started, votes, wait_for};
use crate::{fails, json, ok, says};
use narad_core::ids::{ClusterId, NodeId, NodeIncarnation};
use narad_wire::error::ErrorCode;
use narad_wire::pool::PeerPool;
use std::path::Path;
use std::process::Command;

const OLD_TOPIC: &str = "of-the-old";

/// Gives running nodes a topic, and kills them all.
fn old_cluster(mut cluster: Cluster) -> Cluster {
    ok(
        &cluster.nodes[0].addr(),
        &["topic", "create", OLD_TOPIC, "--partitions", "3"],
    );
    for node in &mut cluster.nodes {
        wait_for("it has the topic", || {
            node.get(&format!("/v1/topics/{OLD_TOPIC}"))
        });
    }
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    cluster
}

/// Gives `id` in `new` the ports that it has in `old`.
fn take_address(new: &mut Cluster, old: &mut Cluster, id: &str) {
    new.node(id).relocate(old.node(id).port);

    let peers = new
        .nodes
        .iter()
        .map(|node| format!("{}={}", node.id, node.addr()));
    let peers = Vec::from_iter(peers).join(",");
    new.nodes
        .iter_mut()
        .for_each(|node| node.set("--peers", &peers));
}

fn has_old_topic(dir: &Path) -> bool {
    let search = Command::new("grep")
        .args(["-rqa", OLD_TOPIC])
        .arg(dir)
        .status();
    search.unwrap().success()
}

#[test]
fn a_new_id_at_a_dead_voters_address_keeps_the_quorum() {
    let mut cluster = quick::started("new-id-old-address", 3, &[]);
    let server = cluster.node("n2").addr();
    let port = cluster.node("n1").port;
    cluster.node("n1").kill();

    // While n1 still counts as answering, n4 would become a fourth voter instead of replacing it.
    crate::wait_dead(&mut cluster, 1, "n1");
    cluster.add("n4", &[&format!("--join={server}")]);
    cluster.node("n4").relocate(port);
    cluster.node("n4").start_ready();
    wait_for("n4 votes in the place of n1", || {
        let n2 = cluster.node("n2");
        (votes(&n2.member("n4")?) && !votes(&n2.member("n1")?)).then_some(())
    });

    // A command for one node must not reach its successor.
    let dir = cluster.dir.join("backup");
    for command in [
        &["backup", dir.to_str().unwrap(), "--node", "n1"][..],
        &["cluster", "confirm-clock", "n1"],
    ] {
        says(&fails(&server, command), &["node n4 answers there"]);
    }

    // Every commit needs n4 now, while the leader goes on calling n1 at the same address.
    cluster.node("n3").kill();
    wait_for("n3 is dead", || {
        cluster
            .node("n2")
            .member("n3")
            .filter(|n3| n3["status"] == "dead")
    });
    for topic in ["a", "b", "c"] {
        ok(&server, &["topic", "create", topic, "--partitions", "2"]);
    }
    ok(&server, &["cluster", "forget", "n1", "--accept-loss"]);
}

#[test]
fn founders_with_the_ids_of_a_running_cluster_take_nothing_from_it() {
    let mut old = old_cluster(started("namesakes-old", 3, &[]));
    let mut new = founders("namesakes-new", 3, &[]);
    take_address(&mut new, &mut old, "n3");

    old.node("n1").start();
    old.node("n2").start_ready();
    new.start_ready();

    for node in &new.nodes {
        assert!(!has_old_topic(&node.dir), "{}", node.id);
    }
    ok(&old.node("n1").addr(), &["topic", "describe", OLD_TOPIC]);
    wait_for("n3 says who calls it", || {
        new.node("n3").log().find("Replacing a dead disk")
    });
}

#[test]
fn a_wiped_founder_gives_no_vote_in_its_old_cluster_and_the_voter_there_says_why() {
    let mut old = old_cluster(quick::started("wiped-voter-old", 3, &[]));
    let mut new = quick::founders("wiped-voter-new", 3, &[]);
    for id in ["n1", "n2", "n3"] {
        take_address(&mut new, &mut old, id);
    }

    // The other two wait for a fourth founder, so n3 founds, and stays without an identity.
    let addrs = new.addrs();
    let nobody = free_ports();
    let peers = format!(
        "n1={},n2={},n3={},n4=127.0.0.1:{nobody}",
        addrs[0], addrs[1], addrs[2]
    );
    new.node("n1").set("--peers", &peers);
    new.node("n2").set("--peers", &peers);
    new.start_all();
    wait_for("n3 founds", || {
        new.node("n3").log().find("founding the cluster")
    });
    new.node("n1").kill();
    new.node("n2").kill();

    // The two would be a majority in either cluster.
    let since = old.node("n2").log().len();
    old.node("n2").start();
    let report = wait_for("n2 reports the voters", || {
        let log = old.node("n2").log().split_off(since);
        assert!(!log.contains("this node leads"), "{log}");
        log.lines()
            .find(|line| line.contains("no leader for"))
            .map(String::from)
    });

    says(
        &report,
        &[
            "2 of the 3 voters",
            &format!("n1 at {} is not reached", addrs[0]),
            &format!("n2 at {} is this node", addrs[1]),
            &format!("n3 at {} answers: this node is still finding out", addrs[2]),
        ],
    );
    assert!(!new.node("n3").log().contains("this node leads"));
    assert!(!has_old_topic(&new.node("n3").dir));
}

#[test]
fn a_node_without_a_cluster_opens_its_partitions_to_no_cluster() {
    let mut cluster = founders("no-cluster-yet", 2, &[]);
    let addr = cluster.node("n1").addr();
    cluster.node("n1").start();

    let code = wait_for("it answers", || {
        let addr = addr.clone();
        with_client(Vec::new(), |_| async move {
            let pool = PeerPool::new(NodeId("n2".into()), NodeIncarnation(7));
            let pool = pool.in_cluster(|| Some(ClusterId(1)));
            let greeted = pool.peer(&NodeId("n1".into()), &addr).await;
            greeted.err().expect("a refusal").code()
        })
    });
    assert_eq!(code, ErrorCode::Unavailable);
}

#[test]
fn another_cluster_at_the_dead_leaders_address_does_not_answer_for_it() {
    // n2 never votes, so it goes on to take n1 for its leader.
    let mut own = crate::voter_and_learner("leader-replaced-own");
    own.start_ready();
    own.node("n1").kill();

    let mut other = founders("leader-replaced-other", 1, &[]);
    take_address(&mut other, &mut own, "n1");
    other.start_ready();

    // The connection to that address may still be backing off.
    wait_for("n2 has called the stranger", || {
        other.node("n1").log().find("a node is refused")
    });
    let members = json(&own.node("n2").addr(), &["cluster", "members"]);
    assert_eq!(members["members"].as_array().unwrap().len(), 2, "{members}");
}
