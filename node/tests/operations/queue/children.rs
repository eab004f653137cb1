//! Children: where they begin, delays, moves, deaths and full disks.

use crate::client::{ask, text, with_client};
use crate::queue::retention_clocks::{set_clock, start_with_clocks, wait_retention, with_clocks};
use crate::support::{
    Cluster, Node, PATIENCE, founders, quick, sweeping_founders, wait_for, wait_logged,
    wait_settled,
};
use crate::{
    fails, move_to, numbered, ok, partition, produce, run, says, wait_appended, wait_consumed,
    wait_dead, wait_metric, with_topic, words,
};
use narad_core::ids::WallMs;
use narad_core::routing::partition_for_key;
use narad_wire::client::Record;
use serde_json::Value;
use std::time::{Duration, Instant};

/// Waits until a child of `t` is so many records behind.
fn wait_lag(server: &str, name: &str, records: usize) -> Value {
    wait_for(&format!("{name} is {records} behind"), || {
        let listed = crate::json(server, &words("topic children t"));
        listed["children"]
            .as_array()?
            .iter()
            .find(|child| {
                child["name"] == name
                    && child["lag_complete"] == true
                    && child["lag_records"] == records
            })
            .cloned()
    })
}

/// Checks that a topic holds these sorted lines, each once.
#[track_caller]
fn holds(server: &str, topic: &str, lines: &[String]) {
    let (mut got, _) = crate::lines_and_notes(server, &["peek", topic]);
    got.sort();
    assert!(got == lines, "{topic} has {} of {}", got.len(), lines.len());
}

fn crash(node: &mut Node) {
    node.kill();
    node.start_ready();
}

#[test]
fn a_child_gets_what_comes_while_it_is_attached() {
    let mut cluster = founders("attach", 1, &["--shards=2"]);
    let server = &with_topic(&mut cluster);
    with_client(vec![server.clone()], async |client| {
        client
            .create_topic("placed", 2, Some("t"), &Default::default())
            .await
            .unwrap();
    });
    says(&run(server, "topic describe placed"), &["placement only"]);

    run(server, "topic create c --parent t");
    let [a, b, c] = ["a", "b", "c"].map(|tag| numbered(tag, 100));
    produce(server, "t", &a);
    wait_settled(server);
    wait_lag(server, "c", 0);

    run(server, "topic detach c");
    says(&fails(server, &words("topic detach c")), &["not attached"]);
    produce(server, "t", &b);
    wait_settled(server);

    says(&run(server, "topic attach c --to t"), &["offsets 200"]);
    run(server, "topic attach placed --to t");
    run(server, "topic create all --parent t --from start");
    says(
        &fails(server, &words("topic create x --parent c")),
        &["cannot have children"],
    );

    for grow in [
        "topic alter t --partitions 3",
        "topic alter c --partitions 5",
    ] {
        says(
            &crate::lines_and_notes(server, &words(grow)).1,
            &["keys will hash"],
        );
    }

    let grown = [c.clone(), crate::produce_everywhere(server, "t", 3, 10)].concat();
    produce(server, "t", &c);
    wait_settled(server);
    for (child, before) in [
        ("placed", vec![]),
        ("c", a.clone()),
        ("all", [a, b].concat()),
    ] {
        wait_lag(server, child, 0);
        holds(server, child, &[before, grown.clone()].concat());
    }

    run(server, "topic delete t");
    wait_consumed(server, "c", &grown);
    wait_for("its series go", || {
        (!cluster.nodes[0]
            .http("GET", "/metrics")?
            .1
            .contains("child="))
        .then_some(())
    });
}

#[test]
fn a_delay_goes_by_when_a_record_was_stored_and_keeps_key_and_time() {
    let mut cluster = founders("delay", 2, &[]);
    let server = &with_topic(&mut cluster);
    run(
        server,
        "topic create late --parent t --partitions 5 --delay 1s",
    );

    says(
        &fails(server, &words("produce late --count 1 --size 1")),
        &["delay child"],
    );
    says(
        &fails(server, &words("topic alter t --retention-ms 1h")),
        &["an hour longer"],
    );

    with_client(vec![server.clone()], async |client| {
        for (key, time) in [
            ("old", 1_000),
            ("ahead", narad_base::clock::wall_ms().0 + 3_600_000),
            ("older", 1),
        ] {
            let sent = [Record {
                time: WallMs(time),
                ..text("x").key(key)
            }];

            let began = Instant::now();
            client
                .produce_once("t", &sent, None)
                .await
                .unwrap()
                .remove(0)
                .unwrap();
            let got = loop {
                assert!(began.elapsed() < PATIENCE);
                let got = client.consume_once("late", ask(9, 1_000)).await.unwrap();
                if let Some(got) = got.into_iter().find(|delivery| delivery.record == sent[0]) {
                    break got;
                }
            };

            println!("a delay of 1 s took {:?}", began.elapsed());
            // Stored times are whole ms.
            assert!(began.elapsed() >= Duration::from_millis(999));
            assert_eq!(got.lease.partition, partition_for_key(key.as_bytes(), 5));
        }
    });
}

