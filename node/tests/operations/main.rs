//! What users and operators do and meet, on real processes, grouped as the manual is.

#[path = "../support/client.rs"]
mod client;
#[path = "../support/mod.rs"]
mod support;

#[path = "../../../storage/tests/common/small_disk.rs"]
mod small_disk;

mod backups;
mod benchmarks;
mod bursts;
mod clients;
mod cluster;
mod load;
mod moves;
mod old_data;
mod queue;
mod recovery;
mod releases;
mod security;
mod surface;
mod uptime;

use futures::future::{Either, select};
use narad_launch::http;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use support::commands::{
    fails, json, lines_and_notes, narad, ok, produce, producing, run, says, text, words,
};
use support::{Cluster, wait_for};

/// For a [`support::quick`] cluster that is to notice every failure, but to mark no node dead.
const NEVER_DEAD: [&str; 2] = [
    "--dead-after-ms=3600000",
    "--force-promote-after-ms=7200000",
];

/// Another program that `cargo test --workspace` builds beside the node.
fn built(name: &str) -> PathBuf {
    Path::new(env!("CARGO_BIN_EXE_narad")).with_file_name(name)
}

fn bench() -> Command {
    with_time_limit("narad-bench")
}

/// The program that the quickstart runs.
fn checker() -> Command {
    with_time_limit("narad-check")
}

fn with_time_limit(program: &str) -> Command {
    let mut command = Command::new(built(program));
    narad_launch::process::limit_time(&mut command, support::HANG);
    command
}

fn on_tokio<T>(work: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let watchdog = Box::pin(support::watchdog(tokio::time::sleep));
    match tokio::task::LocalSet::new().block_on(&runtime, select(Box::pin(work), watchdog)) {
        Either::Left((result, _)) => result,
        Either::Right(_) => unreachable!("the watchdog only panics"),
    }
}

/// Two nodes that are not started yet: n1 votes alone, and n2 only learns.
fn voter_and_learner(name: &str) -> Cluster {
    with_voter_and_learner(support::no_nodes(name))
}

/// Adds those two to a cluster that has no nodes yet.
fn with_voter_and_learner(mut cluster: Cluster) -> Cluster {
    let one_voter = ["--max-voters=1", "--min-voters=1"];
    cluster.try_add_founders("n", 1, &one_voter).unwrap();
    cluster.add("n2", &[&format!("--join={}", cluster.nodes[0].addr())]);
    cluster
}

/// Starts all nodes, and makes a topic `t` of one partition that moves only by hand; the first
/// node's address.
fn with_topic(cluster: &mut Cluster) -> String {
    cluster.start_ready();
    let server = cluster.nodes[0].addr();
    // Earlier releases rebalance even in a steady cluster.
    ok(&server, &["cluster", "pause"]);
    ok(&server, &["topic", "create", "t", "--partitions", "1"]);
    move_to(&server, "n1");
    server
}

/// A topic as the first of these servers that answers describes it. Waits call this in a loop, and
/// a request costs far less than starting `narad topic describe`.
#[track_caller]
fn described(servers: &str, topic: &str) -> serde_json::Value {
    let ask = |server: &str| {
        let mut addr: SocketAddr = server.parse().unwrap();
        addr.set_port(addr.port() + 2);

        let call = format!("GET /v1/topics/{topic}");
        let (status, body) = http::request(&addr.to_string(), None, &call, "", "").ok()?;
        let view: serde_json::Value = serde_json::from_str(&body).ok()?;
        (status == 200 && view["partitions"][0]["known"].is_boolean()).then_some(view)
    };

    // The command waits for a node that is starting.
    let view = servers.split(',').find_map(ask);
    view.unwrap_or_else(|| json(servers, &["topic", "describe", topic]))
}

/// The one partition of `t`.
fn partition(server: &str) -> serde_json::Value {
    described(server, "t")["partitions"][0].take()
}

/// Waits until this node serves the one partition of `t`.
fn move_to(server: &str, id: &str) {
    wait_for(&format!("t/0 is at {id}"), || {
        let now = partition(server);
        if now["owner"] != id && now["target"] == "" {
            // Refused while the node still has an old copy.
            let _ = narad(server, &["cluster", "move", "t/0", "--to", id]).output();
        }
        (now["owner"] == id && now["known"] == true).then_some(())
    });
}

/// Waits until so many records of `t` are in its one partition.
fn wait_appended(server: &str, records: usize) {
    wait_for("they are appended", || {
        (partition(server)["hwm"] == records).then_some(())
    });
}

fn wait_metric(node: &support::Node, sample: &str) {
    wait_for(sample, || {
        node.http("GET", "/metrics")?
            .1
            .lines()
            .any(|line| line == sample)
            .then_some(())
    });
}

/// Produces so many lines into each of the partitions of a topic, by name; all of them.
fn produce_everywhere(
    server: &str,
    topic: &str,
    partitions: u32,
    per_partition: usize,
) -> Vec<String> {
    let mut all = Vec::new();
    for partition in 0..partitions {
        let lines = numbered(&format!("{topic}-{partition}"), per_partition);
        let args = ["produce", topic, "--partition", &partition.to_string()];
        let child = producing(server, &args, &lines);
        let output = child.wait_with_output().expect("it ends");
        assert!(output.status.success(), "{}", text(&output));
        all.extend(lines);
    }
    all
}

fn numbered(prefix: &str, count: usize) -> Vec<String> {
    (0..count).map(|n| format!("{prefix}-{n:06}")).collect()
}

/// Consumes until each of these was seen; they are acknowledged.
fn wait_consumed(server: &str, topic: &str, lines: &[String]) {
    let mut missing: BTreeSet<&str> = lines.iter().map(String::as_str).collect();
    wait_for("every acknowledged record comes", || {
        for line in ok(server, &["consume", topic]).lines() {
            missing.remove(line);
        }
        missing.is_empty().then_some(())
    });
}

/// The most memory that a process has had resident.
fn peak_bytes(pid: i32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let rest = status.split_once("VmHWM:").unwrap().1;
    rest.split_whitespace()
        .next()
        .unwrap()
        .parse::<u64>()
        .unwrap()
        << 10
}

/// Whether a process has stopped, as `NARAD_STOP_BEFORE` makes it.
fn stands_still(pid: i32) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let state = stat.rsplit_once(") ").map(|(_, rest)| rest.chars().next());
    state.flatten() == Some('T')
}

/// Waits until the others count a node as dead. That takes a [`support::quick`] cluster.
fn wait_dead(cluster: &mut Cluster, at: usize, id: &str) {
    wait_for("it is marked dead", || {
        (cluster.nodes[at].member(id)?["status"] == "dead").then_some(())
    });
}
