//! The command line against real nodes: what it prints, how it fails, how it ends.
//!
//! Invariants: exit codes, hints and JSON fields are an interface; a command that is
//! refused leaves nothing behind.

#[path = "../support/mod.rs"]
mod support;

mod build;
mod consume;
mod help;
mod input;
mod manual;
mod notices;
mod saved_lines;
mod scripts;
mod setup;
mod spread;
mod work;

use narad_launch::process::signal;
use serde_json::Value;
use setup::{fails, founding, produce, window};
use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Read, Write};
use std::process::{Child, ChildStdout, Stdio};
use support::commands::{narad, ok, output, producing};
use support::{Node, free_ports, wait_for, wait_settled};

fn json_lines(text: &str) -> Vec<Value> {
    text.lines()
        .map(|line| serde_json::from_str(line).expect("a JSON line"))
        .collect()
}

fn values(text: &str) -> BTreeSet<&str> {
    text.lines().collect()
}

#[test]
fn wrong_usage_exits_with_2() {
    for args in [
        &["frobnicate"][..],
        &["produce"],
        &["produce", "t", "--key", "k", "--partition", "1"],
        &["topic", "create"],
        &["topic", "create", "t", "--partitions", "0"],
        &["cluster", "move", "orders", "--to", "n2"],
        &["cluster", "throttle", "fast"],
        &[
            "replay",
            "t",
            "--partition",
            "0",
            "--from",
            "5",
            "--to",
            "3",
        ],
    ] {
        let error = fails("127.0.0.1:1", 2, args);
        assert!(!error.is_empty(), "{args:?} says nothing");
    }
}

#[test]
fn a_wrong_address_says_what_to_do() {
    let port = free_ports();
    let server = format!("127.0.0.1:{port}");
    let error = fails(&server, 1, &["topic", "list", "--timeout", "5"]);
    assert!(
        error.contains(&server) && error.contains("--server"),
        "{error}"
    );
    let error = fails(
        &server,
        1,
        &["cluster", "members", "--json", "--timeout", "5"],
    );
    let error: Value = serde_json::from_str(error.trim()).expect("a JSON error");
    assert_eq!(error["error"]["code"], "connect");
}

#[test]
fn topics_live_and_die() {
    let (_cluster, server) = founding(1, &[]);
    let error = fails(&server, 1, &["topic", "describe", "orders"]);
    assert!(
        error.contains("orders") && error.contains("hint"),
        "{error}"
    );

    let created = ok(
        &server,
        &["topic", "create", "orders", "--partitions", "3", "--json"],
    );
    let created: Value = serde_json::from_str(&created).expect("JSON");
    assert_eq!(created["partitions"].as_array().map(Vec::len), Some(3));
    assert_eq!(created["partitions"][0]["owner"], "n1");

    let error = fails(
        &server,
        1,
        &["topic", "create", "orders", "--partitions", "5"],
    );
    assert!(error.contains("hint"), "{error}");

    assert!(ok(&server, &["topic", "list"]).contains("orders"));
    assert!(ok(&server, &["topic", "describe", "orders"]).contains("n1"));

    let alter = |visibility: &str| {
        let change = ["--visibility-ms", visibility, "--json"];
        output(
            &server,
            &[&["topic", "alter", "orders"], &change[..]].concat(),
        )
    };
    let altered: Value = serde_json::from_slice(&alter("5000").stdout).expect("JSON");
    assert_eq!(altered["settings"]["visibility_ms"], 5_000);
    assert_eq!(alter("99999999999").status.code(), Some(1), "refused whole");
    let kept = ok(&server, &["topic", "describe", "orders", "--json"]);
    let kept: Value = serde_json::from_str(&kept).expect("JSON");
    assert_eq!(kept["settings"]["visibility_ms"], 5_000);

    watching_fits_a_small_window(&server);

    ok(&server, &["topic", "delete", "orders"]);
    assert!(!ok(&server, &["topic", "list"]).contains("orders"));
    fails(&server, 1, &["topic", "delete", "orders"]);
}