#[test]
fn a_delayed_backlog_survives_two_moves_and_a_crash_of_both_nodes() {
    let (mut cluster, server) = with_clocks("delayed-backlog", 2);
    let server = &server;
    run(
        server,
        "topic create late --parent t --partitions 2 --delay 36h",
    );
    run(server, "topic create now --parent t");
    let first = numbered("a", 100_000);
    let second = numbered("b", 10);
    let day = |cluster: &Cluster, day| {
        for node in &cluster.nodes {
            set_clock(node, day);
        }
    };
    produce(server, "t", &first);
    wait_appended(server, first.len());
    move_to(server, "n2");
    day(&cluster, 1);
    crash(cluster.node("n2"));
    produce(server, "t", &second);
    move_to(server, "n1");
    assert!(wait_lag(server, "late", 100_010)["lag_bytes"].as_u64() > Some(800_000));
    wait_metric(
        cluster.node("n1"),
        r#"narad_fanout_lag_records{parent="t",child="late"} 100010"#,
    );
    holds(server, "late", &[]);
    wait_lag(server, "now", 0);
    holds(server, "now", &[first.clone(), second].concat());

    set_clock(cluster.node("n2"), 2);
    wait_for("the skew is warned about", || {
        cluster
            .nodes
            .iter()
            .find_map(|node| node.log().find("differs from the leader's"))
    });
    cluster.node("n1").kill();
    day(&cluster, 2);
    cluster.node("n1").start();
    cluster.wait_ready();
    wait_lag(server, "late", 10);
    holds(server, "late", &first);
}

#[test]
fn a_dead_owner_stops_neither_a_child_nor_an_attach() {
    let (mut cluster, server) = start_with_clocks(quick::founders("dead-child-owner", 3, &[]));
    let server = &server;
    run(server, "topic create c --parent t --partitions 3");
    run(server, "topic create spread --partitions 3");
    crate::produce_everywhere(server, "spread", 3, 1);
    wait_settled(server);
    for node in &cluster.nodes {
        set_clock(node, 1);
    }
    let dead = crate::json(server, &words("topic describe c"))["partitions"][0]["owner"].take();
    let dead = dead.as_str().unwrap();
    assert_ne!(dead, "n1", "a child is off its parent's node");
    cluster.node(dead).kill();
    let lines = numbered("a", 100);
    produce(server, "t", &lines);
    wait_lag(server, "c", 0);
    wait_consumed(server, "c", &lines);

    run(server, "cluster confirm-clock n1");
    says(
        &run(server, "topic create d --parent spread"),
        &["did not answer"],
    );
    let lines = crate::produce_everywhere(server, "spread", 3, 5);
    cluster.node(dead).start();
    wait_for("it arrives", || {
        let got = run(server, "peek d");
        lines.iter().all(|line| got.contains(line)).then_some(())
    });
    holds(server, "d", &lines);
}

#[test]
fn a_salvage_brings_back_what_a_child_lacks_and_what_a_delay_child_held() {
    let mut cluster = quick::founders("salvaged-parent", 3, &[]);
    let server = &with_topic(&mut cluster);
    move_to(server, "n2");
    run(server, "topic create held --partitions 3");
    let held = crate::produce_everywhere(server, "held", 3, 5);
    wait_settled(server);
    run(server, "topic attach held --to t --delay 1d");
    let lines = numbered("a", 20);
    produce(server, "t", &lines);
    wait_consumed(server, "t", &lines);
    assert!(cluster.node("n2").stop().success());
    wait_dead(&mut cluster, 0, "n2");
    run(server, "cluster forget n2 --accept-loss");
    for _ in 0..2 {
        ok(
            server,
            &["salvage", cluster.node("n2").dir.to_str().unwrap()],
        );
    }
    wait_consumed(server, "held", &held);
    wait_lag(server, "held", lines.len());
}

#[test]
fn a_cursor_holds_retention_back_until_the_disk_is_full_as_root() {
    narad_launch::skip_without!(Root);
    let mut cluster = sweeping_founders("held-retention", 1);
    let disk = crate::cluster::disk_kinds::on_small_disk(cluster.node("n1"), 512 << 20);
    cluster.node("n1").set("--segment-bytes", "1MiB");
    let server = &with_topic(&mut cluster);
    run(
        server,
        "topic create witness --partitions 1 --retention-bytes 1MiB",
    );
    run(server, "topic alter t --retention-bytes 800KiB");
    run(server, "topic create late --parent t --delay 1d");

    for _ in 0..4 {
        run(server, "produce t --count 1 --size 900KiB");
    }
    wait_retention(server, "n1");
    assert_eq!(partition(server)["start"], 0);

    assert!(
        std::process::Command::new("fallocate")
            .arg("-l300M")
            .arg(disk.0.join("filler"))
            .status()
            .unwrap()
            .success()
    );

    assert_eq!(wait_lag(server, "late", 1)["dropped_records"], 3);
    wait_metric(
        cluster.node("n1"),
        r#"narad_fanout_dropped_records_total{parent="t",child="late"} 3"#,
    );
    let warning = "a child loses records";
    let log = wait_logged(cluster.node("n1"), warning);
    assert_eq!(log.matches(warning).count(), 1);
}
