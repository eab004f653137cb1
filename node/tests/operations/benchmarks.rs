//! Benchmarks on a user's cluster: what they refuse, and that they leave it as it was.

use crate::support::{Cluster, founders, rebalancing, started, wait_for};
use crate::{described, json, numbered, produce, run, says, text, words};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use std::process::{Child, Command, Output, Stdio};

/// Goes on far longer than a test, under a throttle of its own.
const LONG_FREEZE: &str = "freeze --size 1MiB --sizes 4KiB --ratios 0 --steered --leases 0 \
                           --waiting 0 --moves 1 --bandwidth 1KiB/s --server";

/// Three nodes that rebalance, with a topic and a throttle of the user's.
fn users_cluster(name: &str) -> (Cluster, String) {
    let mut cluster = rebalancing(founders(name, 3, &[]));
    cluster.start_ready();
    let server = cluster.nodes[0].addr();
    run(&server, "topic create invoices --partitions 6");
    run(&server, "cluster throttle 50MiB/s");
    (cluster, server)
}

/// The topics with the owners and epochs of their partitions, the throttle, and the pause.
fn state(server: &str) -> Value {
    let names = run(server, "topic list");
    let names = names.lines().filter_map(|row| row.split(' ').next());
    let invoices = described(server, "invoices");
    let partitions = invoices["partitions"].as_array().unwrap().iter();
    let places = partitions.map(|it| [&it["owner"], &it["epoch"], &it["target"]]);

    serde_json::json!({
        "topics": Vec::from_iter(names),
        "places": Vec::from_iter(places),
        "throttle": json(server, &["cluster", "throttle"]),
        "is_paused": run(server, "cluster plan").contains("is paused"),
    })
}

fn bench(server: &str, line: &str) -> Command {
    let mut command = crate::bench();
    command.args(line.split_whitespace());
    command.env("NARAD_SERVER", server).stdin(Stdio::null());
    command
}

/// `narad-bench cluster`, whose question gets no answer.
fn unanswered(server: &str) -> String {
    refusal(bench(server, "cluster").output().unwrap())
}

#[track_caller]
fn refusal(output: Output) -> String {
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    text(&output)
}

/// A benchmark in the middle of a move, with all its changes made.
struct Running(Child);

impl Running {
    fn start(server: &str) -> Self {
        let mut command = bench(server, LONG_FREEZE);
        let child = command.arg(server).stderr(Stdio::piped()).spawn().unwrap();
        let running = Self(child);

        // The move of an earlier run can be listed for a moment after its topic is gone.
        wait_for("it has set its throttle", || {
            (json(server, &["cluster", "throttle"])["bytes_per_s"] == 1_024).then_some(())
        });
        wait_for("it moves its throttled partition", || {
            let moves = json(server, &["cluster", "moves"]);
            (moves["moves"][0]["topic"] == "freeze-ratio-0.narad-bench").then_some(())
        });
        running
    }

    /// What it says when it fails by itself.
    fn failure(mut self) -> String {
        let errors = std::io::read_to_string(self.0.stderr.take().unwrap()).unwrap();
        assert_eq!(self.0.wait().unwrap().code(), Some(1), "{errors}");
        errors
    }

