//! What `narad salvage` hands over, what it leaves, and what it says about both.

use super::{consume, forget, move_until_source_dies, wait_exactly, with_jobs};
use crate::old_data::jobs::gather;
use crate::support::{Cluster, quick, wait_for};
use crate::{fails, json, numbered, ok, partition, produce, run, says, wait_dead};

fn started_pair(name: &str, program: Option<&str>) -> Cluster {
    let name = crate::releases::case_name(name, program);
    let mut cluster = crate::with_voter_and_learner(quick::no_nodes(&name));
    for node in &mut cluster.nodes {
        node.program = program.unwrap_or(crate::support::program()).into();
        node.start_ready();
    }

    // An earlier release rebalances in any test.
    run(&cluster.nodes[0].addr(), "cluster pause");
    cluster
}

#[test]
fn a_forgotten_owner_repeats_no_job_of_the_promoted_copy_unless_it_is_told_to() {
    let (mut cluster, server, jobs) = with_jobs("salvage-point", &[]);
    move_until_source_dies(&mut cluster);
    wait_for("the copy is promoted", || {
        (partition(&server)["owner"] == "n2").then_some(())
    });
    consume(&server, jobs.len());
    forget(&mut cluster, "n1");

    let source = cluster.node("n1");
    source.start();
    assert!(source.wait_end().success());
    says(&source.log(), &["skipped 100 records", "--all"]);

    let dir = source.dir.display().to_string();
    let report = json(&server, &["salvage", &dir]);
    assert_eq!([&report["records"], &report["carried"]], [0, 100]);

    for count in [100, 0] {
        assert_eq!(json(&server, &["salvage", &dir, "--all"])["records"], count);
    }
    wait_exactly(&server, "t", &jobs);
}

#[test]
fn a_topic_that_a_restore_has_lost_stays_on_the_disk_until_it_is_sent_somewhere() {
    salvage_a_lost_topic(None);
}

/// The nodes run `program`, and the salvage is this release's.
pub(crate) fn salvage_a_lost_topic(program: Option<&str>) {
    let mut cluster = started_pair("salvage-lost", program);
    let server = cluster.node("n1").addr();
    let learner = cluster.node("n2").addr();
    run(&server, "topic create kept --partitions 1");
    gather(&cluster.nodes[0], &["kept"], "n1");
    let backup = cluster.node("n1").dir.with_extension("backup");
    ok(&server, &["backup", backup.to_str().unwrap()]);

    // n2 has `logged` in a log, and the other two in its WAL.
    let jobs = numbered("job", 20);
    for (topic, owner) in [("waiting", "n1"), ("logged", "n2")] {
        run(&learner, &format!("topic create {topic} --partitions 1"));
        gather(&cluster.nodes[0], &[topic], owner);
    }
    produce(&learner, "logged", &jobs);
    wait_exactly(&server, "logged", &jobs);
    cluster.node("n1").kill();
    for topic in ["waiting", "kept"] {
        super::snapshots::post(cluster.node("n2"), topic, &jobs);
    }
    assert!(cluster.node("n2").stop().success());

    super::put_back(cluster.node("n1"), &backup.join("n1"));
    cluster.node("n1").start_ready();
    wait_dead(&mut cluster, 0, "n2");
    run(&server, "cluster forget n2 --accept-loss");
    run(&server, "topic create logged --partitions 2");
    run(&server, "topic create other --partitions 1");

    let dir = cluster.node("n2").dir.display().to_string();
    says(
        &fails(&server, &["salvage", &dir]),
        &[
            "keep this disk",
            "logged (20 records), waiting (20 records)",
        ],
    );
    for (typo, problem) in [
        ("loged=logged", "no lost topic"),
        ("kept=other", "no lost topic"),
        ("logged=loged", "no topic"),
    ] {
        says(
            &fails(&server, &["salvage", &dir, "--into", typo]),
            &[problem],
        );
    }

    let both = [
        "salvage",
        &dir,
        "--into=logged=logged",
        "--into=waiting=other",
    ];
    assert_eq!(json(&server, &both)["records"], 40);
    assert_eq!(json(&server, &["salvage", &dir])["records"], 0);
    for topic in ["kept", "logged", "other"] {
        wait_exactly(&server, topic, &jobs);
    }
}

#[test]
fn a_deleted_topic_fails_no_salvage_and_a_damaged_job_does() {
    salvage_a_deleted_and_a_damaged_topic(None);
}

pub(crate) fn salvage_a_deleted_and_a_damaged_topic(program: Option<&str>) {
    let mut cluster = started_pair("salvage-deleted", program);
    let server = cluster.node("n1").addr();
    for topic in ["deleted", "t"] {
        run(&server, &format!("topic create {topic} --partitions 1"));
        gather(&cluster.nodes[0], &[topic], "n1");
        gather(&cluster.nodes[0], &[topic], "n2");
        produce(&server, topic, &numbered(topic, 1));
        wait_exactly(&server, topic, &numbered(topic, 1));
    }

    // n1 needs n2 to get rid of its old copies, and inherits no partition of which it has one.
    wait_for("both old copies are gone", || {
        let reclaimed = cluster.nodes[0].log().matches("copy reclaimed").count();
        (reclaimed == 2).then_some(())
    });
    assert!(cluster.node("n2").stop().success());
    run(&server, "topic delete deleted");
    wait_dead(&mut cluster, 0, "n2");
    run(&server, "cluster forget n2 --accept-loss");

    let node = cluster.node("n2");
    let damaged = super::snapshot(node);
    let report = json(&server, &["salvage", node.dir.to_str().unwrap()]);
    assert_eq!([&report["records"], &report["unwanted"]], [1, 1]);

    let flip = "sed -i s/t-000000/t-000001/ partitions/*/*.seg";
    let mut shell = std::process::Command::new("sh");
    assert!(
        shell
            .args(["-c", flip])
            .current_dir(&damaged)
            .status()
            .unwrap()
            .success()
    );
    says(
        &fails(&server, &["salvage", damaged.to_str().unwrap()]),
        &["has destroyed 1 record"],
    );
}