/// Rows are written at their place, one by one.
fn watching_fits_a_small_window(server: &str) {
    let rows = 3;
    let columns = 30;
    let (mut seen, inner) = window(rows, columns);
    let mut child = narad(server, &["cluster", "members", "--watch"])
        .stdout(inner)
        .spawn()
        .expect("narad runs");
    let mut shown = String::new();
    let mut part = [0; 4_096];
    while !shown.contains("more rows") {
        let count = seen.read(&mut part).expect("the command shows more");
        shown.push_str(&String::from_utf8_lossy(&part[..count]));
    }
    signal(&child, nix::sys::signal::Signal::SIGINT);
    assert!(child.wait().expect("ends").success());
    let places = shown
        .split("\x1b[")
        .filter_map(|part| part.split_once(";1H"));
    for (row, _) in places {
        assert!(row.parse::<u16>().expect("a row") <= rows, "{shown:?}");
    }
    for line in shown.split("\x1b[K").skip(1) {
        let line = line.split('\x1b').next().unwrap_or("");
        assert!(line.chars().count() <= usize::from(columns), "{shown:?}");
    }
}

#[test]
fn what_is_produced_is_consumed_and_replayed() {
    let (_cluster, server) = founding(1, &[]);
    let error = fails(
        &server,
        1,
        &["produce", "nowhere", "--count", "1", "--size", "10"],
    );
    assert!(error.contains("nowhere"), "{error}");
    assert!(
        !ok(&server, &["topic", "list"]).contains("nowhere"),
        "nothing is half-created"
    );
    ok(&server, &["topic", "create", "t", "--partitions", "1"]);
    let lines = ["one\ntwo\n\nfour".to_owned()];
    let producer = producing(&server, &["produce", "t", "--raw"], &lines);
    assert!(producer.wait_with_output().unwrap().status.success());
    wait_settled(&server);
    let expected = BTreeSet::from(["one", "two", "", "four"]);

    let kept = ok(&server, &["consume", "t", "--no-ack"]);
    assert_eq!(values(&kept), expected, "--no-ack prints");
    let taken = ok(&server, &["consume", "t", "--json"]);
    let taken = json_lines(&taken);
    let seen: BTreeSet<&str> = taken
        .iter()
        .map(|line| line["value"].as_str().expect("text"))
        .collect();
    assert_eq!(seen, expected, "and gives back");
    assert!(
        taken
            .iter()
            .all(|line| line["deliveries"].as_u64() >= Some(2)),
        "{taken:?}"
    );
    assert_eq!(
        ok(&server, &["consume", "t"]),
        "",
        "what is acknowledged does not come again"
    );

    let again = ok(&server, &["replay", "t", "--partition", "0", "--from", "0"]);
    assert_eq!(
        again, "one\ntwo\n\nfour\n",
        "a replay has the order of the log"
    );
    let part = ok(
        &server,
        &[
            "replay",
            "t",
            "--partition",
            "0",
            "--from",
            "1",
            "--to",
            "3",
            "--json",
        ],
    );
    let offsets: Vec<u64> = json_lines(&part)
        .iter()
        .filter_map(|line| line["offset"].as_u64())
        .collect();
    assert_eq!(offsets, [1, 2]);
    let since = |time: &str| {
        let args = ["replay", "t", "--partition", "0", "--from-time", time];
        ok(&server, &args).lines().count()
    };
    assert_eq!((since("1h"), since("9999999999999")), (4, 0));
    let error = fails(
        &server,
        1,
        &["replay", "t", "--partition", "9", "--from", "0"],
    );
    assert!(error.contains("0 records printed"), "{error}");
}

#[test]
fn a_line_that_is_too_long_is_named_and_the_ones_before_are_kept() {
    let (cluster, server) = founding(1, &[]);
    ok(&server, &["topic", "create", "t", "--partitions", "1"]);
    let file = cluster.dir.join("input");
    let mut text = b"short\n".to_vec();
    text.extend(vec![b'x'; 3 << 20]);
    std::fs::write(&file, text).expect("written");
    let file = file.to_str().expect("a path");
    let error = fails(&server, 1, &["produce", "t", "--file", file]);
    assert!(error.contains("line 2"), "{error}");
    wait_settled(&server);
    assert_eq!(ok(&server, &["consume", "t"]), "short\n");
}

