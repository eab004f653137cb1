//! Topics in which a record replaces the waiting job of its key. The lease table's own tests have
//! the cases that need a clock.

use super::job_control::{expect, post, put, take, with_settings};
use crate::support::{Node, wait_for, wait_settled};
use crate::{fails, json, move_to, partition, run, says, words};
use serde_json::{Value, json};

const REPLACING: &str = "--replace-waiting";
const WITH_DEAD_LETTERS: &str = "--replace-waiting --max-deliveries 5 --dead-letter dead";

/// The offsets of the unfinished jobs of `t`.
fn unfinished(node: &Node) -> Option<Vec<u64>> {
    let mut offsets = Vec::new();
    for state in ["ready", "in_flight", "delayed"] {
        let listed = node.get(&format!("/v1/topics/t/jobs?state={state}"))?;
        let jobs = listed["jobs"].as_array()?.iter();
        offsets.extend(jobs.filter_map(|job| job["offset"].as_u64()));
    }

    offsets.sort_unstable();
    Some(offsets)
}

#[track_caller]
fn wait_unfinished(node: &Node, offsets: &[u64]) {
    wait_for(&format!("only {offsets:?} are left"), || {
        (unfinished(node)? == offsets).then_some(())
    });
}

/// Rejects the next job, and waits for its dead letter.
fn make_dead_letter(node: &Node, payload: &str) {
    let lease = take(node, payload, 1);
    expect(node, &format!("reject?{lease}&reason=no"), 204);
    wait_settled(&node.addr());
}

#[test]
fn only_the_newest_version_runs_and_the_others_are_counted() {
    let (cluster, server) = with_settings("replace-newest", 1, REPLACING);
    let node = &cluster.nodes[0];

    for version in ["v1", "v2", "v3"] {
        put(node, version, "key=article");
    }

    assert_eq!(run(&server, "consume t"), "v3\n");
    assert_eq!(node.metric("narad_replaced_jobs_total"), Some(2));
}

#[test]
fn eight_producers_of_one_key_leave_the_job_with_the_highest_offset() {
    let (cluster, server) = with_settings("replace-race", 2, REPLACING);
    let line = "produce t --count 1000 --size 20 --key k --delay 1h";

    std::thread::scope(|scope| {
        for node in cluster.nodes.iter().cycle().take(8) {
            let addr = node.addr();
            scope.spawn(move || run(&addr, line));
        }
    });

    let end = partition(&server)["hwm"].as_u64().unwrap();
    assert!(end >= 8_000);
    wait_unfinished(&cluster.nodes[0], &[end - 1]);
}

#[test]
fn a_running_job_keeps_its_lease_through_a_move_and_a_restart() {
    let (mut cluster, server) = with_settings("replace-running", 2, REPLACING);
    put(&cluster.nodes[0], "v1", "key=k");
    let lease = take(&cluster.nodes[0], "v1", 1);

    put(&cluster.nodes[0], "v2", "key=k");
    move_to(&server, "n2");
    put(&cluster.nodes[1], "v3", "key=k");
    cluster.nodes[1].restart();

    let node = &cluster.nodes[0];
    wait_unfinished(node, &[0, 2]);
    assert_eq!(run(&server, "consume t"), "");
    expect(node, &format!("ack?{lease}"), 204);
    take(node, "v3", 1);
}

#[test]
fn a_failed_job_gives_way_to_its_successor() {
    let (cluster, _) = with_settings("replace-failed", 1, REPLACING);
    let node = &cluster.nodes[0];
    put(node, "v1", "key=k");
    let lease = take(node, "v1", 1);
    put(node, "v2", "key=k");

    expect(node, &format!("nack?{lease}&delay=10m&reason=no"), 204);

    take(node, "v2", 1);
    wait_unfinished(node, &[1]);
}

#[test]
fn a_reminder_is_brought_forward_after_a_move() {
    let (cluster, server) = with_settings("replace-reminder", 2, REPLACING);
    put(&cluster.nodes[0], "march", "key=k&delay=60d");
    move_to(&server, "n2");

    put(&cluster.nodes[0], "february", "key=k&delay=30d");

    wait_unfinished(&cluster.nodes[0], &[1]);
}

