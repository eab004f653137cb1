//! Delete, detach and redrive say what they touch, their dry runs agree with them, and what they
//! leave heals.

use crate::support::{Cluster, founders, wait_for, wait_logged, wait_settled};
use crate::{
    lines_and_notes, narad, numbered, produce, run, says, wait_consumed, with_topic, words,
};
use serde_json::{Value, json};

fn ask(server: &str, command: &str) -> Value {
    crate::json(server, &words(command))
}

/// Waits until so many records have been appended to a topic.
fn wait_stored(server: &str, topic: &str, records: u64) {
    wait_for(&format!("{topic} has {records} records"), || {
        let topic = crate::described(server, topic);
        let partitions = topic["partitions"].as_array()?.iter();
        let stored: Option<u64> = partitions.map(|partition| partition["hwm"].as_u64()).sum();
        let mut children = topic["children"].as_array()?.iter();
        let fed = children.all(|child| {
            child["lag_complete"] == true && (child["delay_ms"] != 0 || child["lag_records"] == 0)
        });
        (stored == Some(records) && fed).then_some(())
    });
}

/// Leases so many records and gives back those that begin with `bad`; the others are acked.
fn work(server: &str, topic: &'static str, records: usize) {
    use narad_wire::client::calls::Settle;
    crate::client::with_client(vec![server.into()], async move |client| {
        let began = std::time::Instant::now();
        let mut left = records;
        while left > 0 {
            assert!(
                began.elapsed() < crate::support::PATIENCE,
                "{left} are left"
            );
            let ask = crate::client::ask(left as u32, 200);
            for delivery in client.consume_once(topic, ask).await.unwrap() {
                let how = match delivery.record.value.starts_with(b"bad") {
                    true => Settle::Nack { delay_ms: 0 },
                    false => Settle::Ack,
                };
                let settled = client.settle_once(topic, &[delivery.lease], how).await;
                settled.unwrap().remove(0).unwrap();
                left -= 1;
            }
        }
    });
}

/// Runs a command dry, in text and JSON, and then for real. Checks that they agree, and that the
/// real run ends with `code`. Answers the notes, and each touch as `[topic, relation, records]`.
#[track_caller]
fn agreed(server: &str, command: &str, code: i32) -> (String, Value) {
    let dry = format!("{command} --dry-run");
    let touches = ask(server, &dry)["touches"].take();
    let touches = touches.as_array().unwrap();
    let (result, notes) = lines_and_notes(server, &words(&dry));
    let note = |touch: &Value| format!("narad: {}\n", touch["note"].as_str().unwrap());
    assert_eq!(notes, touches.iter().map(note).collect::<String>());
    let real = narad(server, &words(command)).output().unwrap();
    let said = String::from_utf8_lossy(&real.stderr);
    assert_eq!(real.status.code(), Some(code), "{said}");
    assert!(
        said.starts_with(&notes) && (code != 0 || said == notes),
        "{said}"
    );
    let result = result[0]
        .replace("would be", "is")
        .replace("would go", "went");
    assert_eq!(String::from_utf8_lossy(&real.stdout).trim(), result);
    let row = |touch: &Value| json!([touch["topic"], touch["relation"], touch["records"]]);
    (notes, touches.iter().map(row).collect())
}

fn one_node(name: &str, topics: &[&str]) -> (Cluster, String) {
    let mut cluster = founders(name, 1, &[]);
    let server = with_topic(&mut cluster);
    for topic in topics {
        run(&server, &format!("topic {topic}"));
    }
    (cluster, server)
}

