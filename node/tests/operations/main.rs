//! What an operator does and meets: founding on disks that were lost, forgetting a node, a lost
//! quorum, pausing, watching. On real processes.

#[path = "../support/client.rs"]
mod client;
#[path = "../support/mod.rs"]
mod support;

#[path = "../../../storage/tests/common/small_disk.rs"]
mod small_disk;

mod access;
mod addresses;
mod asked;
mod backups;
mod cancelled;
mod children;
mod clocks;
mod containers;
mod controller;
mod daily;
mod damage;
mod dependents;
mod disk_errors;
mod disks;
mod drains;
mod drills;
mod extras;
mod forwarding;
mod founding;
mod goodbye;
mod load;
mod once;
mod package;
mod queues;
mod releases;
mod removed;
mod replica;
mod restore;
mod saved;
mod service;
mod session;
mod silence;
mod snapshots;
mod space;
mod strangers;
mod surface;
mod tokio_client;
mod tokio_worker;
mod watching;
mod worst_day;

use std::collections::BTreeSet;
use std::io::Write;
use std::process::{Command, Output, Stdio};
use support::{Cluster, wait_for};

/// A command of the program against these servers.
fn narad(server: &str, args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_narad"));
    command
        .args(args)
        .env("NARAD_SERVER", server)
        .stdin(Stdio::null());
    command
}

/// `narad-bench`, which `cargo test --workspace` builds beside the program.
fn bench() -> Command {
    Command::new(std::path::Path::new(env!("CARGO_BIN_EXE_narad")).with_file_name("narad-bench"))
}

fn on_tokio<T>(work: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    tokio::task::LocalSet::new().block_on(&runtime, work)
}

fn text(output: &Output) -> String {
    let both = [&output.stdout[..], &output.stderr[..]].concat();
    String::from_utf8_lossy(&both).into_owned()
}

/// Runs a command that must succeed; what it printed.
fn ok(server: &str, args: &[&str]) -> String {
    let output = narad(server, args).output().expect("narad runs");
    assert!(output.status.success(), "narad {args:?}: {}", text(&output));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Runs a command that must fail; everything that it printed.
fn fails(server: &str, args: &[&str]) -> String {
    let output = narad(server, args).output().expect("narad runs");
    assert!(
        !output.status.success(),
        "narad {args:?}: {}",
        text(&output)
    );
    text(&output)
}

/// Runs a command that must succeed; the JSON that it printed.
fn json(server: &str, args: &[&str]) -> serde_json::Value {
    serde_json::from_str(&ok(server, &[args, &["--json"]].concat())).expect("JSON")
}

/// Runs a command that must succeed; its lines, and what it said beside them.
fn lines_and_notes(server: &str, args: &[&str]) -> (Vec<String>, String) {
    let output = narad(server, args).output().expect("narad runs");
    assert!(output.status.success(), "narad {args:?}: {}", text(&output));
    let lines = String::from_utf8_lossy(&output.stdout)
        .lines()
        .map(String::from)
        .collect();
    (lines, String::from_utf8_lossy(&output.stderr).into_owned())
}

#[track_caller]
fn says(told: &str, parts: &[&str]) {
    for part in parts {
        assert!(told.contains(part), "{part:?} is missing:\n{told}");
    }
}

/// Starts all nodes, and makes a topic `t` of one partition that moves only by hand; the first node's address.
fn with_topic(cluster: &mut Cluster) -> String {
    cluster.start_all();
    cluster.wait_ready();
    let server = cluster.nodes[0].addr();
    ok(&server, &["cluster", "pause"]);
    ok(&server, &["topic", "create", "t", "--partitions", "1"]);
    move_to(&server, "n1");
    server
}

/// The one partition of `t`.
fn partition(server: &str) -> serde_json::Value {
    json(server, &["topic", "describe", "t"])["partitions"][0].take()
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

fn restart(node: &mut support::Node) {
    assert!(node.stop().success());
    node.start();
    node.wait_ready();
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

/// Starts to produce these lines; further arguments as given.
fn producing(server: &str, args: &[&str], lines: &[String]) -> std::process::Child {
    let mut child = narad(server, args)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("narad runs");
    let mut input = child.stdin.take().expect("a pipe");
    let text = lines.join("\n");
    std::thread::spawn(move || {
        // A command that gives up early closes its end.
        let _ = input.write_all(text.as_bytes());
    });
    child
}

fn produce(server: &str, topic: &str, lines: &[String]) {
    let child = producing(server, &["produce", topic], lines);
    let output = child.wait_with_output().expect("it ends");
    assert!(output.status.success(), "{}", text(&output));
}

/// Produces `each` lines into each of the partitions of a topic, by name; all of them.
fn produce_everywhere(server: &str, topic: &str, partitions: u32, each: usize) -> Vec<String> {
    let mut all = Vec::new();
    for partition in 0..partitions {
        let lines = numbered(&format!("{topic}-{partition}"), each);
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

/// Waits until the others count a node as dead.
fn wait_dead(cluster: &mut Cluster, at: usize, id: &str) {
    wait_for("it is marked dead", || {
        (cluster.nodes[at].member(id)?["status"] == "dead").then_some(())
    });
}
