//! `narad work --stop-lost-jobs`.

use super::{GATED, Queue, STUCK, Worker, wait_for};
use crate::support::commands::fails;
use crate::support::wait_settled;
use narad_launch::process::{pause, signal};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

/// The value `stuck` never ends, and any other is noted.
fn stuck_or_noted() -> String {
    format!("v=$(cat); if [ $v = stuck ]; then {STUCK}; else echo $v >> done; fi")
}

fn job(value: &str, id: &str) -> Value {
    json!({"value": value, "dedup_id": id})
}

fn wait_partition(queue: &Queue, field: &str, value: u64) {
    wait_for(field, || {
        let topic: Value = serde_json::from_str(&queue.ok("topic describe t --json")).unwrap();
        topic["partitions"][0][field] == value
    });
}

#[test]
fn a_cancel_ends_all_processes_of_a_job_for_good_and_the_next_job_starts() {
    let queue = Queue::new("--dedup-until-done --max-deliveries 5 --dead-letter dead");
    queue.produce_json(&[job("stuck", "a"), job("next", "b")]);
    let worker = queue.work("--stop-lost-jobs --until-empty", &stuck_or_noted());
    queue.wait_lines("pids", 1);

    queue.ok("topic cancel t --dedup-id a");

    assert_eq!(worker.code(), Some(0));
    queue.wait_no_orphan();
    assert_eq!(
        (queue.totals(), queue.text("done")),
        ([1, 0, 1], "next\n".into())
    );
    assert_eq!(queue.text("errors").matches("t/0@0").count(), 1);
    wait_settled(&queue.server);
    assert_eq!(queue.ok("consume dead"), "");
}

/// A paused worker in which the job `b` waits behind `a`, whose lease has ended. `None` if the
/// worker has noticed that loss already, so that `b` waits no more.
fn paused_with_a_job_behind_its_key() -> Option<(Queue, Worker)> {
    let queue = Queue::new("--ordered");
    let worker = queue.work("--stop-lost-jobs --concurrency 3", GATED);
    queue.produce_json(&[json!({"value": "a", "key": "k"})]);
    queue.wait_lines("began", 1);

    queue.ok("topic purge t");
    queue.produce_json(&[json!({"value": "b", "key": "k"})]);
    wait_partition(&queue, "in_flight", 1);
    pause(worker.0.id() as i32);

    if queue.text("errors").contains("t/0@0") {
        // Its commands would outlive it.
        queue.go();
        return None;
    }
    Some((queue, worker))
}

#[test]
fn a_job_that_loses_its_lease_behind_its_key_never_starts() {
    let (queue, worker) = crate::support::wait_for("a job waits", paused_with_a_job_behind_its_key);

    queue.ok("topic purge t");
    signal(&worker.0, Signal::SIGCONT);
    queue.wait_told("t/0@1");

    queue.produce_json(&[json!({"value": "c", "key": "k"})]);
    queue.go();
    queue.wait_lines("began", 2);
    assert_eq!(queue.sorted("began"), ["a1", "c1"]);
}

#[test]
fn a_cancel_after_the_ack_leaves_the_next_job_of_that_slot_alone() {
    let queue = Queue::new("--dedup-until-done");
    queue.produce_json(&[job("a", "a"), job("b", "b")]);
    let script = format!("[ $NARAD_OFFSET = 0 ] || {{ {GATED}; }}");
    let worker = queue.work("--stop-lost-jobs --count 2", &script);
    queue.wait_lines("began", 1);
    wait_partition(&queue, "frontier", 1);

    let refusal = fails(&queue.server, &["topic", "cancel", "t", "--dedup-id", "a"]);
    assert!(refusal.contains("not found"), "{refusal}");
    queue.go();

    assert_eq!((worker.code(), queue.totals()), (Some(0), [2, 0, 0]));
}

#[test]
fn a_job_that_returns_just_after_its_cancel_stays_cancelled() {
    let queue = Queue::new("--dedup-until-done");
    queue.produce_json(&[job("a", "a")]);
    let worker = queue.work("--stop-lost-jobs --until-empty", GATED);
    queue.wait_lines("began", 1);

    queue.ok("topic cancel t --dedup-id a");
    queue.go();

    assert_eq!(worker.code(), Some(0));
    assert_eq!(queue.sorted("began"), ["a1"]);
}

#[test]
fn a_purge_frees_all_slots() {
    let queue = Queue::new("");
    queue.produce_json(&vec![json!({"value": "stuck"}); 100]);
    let _worker = queue.work("--stop-lost-jobs --concurrency 100", &stuck_or_noted());
    queue.wait_lines("pids", 100);

    queue.ok("topic purge t");
    queue.wait_no_orphan();

    queue.produce_json(&vec![json!({"value": "stuck"}); 100]);
    queue.wait_lines("pids", 200);
}

#[test]
fn a_worker_that_was_paused_stops_the_job_that_another_has_taken() {
    let queue = Queue::new("");
    queue.produce_json(&[json!({"value": "stuck"})]);
    let worker = queue.work("--stop-lost-jobs --visibility-ms 1s", &stuck_or_noted());
    queue.wait_lines("pids", 1);

    signal(&worker.0, Signal::SIGSTOP);
    assert_eq!(queue.take(1), ["stuck2"]);
    signal(&worker.0, Signal::SIGCONT);

    queue.wait_no_orphan();
}

#[test]
fn a_restart_of_the_owner_stops_nothing() {
    let mut queue = Queue::new("");
    queue.produce_json(&[json!({"value": "a"})]);
    let worker = queue.work("--stop-lost-jobs --count 1", GATED);
    queue.wait_lines("began", 1);

    assert!(queue.cluster.nodes[0].stop().success());
    queue.wait_told("cannot have its lease extended");
    queue.cluster.start_ready();
    queue.go();

    assert_eq!((worker.code(), queue.totals()), (Some(0), [1, 0, 0]));
}

#[test]
fn deleting_the_topic_stops_nothing() {
    let queue = Queue::new("");
    queue.produce_json(&[json!({"value": "a"})]);
    let _worker = queue.work("--stop-lost-jobs", &format!("{GATED}; echo $v >> done"));
    queue.wait_lines("began", 1);

    queue.ok("topic delete t");
    queue.wait_told("t/0@0");
    queue.go();

    wait_for("the command reaches its end", || {
        queue.text("done") == "a\n"
    });
}