#[test]
fn spent_records_wait_for_a_deleted_dead_letter_topic_and_block_nothing() {
    let mut cluster = founders("dependents-missing", 2, &[]);
    let server = &with_topic(&mut cluster);
    // The figures come from another node than the one that is asked.
    crate::move_to(server, "n2");
    run(server, "topic create dead --partitions 2");
    run(
        server,
        "topic alter t --max-deliveries 1 --dead-letter dead --max-leases 4 --max-acked-ahead 2",
    );
    says(&run(server, "topic describe dead"), &["dead letters of t"]);
    let (notes, touches) = agreed(server, "topic delete dead", 0);
    assert_eq!(touches, json!([["t", "dead_letter_source", 0]]));
    says(&notes, &["t loses its dead-letter topic"]);

    let bad = numbered("bad", 300);
    let good = numbered("good", 300);
    let mixed = bad
        .iter()
        .zip(&good)
        .flat_map(|(a, b)| [a.clone(), b.clone()]);
    produce(server, "t", &mixed.collect::<Vec<_>>());
    wait_settled(server);
    work(server, "t", 600);
    let (_, left) = lines_and_notes(server, &words("consume t"));
    says(&left, &["300 records are spent"]);
    assert!(!left.contains("are ready"), "{left}");
    says(
        &run(server, "topic describe t"),
        &["dead (missing)", "(300 now)"],
    );
    let over_http = cluster.nodes[0].get("/v1/topics/t").unwrap();
    for topic in [ask(server, "topic describe t"), over_http] {
        assert_eq!(topic["dead_letter_missing"], true);
        assert_eq!(topic["partitions"][0]["spent"], 300);
        assert_eq!(topic["partitions"][0]["frontier"], 0);
    }
    let warning = "failed to move exhausted records";
    let log = wait_logged(cluster.node("n2"), warning);
    assert_eq!(log.matches(warning).count(), 1);

    let (_, notes) = lines_and_notes(server, &words("topic create dead --partitions 1"));
    says(&notes, &["gets the dead letters of t"]);
    // No consumer asks t.
    wait_consumed(server, "dead", &bad);
    wait_for("t is done", || {
        (crate::partition(server)["frontier"] == 600).then_some(())
    });
    wait_stored(server, "dead", 300);
    let counted = r#"narad_topic_dead_letters_total{topic="t"} 300"#;
    crate::wait_metric(cluster.node("n2"), counted);
    assert_eq!(
        ask(server, "topic describe t")["dead_letter_missing"],
        false
    );
}

#[test]
fn spent_records_survive_a_restart_and_follow_an_altered_setting() {
    let (mut cluster, server) = one_node(
        "dependents-altered",
        &[
            "create dead --partitions 1",
            "create other --partitions 1",
            "alter t --max-deliveries 1 --dead-letter dead --max-leases 2",
            "delete dead",
        ],
    );
    let server = &server;
    let bad = numbered("bad", 10);
    produce(server, "t", &bad);
    work(server, "t", 10);
    cluster.nodes[0].restart();
    wait_for("they are still spent", || {
        (crate::partition(server)["spent"] == 10).then_some(())
    });
    says(
        &run(server, "topic alter t --visibility-ms 1m"),
        &["visibility  1m00s", "dead (missing)"],
    );
    says(
        &crate::fails(server, &words("topic alter t --dead-letter none")),
        &["none does not exist"],
    );
    run(server, "topic alter t --dead-letter other");
    wait_consumed(server, "other", &bad);

    run(server, "topic delete other");
    produce(server, "t", &bad);
    work(server, "t", 10);
    run(server, "topic alter t --dead-letter= --max-deliveries 0");
    wait_consumed(server, "t", &bad);
}

#[test]
fn delete_and_detach_count_what_each_neighbour_loses() {
    let (_cluster, server) = one_node(
        "dependents-removals",
        &[
            "create last --partitions 1",
            "alter t --max-deliveries 1 --dead-letter last",
            "create jobs --partitions 1 --max-deliveries 1 --dead-letter t",
            "create mail --partitions 1 --max-deliveries 1 --dead-letter last",
            "create now --parent t",
            "create day --parent t --delay 1d",
            "create week --parent t --delay 7d",
            "create year --parent t --delay 365d",
        ],
    );
    let server = &server;
    produce(server, "t", &numbered("r", 7));
    produce(server, "last", &numbered("r", 2));
    wait_stored(server, "t", 7);
    wait_stored(server, "last", 2);

    let (notes, touches) = agreed(server, "topic detach day", 0);
    assert_eq!(touches, json!([["t", "parent", 7]]));
    says(&notes, &["day loses 7 pending delayed records"]);
    for refused in ["topic detach day", "topic detach none", "topic delete none"] {
        assert_eq!(
            crate::fails(server, &words(&format!("{refused} --dry-run"))),
            crate::fails(server, &words(refused))
        );
    }
    let mut dry = ask(server, "topic delete week --dry-run");
    assert_eq!(dry["touches"][0]["records"], 7);
    dry["dry_run"] = false.into();
    assert_eq!(ask(server, "topic delete week"), dry);

    let (notes, touches) = agreed(server, "topic delete t", 0);
    assert_eq!(
        touches,
        json!([
            ["t", "itself", 7],
            ["jobs", "dead_letter_source", 0],
            ["now", "child", 0],
            ["year", "child", 7],
            ["last", "dead_letter", 2],
        ])
    );
    says(
        &notes,
        &["sends any that have no dead-letter headers to mail"],
    );
    run(server, "topic create t --partitions 1");
    let again = ask(server, "topic describe t");
    assert_eq!(again["children"], json!([]));
    assert_eq!(again["dead_letter_sources"], json!(["jobs"]));
    assert_eq!(agreed(server, "topic delete day", 0).1, json!([]));
}

