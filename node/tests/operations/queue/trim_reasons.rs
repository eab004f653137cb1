//! A trim that leaves records names what keeps them, and nothing else.

use crate::support::{Cluster, founders, wait_for, wait_settled};
use crate::{json, numbered, produce, run, says, wait_consumed, with_topic, words};
use serde_json::json;

fn with_empty_topic(name: &str, nodes: usize) -> (Cluster, String) {
    let mut cluster = founders(name, nodes, &[]);
    let server = with_topic(&mut cluster);
    (cluster, server)
}

fn work_off(server: &str, lines: &[String]) {
    produce(server, "t", lines);
    wait_consumed(server, "t", lines);
}

/// The one reason that a trim of `t` gives.
fn reason(server: &str) -> String {
    let trimmed = json(server, &words("topic trim t"));
    let [reason] = trimmed["kept"].as_array().unwrap().as_slice() else {
        panic!("{trimmed}");
    };
    reason.as_str().unwrap().to_owned()
}

#[test]
fn a_trim_that_frees_everything_gives_no_reason() {
    let (_cluster, server) = with_empty_topic("trim-all", 1);
    work_off(&server, &numbered("r", 3));

    let trimmed = json(&server, &words("topic trim t"));
    assert_eq!(
        (&trimmed["records"], &trimmed["kept"]),
        (&json!(3), &json!([]))
    );
}

#[test]
fn unfinished_records_are_named() {
    let (_cluster, server) = with_empty_topic("trim-unfinished", 1);
    produce(&server, "t", &numbered("r", 10));
    wait_settled(&server);
    run(&server, "consume t --count 7");

    says(
        &reason(&server),
        &["t/0", "until record 7 and 2 more are finished"],
    );
}

#[test]
fn a_delayed_record_is_named_with_its_time() {
    let (_cluster, server) = with_empty_topic("trim-delayed", 1);
    run(&server, "produce t --count 1 --size 8B --delay 330m");
    wait_settled(&server);
    produce(&server, "t", &numbered("r", 5));
    run(&server, "consume t --follow --count 5");

    says(&reason(&server), &["record 0 (due in 5h", ") is finished"]);
}

#[test]
fn a_child_is_named_with_its_delay() {
    let (_cluster, server) = with_empty_topic("trim-child", 1);
    run(&server, "topic create later --parent t --delay 1h");
    work_off(&server, &numbered("r", 3));

    says(&reason(&server), &["the child later", "delay of 1h00m"]);
}

#[test]
fn a_dedup_window_is_named_with_its_end() {
    let (_cluster, server) = with_empty_topic("trim-ids", 1);
    run(&server, "topic alter t --dedup-window 330m");
    run(&server, "produce t --count 1 --size 8B --dedup-id once");
    run(&server, "consume t --follow --count 1");

    says(&reason(&server), &["dedup ids ends, in about 5h"]);
}

#[test]
fn a_move_is_named() {
    let (_cluster, server) = with_empty_topic("trim-move", 2);
    let owner = crate::partition(&server)["owner"].take();
    let target = if owner == "n1" { "n2" } else { "n1" };
    run(&server, "produce t --count 20 --size 900KiB");
    wait_settled(&server);
    run(&server, "topic purge t --yes");
    run(&server, "cluster throttle 16KiB/s");
    run(&server, &format!("cluster move t/0 --to {target}"));
    wait_for("the copy has begun", || {
        let moves = json(&server, &words("cluster moves"));
        (moves["moves"][0]["phase"] == "catch_up").then_some(())
    });

    says(&reason(&server), &["until its move ends"]);
}

#[test]
fn many_partitions_are_counted() {
    let (_cluster, server) = with_empty_topic("trim-many", 1);
    run(&server, "topic create wide --partitions 5");
    for partition in 0..5 {
        let command = format!("produce wide --count 1 --size 8B --partition {partition}");
        run(&server, &command);
    }
    wait_settled(&server);

    says(
        &run(&server, "topic trim wide"),
        &["2 more partitions keep records on n1"],
    );
}
