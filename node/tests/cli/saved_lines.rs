//! `narad produce` saves what it has taken from a pipe and cannot store.

use crate::setup::{founding, produce};
use crate::support::commands::{narad, ok, producing, run, says, text, words};
use crate::support::{wait_for, wait_settled};
use narad_launch::process::signal;
use nix::sys::signal::Signal;
use std::fs::File;
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::process::{Output, Stdio};

/// The file that a failed command names at the end of its hint.
#[track_caller]
fn saved_path(told: &str) -> &str {
    let (_, path) = told.rsplit_once("--file ").expect(told);
    path.trim_end()
}

#[track_caller]
fn saved_text(output: &Output) -> String {
    assert_eq!(output.status.code(), Some(1), "{}", text(output));
    std::fs::read_to_string(saved_path(&text(output))).unwrap()
}

#[test]
fn a_pipe_from_consume_loses_nothing() {
    let (_cluster, server) = founding(1, &[]);
    run(&server, "topic create from --partitions 1");
    run(
        &server,
        "topic create to --partitions 1 --max-record-bytes 1KiB",
    );
    let mut jobs = Vec::from_iter((0..300).map(|number| format!("{number:03}")));
    jobs[100] += &"x".repeat(2_000);
    produce(&server, "from", &jobs.join("\n"));

    let mut consumer = narad(&server, &words("consume from"))
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let failed = narad(&server, &words("produce to"))
        .stdin(consumer.stdout.take().unwrap())
        .output()
        .unwrap();
    assert!(consumer.wait().unwrap().success());
    let told = text(&failed);
    let path = saved_path(&told);
    let mode = std::fs::metadata(path).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);

    run(&server, "topic alter to --max-record-bytes 1MiB");
    ok(&server, &["produce", "to", "--file", path]);
    wait_settled(&server);
    let found = run(&server, "replay to") + &run(&server, "consume from");
    let mut found = Vec::from_iter(found.lines());
    found.sort_unstable();
    assert_eq!(found, jobs);
}

#[test]
fn refused_and_unsent_lines_are_saved_in_order_and_stored_ones_are_not() {
    let (_cluster, server) = founding(1, &[]);
    run(&server, "topic create t --partitions 1");
    let lines = [
        r#"{"value":1}"#,
        r#"{"value":2,"delay":"2000d"}"#,
        r#"{"value":3}"#,
        "bad",
        r#"{"value":5}"#,
        "",
    ]
    .map(String::from);

    let producer = producing(&server, &words("produce t --from-json"), &lines);
    let saved = saved_text(&producer.wait_with_output().unwrap());

    assert_eq!(
        Vec::from_iter(saved.lines()),
        [&lines[1], &lines[3], &lines[4]]
    );
}

#[test]
fn signals_do_not_end_it_before_the_whole_lines_are_saved() {
    let (cluster, server) = founding(1, &[]);
    run(&server, "topic create t --partitions 1");
    let mut producer = narad(&server, &words("produce t --timeout 10m"))
        .stdin(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut input = producer.stdin.take().unwrap();
    input.write_all(b"a\n").unwrap();
    assert_eq!(run(&server, "consume t --follow --count 1"), "a\n");

    cluster.nodes[0].pause();
    input.write_all(b"b\nc\nhalf a li").unwrap();
    signal(&producer, Signal::SIGHUP);
    wait_for("it ends", || {
        signal(&producer, Signal::SIGINT);
        producer.try_wait().unwrap()
    });

    // The node may have been paused before it confirmed the first line.
    let output = producer.wait_with_output().unwrap();
    assert_eq!(saved_text(&output).trim_start_matches("a\n"), "b\nc\n");
    says(&text(&output), &["from line 4 on, the input was not read"]);
}

#[test]
fn the_lines_of_a_file_are_not_saved_again() {
    let (cluster, server) = founding(1, &[]);
    run(&server, "topic create t --partitions 1");
    let path = cluster.dir.join("input");
    std::fs::write(&path, "bad\n").unwrap();

    let mut command = narad(&server, &words("produce t --from-json"));
    let told = text(&command.stdin(File::open(&path).unwrap()).output().unwrap());

    assert!(told.contains("line 1") && !told.contains("saved"), "{told}");
}