#[test]
fn a_silent_owner_makes_the_counts_lower_bounds_and_stops_no_delete() {
    let mut cluster = founders("dependents-silent", 3, &[]);
    let server = &with_topic(&mut cluster);
    crate::move_to(server, "n3");
    run(server, "topic create late --parent t --delay 1d");
    produce(server, "t", &numbered("r", 3));
    wait_stored(server, "t", 3);
    assert!(cluster.node("n3").stop().success());
    cluster.leader();
    let (notes, _) = agreed(server, "topic delete t", 0);
    says(
        &notes,
        &["at least 0 unacked", "at least 0 pending delayed"],
    );
}

#[test]
fn redrive_names_the_children_and_the_other_sources() {
    let (_cluster, server) = one_node(
        "dependents-redrive",
        &[
            "create dead --partitions 1",
            "alter t --max-deliveries 1 --dead-letter dead",
            "create billing --parent t",
        ],
    );
    let server = &server;
    produce(server, "dead", &numbered("r", 3));
    wait_stored(server, "dead", 3);
    let (notes, touches) = agreed(server, "topic redrive dead --contains 1", 0);
    assert_eq!(touches, json!([["billing", "child", 1]]));
    says(&notes, &["billing, a child of t, gets 1 record too"]);
    wait_stored(server, "billing", 1);

    run(
        server,
        "topic alter billing --max-deliveries 1 --dead-letter dead",
    );
    says(
        &crate::fails(server, &words("topic redrive dead")),
        &["t, billing"],
    );
    let (_, touches) = agreed(server, "topic redrive dead --to billing", 0);
    assert_eq!(touches, json!([["t", "dead_letter_source", 2]]));
    wait_stored(server, "billing", 3);
    wait_stored(server, "t", 1);
}

#[test]
fn a_filtered_redrive_feeds_the_dead_letter_topics_children_again_only_beyond_its_leases() {
    let (_cluster, server) = one_node(
        "dependents-archive",
        &[
            "create last --partitions 1",
            "create dead --partitions 1 --max-leases 5 --max-deliveries 1 --dead-letter last",
            "alter t --max-deliveries 1 --dead-letter dead",
            "create archive --parent dead",
        ],
    );
    let server = &server;
    let lines = [("a", 4), ("near", 2), ("b", 3), ("far", 1), ("c", 9)];
    let lines = lines.map(|(tag, count)| numbered(tag, count));
    produce(server, "dead", &lines.concat());
    wait_stored(server, "dead", 19);
    assert_eq!(
        agreed(server, "topic redrive dead --contains near", 0).1,
        json!([])
    );
    wait_stored(server, "dead", 19);
    let (_, touches) = agreed(server, "topic redrive dead --contains far", 0);
    assert_eq!(touches, json!([["archive", "child", 7]]));
    wait_stored(server, "archive", 19 + 7);
    wait_stored(server, "t", 3);
    // Being held did not count as a delivery.
    assert_eq!(run(server, "consume dead").lines().count(), 16);
}

