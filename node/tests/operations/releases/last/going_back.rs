//! Until an upgrade is finalised, every node can go back to the last release.

use crate::old_data::compacted::{self, OldJobs};
use crate::old_data::compacted_wal::leave_compacted_wal;
use crate::old_data::jobs::{self, Jobs};
use crate::old_data::{details, failures};
use crate::releases::{LAST, mixed_pair, printed, program};
use crate::support::{self, Cluster, Node, founders, wait_for};
use crate::{fails, load, move_to, ok, run, says, text, wait_consumed, with_topic, words};
use std::process::Command;

/// Jobs in every state that the last release knows.
struct Left {
    jobs: Jobs,
    old_jobs: OldJobs,
}

impl Left {
    fn leave(node: &Node) -> Self {
        jobs::create_topics(node);
        failures::create_topics(node);
        compacted::create_topics(node);
        for topics in [&jobs::TOPICS[..], &failures::TOPICS, &[compacted::TOPIC]] {
            jobs::gather(node, topics, &node.id);
        }

        failures::leave(node);
        details::leave(node);
        for line in [
            "topic create parent --partitions 4",
            "topic create child --parent parent --delay 1h",
            "topic alter parent --partitions 5 --retry-backoff 1s..1m",
            "topic purge parent --forget-ids",
            "cluster throttle 1GiB/s",
        ] {
            run(&node.addr(), line);
        }

        Self {
            jobs: Jobs::leave(node),
            old_jobs: OldJobs::leave(node),
        }
    }

    fn go_on(&self, node: &Node) {
        self.jobs.go_on(node);
        self.old_jobs.go_on(node);
        failures::go_on(node);
        details::assert_found(node);
    }
}

fn switch_all(cluster: &mut Cluster, program: &str) {
    for node in &mut cluster.nodes {
        node.program = program.into();
        node.restart();
    }
}

fn force_snapshots(cluster: &Cluster) {
    let snapshot = |node: &Node| std::fs::read(node.dir.join("raft/snapshot")).ok();

    for node in &cluster.nodes {
        let before = snapshot(node);
        wait_for("a new snapshot", || {
            node.http("POST", "/v1/cluster/pause");
            (snapshot(node) != before).then_some(())
        });
    }
}

/// Replaces every node's directory by its backup, with the program that the node runs.
fn restore_all(cluster: &mut Cluster) {
    cluster.nodes.iter_mut().for_each(Node::kill);

    for node in &mut cluster.nodes {
        std::fs::remove_dir_all(&node.dir).unwrap();
        let mut restore = Command::new(&node.program);
        restore
            .arg("restore")
            .arg(cluster.dir.join("backup").join(&node.id));
        restore.arg("--data-dir").arg(&node.dir);
        printed(restore.args((node.id == "n1").then_some("--first")));
        node.start_ready();
    }
}

#[test]
fn its_nodes_and_its_restore_find_every_job_that_this_release_has_stored() {
    let old = program(LAST);
    let small = ["--snapshot-entries=32", "--wal-cap-bytes=64MiB"];
    let mut cluster = founders("going-back", 3, &small);
    for node in &mut cluster.nodes {
        node.program.clone_from(&old);
    }
    let server = with_topic(&mut cluster);
    let servers = cluster.addrs().join(",");

    let backed_up = load::during(&servers, || {
        switch_all(&mut cluster, support::program());
        move_to(&server, "n3");
    });
    let left = Left::leave(&cluster.nodes[0]);
    force_snapshots(&cluster);
    ok(
        &server,
        &["backup", cluster.dir.join("backup").to_str().unwrap()],
    );

    run(&server, "topic create filler --partitions 1");
    jobs::gather(&cluster.nodes[0], &["filler"], "n3");
    crate::wait_metric(&cluster.nodes[0], "narad_undispatched_records 0");
    assert!(cluster.node("n3").stop().success());
    let mut produced = leave_compacted_wal(&cluster.nodes[0]);

    // n1 goes back after a crash, with the only copy of those jobs.
    cluster.node("n1").kill();
    for node in &mut cluster.nodes {
        node.program.clone_from(&old);
    }
    cluster.node("n1").start_ready();
    cluster.node("n3").start_ready();
    produced.extend(load::during(&servers, || cluster.node("n2").restart()));

    wait_consumed(&servers, "t", &[&backed_up[..], &produced].concat());
    left.go_on(&cluster.nodes[0]);

    restore_all(&mut cluster);
    wait_consumed(&servers, "t", &backed_up);
    left.go_on(&cluster.nodes[0]);
}

#[test]
fn its_node_holds_the_finalisation_back_and_its_program_is_refused_afterwards() {
    for leader in ["n1", "n2"] {
        let mut cluster = mixed_pair(&format!("finalize-led-by-{leader}"), LAST, "n1");
        cluster.lead(leader);
        let server = cluster.nodes[1].addr();

        let refusal = fails(&server, &words("cluster finalize-upgrade"));
        says(&refusal, &["held back by n1"]);
        // An entry that it cannot read would have ended the old node.
        run(&cluster.nodes[0].addr(), "topic create later");

        switch_all(&mut cluster, support::program());
        run(&server, "cluster finalize-upgrade");
        run(&cluster.nodes[0].addr(), "topic create last");
        for node in &mut cluster.nodes {
            node.program = program(LAST);
            let checked = node.command().arg("--check").output().unwrap();
            assert!(!checked.status.success());
            says(&text(&checked), &["has format 2"]);
        }
    }
}

#[test]
fn can_stop_and_the_health_of_members_work_with_its_nodes() {
    let mut cluster = founders("can-stop-old", 3, &[]);
    for node in &mut cluster.nodes {
        node.program = program(LAST);
    }
    cluster.start_ready();
    let server = cluster.nodes[0].addr();
    run(&server, "cluster can-stop n2 --wait");

    cluster.node("n3").kill();
    says(&fails(&server, &words("cluster can-stop n2")), &["n3"]);

    crate::wait_dead(&mut cluster, 0, "n3");
    run(&server, "cluster can-stop n3");
    let members = crate::json(&server, &["cluster", "members"]);
    assert_eq!(members["members"][2]["health"], "dead");
}
