//! What the history says of a move's bytes and bandwidth.

use crate::support::{Cluster, founders, wait_for};
use crate::{json, run, wait_appended, with_topic};
use serde_json::Value;

/// Begins a move of 8 MiB that would take two minutes, and returns the address of its source.
fn slow_move(name: &str) -> (Cluster, String) {
    let mut cluster = founders(name, 2, &[]);
    let server = with_topic(&mut cluster);
    run(&server, "produce t --count 128 --size 64KiB");
    wait_appended(&server, 128);

    run(&server, "cluster throttle 64KiB/s");
    run(&server, "cluster move t/0 --to n2");
    (cluster, server)
}

fn wait_running(server: &str, is_far_enough: impl Fn(&Value) -> bool) -> Value {
    wait_for("the move is far enough", || {
        Some(json(server, &["cluster", "moves"])["moves"][0].take()).filter(&is_far_enough)
    })
}

fn wait_finished(server: &str, running: &Value) -> Value {
    wait_for("the move is in the history", || {
        let moves = json(server, &["cluster", "moves"]);
        let mut finished = moves["finished"].as_array()?.iter();
        let found = finished.find(|ended| ended["move_id"] == running["move_id"]);
        found.cloned()
    })
}

#[test]
fn the_bandwidth_of_a_finished_move_is_not_that_of_its_quick_last_pass() {
    let (_cluster, server) = slow_move("move-bandwidth");
    let throttle_us = |view: &Value| view["copy_times"]["throttle_us"].as_u64().unwrap_or(0);
    let running = wait_running(&server, |view| throttle_us(view) > 3_000_000);

    // These are left to a second pass.
    run(&server, "produce t --count 128 --size 64KiB");
    wait_appended(&server, 256);
    run(&server, "cluster throttle unlimited");
    let ended = wait_finished(&server, &running);

    // The time that the bandwidth stands for includes the waits for the throttle.
    let bytes = ended["bytes_done"].as_u64().unwrap();
    let implied_us = bytes * 1_000_000 / ended["bytes_per_s"].as_u64().unwrap();
    assert!(implied_us >= throttle_us(&running), "{ended}");
}

#[test]
fn a_cancelled_move_keeps_the_bytes_that_it_copied() {
    let (_cluster, server) = slow_move("move-cancelled-bytes");
    let running = wait_running(&server, |view| view["bytes_done"].as_u64() > Some(0));

    run(&server, "cluster cancel-move t/0");
    let ended = wait_finished(&server, &running);

    assert_eq!(ended["outcome"], "cancelled");
    assert!(
        ended["bytes_done"].as_u64() >= running["bytes_done"].as_u64(),
        "{ended}"
    );
}