#[test]
fn a_dry_run_of_redrive_counts_only_what_can_go() {
    let (_cluster, server) = one_node(
        "dependents-left",
        &[
            "create last --partitions 1",
            "create dead --partitions 1 --max-deliveries 1 --dead-letter last",
            "create late --parent t --delay 1d --max-deliveries 1 --dead-letter dead --max-record-bytes 20B",
            "create other --parent t --delay 1d",
        ],
    );
    let server = &server;
    let lines = ["bad".into(), "x".repeat(21), "small".into()];
    produce(server, "dead", &lines);
    wait_stored(server, "dead", 3);
    // Without its dead-letter topic, the spent record stays.
    run(server, "topic delete last");
    work(server, "dead", 1);

    let dry = ask(server, "topic redrive dead --to other --dry-run");
    assert_eq!(dry["records"], 0);
    says(&dry["touches"].to_string(), &["other is a delay child"]);
    let refused = crate::fails(server, &words("topic redrive dead --to other"));
    says(&refused, &["other is a delay child"]);

    // Owners tell how many records are spent, not which.
    says(
        &run(server, "topic redrive dead --dry-run"),
        &["up to 2 of 3"],
    );

    // A delay child takes its own dead letters, at once.
    run(server, "topic alter late --max-record-bytes 21B");
    let (_, touches) = agreed(server, "topic redrive dead", 1);
    assert_eq!(touches, json!([["last", "dead_letter", 1]]));
    run(server, "topic create last --partitions 1");
    wait_consumed(server, "last", &lines[..1]);
    wait_consumed(server, "late", &lines[1..]);

    run(server, "topic alter late --max-record-bytes 20B");
    produce(server, "dead", &lines[1..]);
    wait_stored(server, "dead", 5);
    let (notes, touches) = agreed(server, "topic redrive dead", 1);
    assert_eq!(touches, json!([["dead", "itself", 1]]));
    says(&notes, &["--max-record-bytes of late"]);
    wait_consumed(server, "dead", &lines[1..2]);
    wait_stored(server, "late", 3);
}

#[test]
fn the_delete_routes_name_what_they_touched_in_a_header() {
    let children = [
        "create a --parent t --delay 1d",
        "create b --parent t --delay 1d",
    ];
    let (cluster, server) = one_node("dependents-http", &children);
    produce(&server, "t", &numbered("r", 2));
    wait_stored(&server, "t", 2);
    let base = format!("http://127.0.0.1:{}/v1/topics", cluster.nodes[0].port + 2);
    for (path, touch) in [
        ("t/children/a", r#""t";relation=parent;records=2;exact=?1"#),
        ("t", r#", "b";relation=child;records=2;exact=?1"#),
    ] {
        let request = ureq::delete(format!("{base}/{path}"));
        let answer = request.config().proxy(None).build().call().unwrap();
        assert_eq!(answer.status(), 204);
        says(
            answer.headers()["narad-touches"].to_str().unwrap(),
            &[touch],
        );
    }
    for path in ["/v1/topics/t", "/v1/topics/t/children/a"] {
        assert_eq!(cluster.nodes[0].http("DELETE", path).unwrap().0, 404);
    }
}

#[test]
fn a_child_whose_dead_letters_go_to_its_parent_is_warned_of() {
    let mut cluster = founders("dependents-loop", 1, &[]);
    let server = crate::with_topic(&mut cluster);
    let create = words("topic create child --parent t --dead-letter t --max-deliveries 1");
    says(
        &crate::lines_and_notes(&server, &create).1,
        &["without end"],
    );
    says(&run(&server, "topic describe child"), &["its parent t"]);
}

#[test]
fn one_record_that_moves_names_the_children_that_get_it() {
    let mut cluster = founders("dependents-one-record", 1, &[]);
    let server = &with_topic(&mut cluster);
    run(server, "topic create dead --partitions 1");
    run(
        server,
        "topic alter t --max-deliveries 1 --dead-letter dead",
    );
    run(server, "topic create billing --parent t");
    produce(server, "t", &numbered("r", 2));
    wait_stored(server, "t", 2);

    let record = |command, offset| format!("topic {command} --partition 0 --offset {offset}");
    assert_eq!(
        ask(server, &record("dead-letter t", 0))["touches"],
        json!([])
    );
    run(server, "topic create alerts --parent dead");
    let (_, notes) = lines_and_notes(server, &words(&record("dead-letter t", 1)));
    says(&notes, &["alerts, a child of dead, gets the record too"]);
    wait_stored(server, "dead", 2);

    let (_, notes) = lines_and_notes(server, &words(&record("redrive-one dead", 0)));
    says(&notes, &["billing, a child of t, gets the record too"]);
    let touches = ask(server, &record("redrive-one dead", 1))["touches"].take();
    assert_eq!(touches[0]["topic"], "billing", "{touches}");
    assert_eq!(touches[0]["relation"], "child", "{touches}");
    assert_eq!(touches[0]["records"], 1, "{touches}");
    wait_stored(server, "billing", 4);
}