#[test]
fn generated_records_and_keys() {
    let (_cluster, server) = founding(1, &[]);
    ok(&server, &["topic", "create", "t", "--partitions", "4"]);

    let told = ok(
        &server,
        &[
            "produce", "t", "--count", "5000", "--size", "100", "--key", "k", "--json",
        ],
    );
    let told: Value = serde_json::from_str(&told).expect("JSON");
    assert_eq!(told["records"], 5000);
    wait_settled(&server);

    let lines = ok(&server, &["consume", "t", "--json"]);
    let lines = json_lines(&lines);
    assert_eq!(lines.len(), 5000);
    assert!(
        lines
            .iter()
            .all(|line| line["key"] == "k" && line["value"].as_str().map(str::len) == Some(100))
    );
    let partitions: BTreeSet<u64> = lines
        .iter()
        .filter_map(|line| line["partition"].as_u64())
        .collect();
    assert_eq!(partitions.len(), 1, "one key goes to one partition");

    // 2000 records with this key are more than a call may carry.
    let key = "k".repeat(3_000);
    ok(
        &server,
        &[
            "produce", "t", "--count", "2000", "--size", "1", "--key", &key,
        ],
    );
}

/// Starts a command; what it prints, and the rest of it.
fn piped(server: &str, args: &[&str]) -> (Child, BufReader<ChildStdout>) {
    let mut child = narad(server, args)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("narad runs");
    let output = BufReader::new(child.stdout.take().expect("a pipe"));
    (child, output)
}

/// What a command told on standard error until it ended, and its exit code. Whether it had to wait
/// for its reader depends on the machine, and is left out.
fn end_of(mut child: Child) -> (String, Option<i32>) {
    let mut told = String::new();
    let mut error = child.stderr.take().expect("a pipe");
    error.read_to_string(&mut told).expect("read");
    let told = told
        .split_inclusive('\n')
        .filter(|line| !line.contains("waiting for standard output"));
    (told.collect(), child.wait().expect("ends").code())
}

#[test]
fn a_closed_standard_error_leaves_the_exit_code_alone() {
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let mut command = narad("127.0.0.1:1", &["context", "use", "nosuch"]);
    let expected = command.output().unwrap().status.code();
    assert_ne!(expected, Some(0));
    assert_eq!(command.stderr(writer).status().unwrap().code(), expected);
}

/// The thread that takes a command's first signal then starts another one, which inherits its name.
fn wait_signal_taken(child: &Child) {
    wait_for("the command has taken the signal", || {
        let threads = std::fs::read_dir(format!("/proc/{}/task", child.id())).ok()?;
        let names = threads
            .filter_map(|thread| std::fs::read_to_string(thread.ok()?.path().join("comm")).ok());
        names.filter(|name| name.trim() == "signals").nth(1)
    });
}

/// Interrupts a command that is busy printing: lines that it printed, and how it ended.
fn interrupted(server: &str, args: &[&str]) -> (usize, String, Option<i32>) {
    let (child, mut output) = piped(server, args);
    let mut lines = String::new();
    output.read_line(&mut lines).expect("a line");
    // It stands in the pipe, and sees the signal before it asks for more.
    signal(&child, nix::sys::signal::Signal::SIGTERM);
    wait_signal_taken(&child);
    output.read_to_string(&mut lines).expect("text");
    let (told, code) = end_of(child);
    (lines.lines().count(), told, code)
}

const REPLAY: [&str; 7] = ["replay", "t", "--partition", "0", "--from", "0", "--json"];

