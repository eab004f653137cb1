//! Recovery loses no job that a sound disk holds.

pub(crate) mod salvage;
mod snapshots;
pub(crate) mod staged;

use crate::support::{Cluster, Node, copy_dir, quick, wait_for};
use crate::{numbered, ok, produce, run, wait_appended, wait_dead, with_topic};
use std::fs;
use std::path::{Path, PathBuf};

const NO_PROMOTION: &str = "--force-promote-after-ms=3600000";

/// Three nodes, of which n1 has these jobs in `t`, and the address of n3.
fn with_jobs(name: &str, more: &[&str]) -> (Cluster, String, Vec<String>) {
    start_with_jobs(quick::founders(name, 3, more))
}

fn start_with_jobs(mut cluster: Cluster) -> (Cluster, String, Vec<String>) {
    let owner = with_topic(&mut cluster);
    let jobs = numbered("job", 100);
    append(&owner, &jobs, jobs.len());

    let server = cluster.node("n3").addr();
    (cluster, server, jobs)
}

fn append(server: &str, jobs: &[String], end: usize) {
    produce(server, "t", jobs);
    wait_appended(server, end);
}

/// Moves `t` from n1 to n2, until n2 has copied everything and n1 dies.
fn move_until_source_dies(cluster: &mut Cluster) {
    let source = cluster.node("n1");
    source
        .next_env
        .push(("NARAD_DIE_BEFORE".into(), "source_freeze".into()));
    source.restart();
    source.may_fail();

    begin_move(cluster);
    cluster.node("n1").wait_end();
}

fn begin_move(cluster: &mut Cluster) {
    let server = cluster.node("n3").addr();

    // It is refused while n2 has an old copy, and its answer is lost if the source leads and dies.
    wait_for("the move begins", || {
        let order = crate::narad(&server, &["cluster", "move", "t/0", "--to", "n2"]).output();
        (order.unwrap().status.success() || !cluster.node("n1").runs()).then_some(())
    });
}

/// Has n3 give a node up, once that counts as dead.
fn forget(cluster: &mut Cluster, id: &str) {
    wait_dead(cluster, 2, id);
    run(
        &cluster.node("n3").addr(),
        &format!("cluster forget {id} --accept-loss"),
    );
}

/// Copies a stopped node's directory, so that nothing shows it to be a copy.
fn snapshot(node: &Node) -> PathBuf {
    let snapshot = node.dir.with_extension("snapshot");
    copy_dir(&node.dir, &snapshot);
    fs::remove_file(snapshot.join("start.json")).unwrap();
    snapshot
}

fn put_back(node: &Node, snapshot: &Path) {
    fs::remove_dir_all(&node.dir).unwrap();
    copy_dir(snapshot, &node.dir);
}

/// Waits until a topic's unfinished jobs are these, each once.
fn wait_exactly(server: &str, topic: &str, jobs: &[String]) {
    let mut expected = jobs.to_vec();
    expected.sort();

    let mut found = wait_for("the jobs are there", || {
        let output = crate::narad(server, &["peek", topic]).output().unwrap();
        let found = Vec::from_iter(
            String::from_utf8(output.stdout)
                .unwrap()
                .lines()
                .map(String::from),
        );
        jobs.iter().all(|job| found.contains(job)).then_some(found)
    });
    found.sort();
    assert_eq!(found, expected);
}

fn consume(server: &str, count: usize) {
    ok(server, &["consume", "t", "--count", &count.to_string()]);
}