    /// Nothing reads its errors any more, as when its terminal is gone.
    fn end_with(mut self, signal: Signal) {
        drop(self.0.stderr.take());
        kill(Pid::from_raw(self.0.id().cast_signed()), signal).unwrap();
        assert!(!self.0.wait().unwrap().success());
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn a_run_reports_every_node_and_leaves_the_cluster_as_it_was() {
    let (cluster, server) = users_cluster("bench-cluster");
    let before = state(&server);
    let out = cluster.dir.join("report");

    let mut command = bench(&server, "--json cluster --yes --seconds 1 --out");
    let output = command.arg(&out).output().unwrap();

    assert!(output.status.success(), "{output:?}");
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    let column = |list: &str, field: &str| {
        let rows = report[list].as_array().unwrap().iter();
        Vec::from_iter(rows.map(|row| row.pointer(field).unwrap().clone()))
    };
    let are_positive = |values: Vec<Value>| values.iter().all(|it| it.as_f64() > Some(0.0));

    assert_eq!(column("pairs", "/from"), ["n1", "n2", "n3"]);
    assert_eq!(column("pairs", "/to"), ["n2", "n3", "n1"]);
    assert_eq!(column("drains", "/partitions"), [2, 2, 2]);
    assert_eq!(column("freezes", "/ratio").len(), 6);
    for (list, field) in [
        ("nodes", "/hardware/memory_bytes"),
        ("nodes", "/produce_us/p50"),
        ("pairs", "/bytes_per_s"),
        ("freezes", "/freeze_us"),
    ] {
        assert!(are_positive(column(list, field)), "{field}: {report}");
    }
    assert!(out.join("cluster.svg").is_file());
    assert_eq!(state(&server), before);
}

#[test]
fn without_a_yes_nothing_is_changed() {
    let (_cluster, server) = users_cluster("bench-declined");
    let before = state(&server);

    says(&unanswered(&server), &["write test topics", "use --yes"]);
    assert_eq!(state(&server), before);
}

#[test]
fn each_signal_leaves_the_cluster_as_it_was() {
    let (_cluster, server) = users_cluster("bench-signals");
    let before = state(&server);

    for signal in [
        Signal::SIGINT,
        Signal::SIGTERM,
        Signal::SIGHUP,
        Signal::SIGQUIT,
    ] {
        Running::start(&server).end_with(signal);
        assert_eq!(state(&server), before, "{signal}");
    }
}

#[test]
fn the_next_run_undoes_one_that_was_killed() {
    let (_cluster, server) = users_cluster("bench-killed");
    let before = state(&server);
    Running::start(&server).end_with(Signal::SIGKILL);
    assert_ne!(state(&server), before);

    says(&unanswered(&server), &["that run was killed"]);
    assert_eq!(state(&server), before);
}

#[test]
fn what_an_operator_has_set_stays() {
    let (_cluster, server) = users_cluster("bench-operator");
    run(&server, "cluster pause");
    let running = Running::start(&server);

    run(&server, "cluster throttle 2KiB/s");

    says(&running.failure(), &["someone has set the throttle"]);
    let after = state(&server);
    assert_eq!(after["throttle"]["bytes_per_s"], 2_048);
    assert_eq!(after["is_paused"], true);
}

#[test]
fn an_operator_who_needs_the_cluster_ends_the_run() {
    for (line, why) in [
        ("cluster resume", "someone has resumed rebalancing"),
        ("cluster drain n3 --yes", "n3 is draining"),
    ] {
        let (_cluster, server) = users_cluster("bench-disturbed");
        let running = Running::start(&server);

        run(&server, line);

        says(&running.failure(), &[why]);
        assert_eq!(state(&server)["is_paused"], false);
    }
}

#[test]
fn a_second_run_leaves_the_first_alone() {
    let (_cluster, server) = users_cluster("bench-second");
    let _running = Running::start(&server);
    let during = state(&server);

    says(&unanswered(&server), &["another narad-bench is measuring"]);
    assert_eq!(state(&server), during);
}

#[test]
fn a_cluster_with_a_running_move_is_refused() {
    let mut cluster = founders("bench-busy", 2, &[]);
    let server = crate::with_topic(&mut cluster);
    run(&server, "produce t --count 16 --size 64KiB");
    run(&server, "cluster throttle 1KiB/s");
    run(&server, "cluster move t/0 --to n2");

    says(&unanswered(&server), &["partitions are moving"]);
}

fn check(server: &str, more: &str) -> Command {
    bench(
        server,
        &format!("check --topic t --input docs --rate 8KiB/s {more}"),
    )
}

fn one_node_with_topic(name: &str) -> (Cluster, String) {
    let cluster = started(name, 1, &[]);
    let server = cluster.nodes[0].addr();
    run(&server, "topic create t --partitions 1");
    (cluster, server)
}

#[test]
fn a_check_refuses_a_topic_with_jobs_of_others_finished_or_not() {
    let (_cluster, server) = one_node_with_topic("check-others");
    produce(&server, "t", &numbered("invoice", 3));

    for next_step in ["consume t --count 3", "topic list"] {
        says(
            &refusal(check(&server, "").output().unwrap()),
            &["t has jobs of others"],
        );
        assert_eq!(crate::partition(&server)["hwm"], 3);
        run(&server, next_step);
    }
}

#[test]
fn a_check_refuses_a_topic_that_has_a_worker_or_a_child() {
    let (_cluster, server) = one_node_with_topic("check-used");
    run(&server, "consume t");
    says(
        &refusal(check(&server, "").output().unwrap()),
        &["has had a consumer"],
    );

    run(&server, "topic create audit --parent t");
    says(
        &refusal(check(&server, "").output().unwrap()),
        &["feeds the topic audit"],
    );
}

#[test]
fn a_check_gives_back_a_job_that_comes_while_it_runs() {
    let (_cluster, server) = one_node_with_topic("check-late");
    let running = check(&server, "").stderr(Stdio::piped()).spawn().unwrap();
    wait_for("it produces", || {
        (crate::partition(&server)["hwm"].as_u64() > Some(0)).then_some(())
    });

    produce(&server, "t", &numbered("late-invoice", 1));

    says(
        &refusal(running.wait_with_output().unwrap()),
        &["has got jobs of others"],
    );
    let found = json(&server, &words("peek t --search late-invoice"));
    assert_eq!(found["deliveries"], 0, "{found}");
}

#[test]
fn a_topic_can_be_checked_twice() {
    let (_cluster, server) = one_node_with_topic("check-twice");
    for _ in 0..2 {
        let output = check(&server, "--seconds 1").output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }
}