#[test]
fn readers_that_go_away_end_a_command_and_signals_fail_it_and_nothing_is_lost() {
    let (_cluster, server) = founding(1, &[]);
    ok(&server, &["topic", "create", "t", "--partitions", "1"]);
    let all = 60_000;
    ok(
        &server,
        &["produce", "t", "--count", "60000", "--size", "40"],
    );
    wait_settled(&server);
    for args in [&REPLAY[..], &["consume", "t", "--json"]] {
        let (child, mut output) = piped(&server, args);
        output.read_line(&mut String::new()).expect("a line");
        drop(output);
        let (told, code) = end_of(child);
        assert_eq!(code, Some(0), "{told}");
        assert!(json_lines(&told)[0]["records"].is_u64(), "{told}");
    }

    let (printed, told, code) = interrupted(&server, &REPLAY);
    assert_eq!(code, Some(1), "{told}");
    assert!((1..all).contains(&printed), "{printed}");
    let told = json_lines(&told);
    assert_eq!(told[0]["records"], printed);
    assert_eq!(told[1]["error"]["code"], "interrupted");
    let go_on = format!("--from {printed}");
    let hint = told[1]["error"]["hint"].as_str().expect("text");
    assert!(hint.contains(&go_on), "{hint}");

    let (printed, told, code) =
        interrupted(&server, &["consume", "t", "--count", "60000", "--json"]);
    assert_eq!(code, Some(1), "{told}");
    let told = json_lines(&told);
    // The line in the pipe is not acknowledged if it is read late.
    let acknowledged = told[0]["acknowledged"].as_u64().expect("a number") as usize;
    assert!((printed - 1..=printed).contains(&acknowledged), "{told:?}");
    assert_eq!(told[1]["error"]["code"], "interrupted");
    // Every record that was not acknowledged comes again; what was printed before was acknowledged.
    let rest = json_lines(&ok(&server, &["consume", "t", "--json"])).len();
    assert_eq!(rest, all - 1 - acknowledged);
}

#[test]
fn ctrl_c_ends_follow_with_its_totals_and_fails_produce() {
    let (_cluster, server) = founding(1, &[]);
    ok(&server, &["topic", "create", "t", "--partitions", "1"]);
    let mut input = narad(&server, &["produce", "t"])
        .stdin(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("narad runs");
    let mut typed = input.stdin.take().expect("a pipe");
    let (child, mut output) = piped(&server, &["consume", "t", "--follow"]);
    for line in ["one\n", "two\n"] {
        typed.write_all(line.as_bytes()).expect("written");
        let mut got = String::new();
        output.read_line(&mut got).expect("a line");
        assert_eq!(got, line, "both go on waiting");
    }
    signal(&child, nix::sys::signal::Signal::SIGINT);
    let (told, code) = end_of(child);
    assert_eq!(code, Some(0), "{told}");
    assert!(told.contains("2 records printed, 2 acknowledged"), "{told}");
    signal(&input, nix::sys::signal::Signal::SIGINT);
    let (told, code) = end_of(input);
    assert_eq!(code, Some(1), "{told}");
    assert!(told.contains("2 records confirmed"), "{told}");
    assert!(told.contains("interrupted"), "{told}");
}

#[test]
fn a_node_that_cannot_start_says_why_and_changes_nothing() {
    let (mut cluster, server) = founding(1, &[]);
    ok(&server, &["topic", "create", "t", "--partitions", "1"]);
    produce(&server, "t", "kept\n");

    let dir = cluster.nodes[0].dir.clone();
    let port = cluster.nodes[0].port;
    let refused = |id: &str, dir: &std::path::Path, port: u16, says: &str| {
        let mut node = Node::new(crate::support::program(), id, dir, port);
        node.set("--peers", &format!("{id}={}", node.addr()));
        let mut command = node.command();
        narad_launch::process::limit_time(&mut command, support::HANG);
        let output = command.output().expect("narad runs");
        let text = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(output.status.code() > Some(0), "{text}");
        assert!(text.contains(says), "'{says}' is missing in: {text}");
    };

    refused("n1", &dir, free_ports(), dir.to_str().unwrap());
    refused("n1", &cluster.dir.join("fresh"), port, &port.to_string());
    assert_eq!(
        ok(&server, &["consume", "t", "--no-ack"]),
        "kept\n",
        "the node was not disturbed"
    );

    assert!(cluster.nodes[0].stop().success(), "SIGTERM is a clean end");
    refused("n9", &dir, port, "n1");
    cluster.start_ready();
    assert_eq!(
        ok(&server, &["consume", "t"]),
        "kept\n",
        "and nothing is lost"
    );
}

#[test]
fn waiting_for_a_drain_that_min_voters_holds_fails_with_a_way_out() {
    let (_cluster, server) = founding(3, &[]);

    let error = fails(&server, 1, &["cluster", "decommission", "n2", "--wait"]);

    assert!(
        error.contains("is needed as a voter") && error.contains("--cancel"),
        "{error}"
    );
}