#[test]
fn a_due_job_that_a_delayed_record_has_spared_outlasts_a_move_and_a_crash() {
    let (mut cluster, server) = with_settings("replace-spared", 2, REPLACING);
    put(&cluster.nodes[0], "due", "key=k");
    put(&cluster.nodes[0], "later", "key=k&delay=1h");

    move_to(&server, "n2");
    wait_unfinished(&cluster.nodes[0], &[0, 1]);
    cluster.nodes[1].kill();
    cluster.nodes[1].start_ready();

    take(&cluster.nodes[0], "due", 1);
}

#[test]
fn a_redriven_job_runs_after_the_newer_one_as_its_dry_run_warns_also_after_a_move() {
    let (cluster, server) = with_settings("replace-redrive", 2, WITH_DEAD_LETTERS);
    let node = &cluster.nodes[0];
    put(node, "old", "key=k");
    make_dead_letter(node, "old");
    put(node, "new", "key=k");

    let plan = json(&server, &words("topic redrive dead --dry-run"));
    says(&plan["touches"].to_string(), &["replace nothing"]);
    run(&server, "topic redrive dead");
    move_to(&server, "n2");

    expect(node, &format!("ack?{}", take(node, "new", 1)), 204);
    take(node, "old", 1);
}

#[test]
fn the_refusal_of_a_record_without_a_key_names_the_setting() {
    let (_cluster, server) = with_settings("replace-keyless", 1, REPLACING);

    let refusal = fails(&server, &words("produce t --count 1 --size 1"));

    says(
        &refusal,
        &["replace_waiting", "needs a key", "deletes the waiting job"],
    );
}

#[test]
fn a_dead_letter_of_another_topic_replaces_nothing() {
    let (cluster, server) = with_settings(
        "replace-foreign",
        1,
        "--max-deliveries 5 --dead-letter dead",
    );
    let node = &cluster.nodes[0];
    put(node, "old", "key=k");
    make_dead_letter(node, "old");
    run(&server, "topic create latest --replace-waiting");
    let line = r#"{"payload":"new","key":"k"}"#;
    node.send("POST", "/v1/topics/latest/records", "", line)
        .unwrap();

    run(&server, "topic redrive dead --to latest");

    assert_eq!(
        run(&server, "consume latest --follow --count 2"),
        "new\nold\n"
    );
}

#[test]
fn a_record_must_leave_room_for_the_header_of_a_dead_letter() {
    let (cluster, _) = with_settings("replace-headers", 1, REPLACING);

    for (count, is_stored) in [(63, true), (64, false)] {
        let names = (0..count).map(|number| (format!("h{number}"), Value::from("x")));
        let headers = serde_json::Map::from_iter(names);
        let record = json!({"payload": "a", "key": "k", "headers": headers});

        let (_, body) = post(&cluster.nodes[0], "records", &record.to_string());
        assert_eq!(!body.contains("more than 63 headers"), is_stored, "{body}");
    }
}

#[test]
fn a_key_that_is_replaced_100_000_times_leaves_neither_memory_nor_disk_space() {
    let (cluster, server) = with_settings("replace-space", 1, "--replace-waiting --delete-acked");
    let node = &cluster.nodes[0];

    run(&server, "produce t --count 100000 --size 100 --key k");
    wait_unfinished(node, &[99_999]);

    wait_for("the memory is free", || {
        let bytes = node.metric("narad_memory_used_bytes{share=\"delivery\"}")?;
        (bytes < 4_096).then_some(())
    });
    run(&server, "consume t");
    wait_for("the disk space is free", || {
        (partition(&server)["bytes"].as_u64()? < 1 << 20).then_some(())
    });
}

#[test]
fn settings_that_replacing_excludes_are_refused() {
    let (_cluster, server) = with_settings("replace-refusals", 1, REPLACING);
    assert_eq!(
        json(&server, &words("topic describe t"))["settings"]["ordered"],
        true
    );

    for (line, reason) in [
        (
            "create u --replace-waiting --dedup-until-done",
            "would drop the newer record",
        ),
        (
            "create u --replace-waiting --ordered=false",
            "always ordered",
        ),
        ("create u --replace-waiting --fair", "cannot have fair"),
        ("alter t --dedup-until-done", "would drop the newer record"),
        ("alter t --partitions 9", "replace_waiting cannot grow"),
        ("alter t --replace-waiting=false", "when a topic is created"),
        ("alter dead --replace-waiting", "when a topic is created"),
    ] {
        says(&fails(&server, &words(&format!("topic {line}"))), &[reason]);
    }
}
