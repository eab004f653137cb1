//! Founders whose disks were lost, wholly or in part: nobody founds a second cluster.

use crate::cluster::leaders::hand_lead_to;
use crate::support::{Cluster, founders, quick, started, wait_for};
use narad_base::limits::PROPOSAL_GIVE_UP_MS;
use std::time::Duration;

/// What a node has logged since its log was `since` bytes long.
fn news(cluster: &mut Cluster, id: &str, since: usize) -> String {
    cluster.node(id).log().split_off(since)
}

fn three(name: &str) -> Cluster {
    let mut cluster = started(name, 3, &[]);
    cluster.leader();
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    cluster
}

#[test]
fn two_of_three_founders_with_empty_disks_refuse_to_found_beside_the_third() {
    let mut cluster = started("two-wiped", 3, &[]);
    // A node notes late which entries are committed. Killed so soon, n3 could come back with a log
    // that has n1's registration, but without having applied it.
    cluster.node("n3").restart();
    assert!(cluster.node("n3").stop().success());
    cluster.node("n1").kill();
    cluster.node("n2").kill();

    let mut since = Vec::new();
    for node in &mut cluster.nodes {
        since.push(node.log().len());
        if node.id != "n3" {
            std::fs::remove_dir_all(&node.dir).unwrap();
        }
    }

    cluster.node("n3").start();
    cluster.node("n2").start();
    // n1 starts so late that n2 has ended by the time n1 counts the empty disks.
    wait_for("n2 waits for a leader", || {
        news(&mut cluster, "n2", since[1]).find("not registered yet")
    });
    std::thread::sleep(Duration::from_millis(PROPOSAL_GIVE_UP_MS / 3));
    cluster.node("n1").start();

    for (at, id) in ["n1", "n2"].into_iter().enumerate() {
        assert!(!cluster.node(id).wait_end().success());
        let log = news(&mut cluster, id, since[at]);
        for part in [
            "2 of the 3 voters",
            "n1, n2",
            "n3 has the metadata",
            "old --data-dir",
        ] {
            assert!(log.contains(part), "{part} is missing:\n{log}");
        }
        assert!(!log.contains("founding the cluster"), "{log}");
    }

    // What is left of the cluster still knows itself and waits.
    assert!(cluster.node("n3").runs());
    assert_eq!(cluster.node("n3").http("GET", "/readyz").unwrap().0, 503);
    let member = cluster.node("n3").member("n1");
    assert!(member.is_some(), "the metadata is still there");
}

#[test]
fn a_vote_without_a_log_keeps_everybody_from_founding() {
    let mut cluster = three("vote-left");
    let mut since = Vec::new();
    for node in &mut cluster.nodes {
        since.push(node.log().len());
        if node.id != "n1" {
            std::fs::remove_dir_all(&node.dir).unwrap();
            continue;
        }
        for item in std::fs::read_dir(node.dir.join("raft")).unwrap() {
            let path = item.unwrap().path();
            let name = path.file_name().unwrap().to_string_lossy().into_owned();
            if name != "vote" && name != "identity" {
                std::fs::remove_file(&path).unwrap();
            }
        }
    }
    cluster.start_all();
    for (at, id) in ["n1", "n2", "n3"].into_iter().enumerate() {
        wait_for("the trace is told", || {
            let log = news(&mut cluster, id, since[at]);
            assert!(!log.contains("founding the cluster"), "{log}");
            log.contains("n1 has voted in some cluster").then_some(())
        });
        assert_eq!(cluster.node(id).http("GET", "/readyz").unwrap().0, 503);
    }
}

#[test]
fn a_node_without_confirmed_metadata_does_not_claim_that_there_are_no_topics() {
    let mut cluster = founders("founding-alone", 3, &[]);
    cluster.nodes[0].start();
    let server = cluster.nodes[0].addr();
    wait_for("it says that it is starting", || {
        let said = crate::fails(&server, &["topic", "list", "--timeout", "1"]);
        said.contains("is starting").then_some(())
    });
}

#[test]
fn a_founder_at_a_former_members_address_takes_nothing_from_the_old_leader() {
    // A steady leader calls its followers too seldom to meet the new founder.
    let mut cluster = quick::started("refounded", 3, &[]);
    hand_lead_to(&mut cluster, "n1");
    cluster.add("n4", &[]);
    let peers = ["n2", "n4"].map(|id| format!("{id}={}", cluster.node(id).addr()));
    let wiped = cluster.node("n2");
    wiped.kill();
    std::fs::remove_dir_all(&wiped.dir).unwrap();
    for id in ["n2", "n4"] {
        cluster.node(id).set("--peers", &peers.join(","));
    }
    // n4 asks again only after a pause, so n2 has begun to found for some of n1's heartbeats, and
    // knows no cluster.
    cluster.node("n4").start();
    wait_for("n4 waits for n2", || {
        cluster.node("n4").log().find("have not all been seen")
    });
    cluster.node("n2").start_ready();
    cluster.node("n4").wait_ready();
    let founder = cluster.node("n2");
    assert!(founder.member("n4").is_some() && founder.member("n1").is_none());
}
