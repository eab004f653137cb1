//! Dedup ids and ordered topics, through other nodes, restarts and moves.

use crate::client::{ask, eventually, leases, only_if, value, with_client};
use crate::queue::headers_and_delays::records;
use crate::support::{Cluster, founders, quick, wait_for, wait_settled};
use crate::{
    fails, move_to, numbered, partition, producing, run, says, text, wait_appended, wait_dead,
    wait_metric, with_topic, words,
};
use narad_wire::client::calls::Settle;
use narad_wire::client::{Produced, Record};
use narad_wire::error::ErrorCode;
use serde_json::Value;

/// Produces lines; the command's report.
fn produce(server: &str, line: &str, lines: &[String]) -> Value {
    let child = producing(server, &words(&format!("produce {line} --json")), lines);
    let output = child.wait_with_output().unwrap();
    assert!(output.status.success(), "{}", text(&output));
    serde_json::from_slice(&output.stdout).unwrap()
}

fn with_ids(ids: std::ops::Range<u32>) -> Vec<String> {
    let line = |id| format!(r#"{{"value":"{id}","dedup_id":"id-{id}"}}"#);
    ids.map(line).collect()
}

fn keyed(lines: &str) -> Vec<String> {
    let line = |value: &str| format!("{}:{value}", &value[..1]);
    lines.split(' ').map(line).collect()
}

fn with_ordered(mut cluster: Cluster) -> (Cluster, String) {
    cluster.start_ready();
    let server = cluster.nodes[0].addr();
    let create = words("topic create t --partitions 1 --ordered --visibility-ms 1h");
    let notes = crate::lines_and_notes(&server, &create).1;
    says(&notes, &["freeze", "dead"]);
    move_to(&server, "n1");
    (cluster, server)
}

#[test]
fn a_repeat_is_stored_once_through_a_wal_a_move_a_restart_and_a_dead_owner() {
    let mut cluster = founders("once-ids", 3, &[]);
    let server = with_topic(&mut cluster);
    run(&server, "topic alter t --dedup-window 1h");
    run(&server, "topic create child --parent t");
    let send = |ids| produce(&server, "t --from-json", &with_ids(ids));
    send(0..100);
    wait_appended(&server, 100);
    assert_eq!(run(&server, "consume t").lines().count(), 100);
    assert_eq!(send(50..150)["duplicates"], 50);
    wait_metric(
        &cluster.nodes[0],
        "narad_topic_duplicates_total{topic=\"t\"} 50",
    );
    says(&run(&server, "topic describe t"), &["50 repeats dropped"]);

    move_to(&server, "n2");
    assert_eq!(send(100..200)["duplicates"], 50);
    wait_appended(&server, 200);
    cluster.nodes[1].restart();
    send(0..201);
    wait_appended(&server, 201);
    cluster.nodes[1].kill();
    send(150..250);
    send(200..300);
    cluster.nodes[1].start();
    wait_appended(&server, 300);

    with_client(vec![cluster.nodes[1].addr()], async |client| {
        let repeat = Record::new("other").dedup_id("id-7");
        let mut other_key = repeat.clone();
        other_key.key = Some(b"k".into());
        let batch = [repeat, other_key, Record::new("").dedup_id([0; 129])];
        let results = client.produce_once("t", &batch, None).await.unwrap();
        let outcomes = results.into_iter().map(|result| match result {
            Ok(stored) => match stored.place {
                Produced::Committed { offset, .. } => Ok((offset.0, stored.is_duplicate)),
                Produced::Accepted => panic!("the owner was asked"),
            },
            Err(fault) => Err(fault.code),
        });
        let expected = [Ok((7, true)), Ok((300, false)), Err(ErrorCode::Invalid)];
        assert_eq!(outcomes.collect::<Vec<_>>(), expected);
    });
    let copies = wait_for("the child has all", || {
        Some(records(&server, "peek child --count 1000")).filter(|all| all.len() >= 301)
    });
    assert!(copies.iter().all(|record| record.get("dedup_id").is_none()));
}

#[test]
fn a_large_call_keeps_its_order_while_a_repeat_in_it_waits() {
    let (_cluster, addrs) = crate::client::one_node("once-large", &[]);
    with_client(addrs, async |client| {
        crate::client::topic(&client, "t", 1, Default::default()).await;
        // Two of these fill a frame, and the second frame waits for the first one's id.
        let batch =
            ["a", "b", "a", "c", "d"].map(|id| Record::new(vec![0; 700 << 10]).dedup_id(id));
        let results = client.produce_once("t", &batch, None).await.unwrap();
        let offsets = results
            .into_iter()
            .map(|result| match result.unwrap().place {
                Produced::Committed { offset, .. } => offset.0,
                Produced::Accepted => panic!("the owner was asked"),
            });
        assert_eq!(offsets.collect::<Vec<_>>(), [0, 1, 0, 2, 3]);
    });
}

#[test]
fn an_id_counts_for_its_window_and_its_segment_stays_so_long() {
    let (mut cluster, server) = crate::queue::retention_clocks::with_clocks("once-window", 1);
    run(&server, "topic alter t --dedup-window 1h --retention-ms 1s");
    produce(&server, "t --from-json", &with_ids(0..1));
    run(&server, "produce t --count 4 --size 900KiB");
    wait_settled(&server);
    assert_eq!(run(&server, "consume t --json").lines().count(), 5);
    run(&server, "topic trim t");
    crate::queue::retention_clocks::wait_retention(&server, "n1");
    cluster.nodes[0].restart();
    produce(&server, "t --from-json", &with_ids(0..2));
    wait_appended(&server, 6);
    run(&server, "topic alter t --dedup-window 1s");
    wait_for("the id is new again", || {
        (produce(&server, "t --from-json", &with_ids(1..2))["duplicates"] == 0).then_some(())
    });
    let many = producing(&server, &words("produce t --dedup-id x"), &numbered("a", 2));
    says(
        &text(&many.wait_with_output().unwrap()),
        &["line 2", "one dedup id"],
    );
}

#[test]
fn ids_beyond_the_memory_are_refused_and_the_window_holds() {
    let mut cluster = founders("once-memory", 1, &[]);
    cluster.nodes[0].set("--shards", "1");
    cluster.nodes[0].set("--memory", "236MiB");
    let server = with_topic(&mut cluster);
    run(&server, "topic alter t --dedup-window 1h");
    produce(&server, "t --from-json", &with_ids(0..1));
    wait_appended(&server, 1);
    let refused = fails(
        &server,
        &words("produce t --count 200000 --size 1 --auto-dedup"),
    );
    says(&refused, &["no memory for more dedup ids"]);
    assert_eq!(
        produce(&server, "t --from-json", &with_ids(0..1))["duplicates"],
        1
    );
    assert_eq!(produce(&server, "t", &numbered("plain", 5))["records"], 5);
    assert_eq!(run(&server, "consume t --count 1"), "0\n");
}

#[test]
fn keys_keep_their_order_through_a_move_a_restart_and_a_dead_letter() {
    let (mut cluster, server) = with_ordered(founders("once-keys", 2, &[]));
    run(&server, "topic create dead --partitions 2 --ordered");
    run(
        &server,
        "topic alter t --max-deliveries 2 --dead-letter dead",
    );

    let other = cluster.nodes[1].addr();
    let mut lines = keyed("a1 a2 a3");
    lines.extend(numbered("a:hot", 5_000));
    produce(&other, "t --key-separator :", &lines);
    produce(&server, "t --key-separator :", &keyed("b1 b2"));

    let take = |expected: &'static [&str]| {
        with_client(vec![other.clone()], async move |client| {
            let mut got = Vec::new();
            eventually(async || {
                let more = client.consume_once("t", ask(9, 1_000)).await;
                got.extend(more.unwrap_or_default());
                only_if(got.len(), |count| *count >= expected.len())
            })
            .await;
            got.extend(client.consume_once("t", ask(9, 0)).await.unwrap());
            assert_eq!(got.iter().map(value).collect::<Vec<_>>(), expected);
            leases(&got)
        })
    };

    let settle = |lease, how| {
        with_client(vec![other.clone()], async move |client| {
            assert_eq!(
                client.settle_once("t", &[lease], how).await.unwrap(),
                [Ok(())]
            );
        });
    };
    let ack = Settle::Ack;
    let nack = Settle::Nack { delay_ms: 0 };

    let first = take(&["a1", "b1"]);
    assert_eq!(partition(&server)["behind_key"], 5_003);
    wait_metric(
        &cluster.nodes[0],
        "narad_topic_behind_key_records{topic=\"t\"} 5003",
    );

    move_to(&server, "n2");
    settle(first[1], ack);
    take(&["b2"]);

    cluster.nodes[1].restart();
    settle(first[0], nack);
    settle(take(&["a1"])[0], nack);
    settle(take(&["a2"])[0], ack);
    take(&["a3"]);
    assert_eq!(run(&server, "consume dead --follow --count 1"), "a1\n");
}

#[test]
fn a_producer_keeps_its_order_while_its_partition_moves() {
    let (_cluster, server) = with_ordered(founders("once-moving", 3, &[]));
    let lines: Vec<_> = (0..6_000).map(|n| format!("{}:{n}", n % 50)).collect();
    let line = "produce t --key-separator : --auto-dedup --rate 10KiB/s";
    let producer = producing(&server, &words(line), &lines);
    for target in ["n2", "n3", "n1"] {
        move_to(&server, target);
    }
    let output = producer.wait_with_output().unwrap();
    assert!(output.status.success(), "{}", text(&output));
    let stored = run(&server, "replay t");
    assert!(stored.lines().eq((0..6_000).map(|n| n.to_string())));
    let mut next: Vec<u32> = (0..50).collect();
    for line in run(&server, "consume t").lines() {
        let n: u32 = line.parse().unwrap();
        assert_eq!(std::mem::replace(&mut next[n as usize % 50], n + 50), n);
    }
    assert!(next.iter().all(|n| *n >= 6_000), "{next:?}");
}

#[test]
fn what_would_break_the_order_is_refused_with_its_reason() {
    let (mut cluster, server) = with_ordered(quick::founders("once-refusals", 3, &[]));
    run(&server, "topic create plain --partitions 1");
    for (line, why) in [
        ("produce t --count 1 --size 1", "needs a key"),
        ("topic alter t --partitions 2", "cannot grow"),
        ("topic alter t --ordered=false", "cannot be changed"),
        ("topic alter plain --ordered", "cannot be changed"),
        ("topic attach t --to plain", "cannot be a child"),
        (
            "topic create c --parent plain --ordered",
            "cannot be a child",
        ),
        ("topic alter t --dedup-window 25h", "24 h"),
    ] {
        says(&fails(&server, &words(line)), &[why]);
    }
    move_to(&server, "n3");
    cluster.nodes[2].kill();
    wait_dead(&mut cluster, 0, "n3");
    let (status, why) = cluster.nodes[0]
        .send("POST", "/v1/topics/t/produce?key=a", "", "x")
        .unwrap();
    assert!(status == 503 && why.contains("is dead"), "{status} {why}");
}

#[test]
fn a_producer_with_a_short_timeout_is_refused_while_it_still_waits() {
    let (mut cluster, server) = with_ordered(founders("once-hurried", 3, &crate::NEVER_DEAD));
    move_to(&server, "n3");
    cluster.nodes[2].kill();

    // On a busy machine, the refusal can come too late for an attempt.
    let line = words("produce t --key a --count 1 --size 1 --timeout 1s");
    wait_for("the outcome is known", || {
        fails(&server, &line)
            .contains("is not stored")
            .then_some(())
    });
}

#[test]
fn a_record_that_is_put_off_is_not_overtaken_within_its_call() {
    let (cluster, server) = crate::queue::retention_clocks::with_clocks("once-put-off", 1);
    run(&server, "topic create keys --partitions 1 --ordered");
    produce(&server, "keys --key-separator :", &keyed("c1"));
    crate::queue::retention_clocks::set_clock(&cluster.nodes[0], 1);
    wait_metric(&cluster.nodes[0], "narad_clock_doubted 1");
    let body = r#"{"key":"a","payload":"a1","delay":"1s"}
        {"key":"a","payload":"a2"}
        {"key":"b","payload":"b1"}"#;
    let path = "/v1/topics/keys/records";
    let (_, answer) = cluster.nodes[0].send("POST", path, "", body).unwrap();
    says(&answer, &["an earlier record of its key"]);
    assert_eq!(run(&server, "replay keys"), "c1\nb1\n");
}

#[test]
fn a_filtered_redrive_keeps_the_order_of_what_stays() {
    let (_cluster, server) = with_ordered(founders("once-redrive", 1, &[]));
    run(&server, "topic create u --partitions 1 --ordered");
    produce(
        &server,
        "t --key-separator :",
        &keyed("a1 a2x a3 b1x b2x b3"),
    );
    let told = fails(&server, &words("topic redrive t --to u --contains x"));
    says(&told, &["2 of 6", "1 more waits behind"]);
    assert_eq!(run(&server, "replay u"), "b1x\nb2x\n");
    assert_eq!(run(&server, "peek t"), "a1\na2x\na3\nb3\n");
    let (_, notes) = crate::lines_and_notes(&server, &words("topic redrive t --to u"));
    assert!(!notes.contains("keeps"), "{notes}");
    assert_eq!(
        run(&server, "replay u --partition 0 --from 2"),
        "a1\nb3\na2x\na3\n"
    );
}

#[test]
fn a_salvage_and_a_redrive_drop_no_record_for_its_own_id() {
    let mut cluster = quick::founders("once-salvage", 3, &[]);
    let server = with_topic(&mut cluster);
    run(&server, "topic alter t --dedup-window 1s");
    move_to(&server, "n3");
    let owner = cluster.nodes[2].addr();
    let stored = wait_for("the id is used again", || {
        produce(&owner, "t --from-json", &with_ids(0..1));
        partition(&server)["hwm"].as_u64().filter(|hwm| *hwm > 1)
    });
    cluster.nodes[2].kill();
    wait_dead(&mut cluster, 0, "n3");
    run(&server, "cluster forget n3 --accept-loss");
    cluster.nodes[2].start();
    assert!(cluster.nodes[2].wait_end().success());
    wait_for("all are back", || {
        (partition(&server)["hwm"].as_u64()? >= stored).then_some(())
    });

    run(&server, "topic create u --partitions 1");
    produce(&server, "u --from-json", &with_ids(0..2));
    wait_settled(&server);
    assert_eq!(run(&server, "peek u"), "0\n1\n");
    run(&server, "topic redrive u --to t --contains 1");
    assert_eq!(run(&server, "consume u --follow --count 1"), "0\n");
}

#[test]
fn a_salvage_brings_a_keys_newer_record_when_the_promoted_owner_has_repeated_the_older() {
    let (mut cluster, server) = with_ordered(quick::founders("once-salvage-order", 3, &[]));
    let target = &mut cluster.nodes[1];
    target
        .next_env
        .push(("NARAD_STOP_BEFORE".into(), "begin".into()));
    target.restart();
    // The delayed record keeps the frontier below the acks.
    produce(&server, "t --key late --delay 1d", &["tomorrow".into()]);
    produce(&server, "t --key account", &["old".into()]);
    run(&server, "cluster move t/0 --to n2");
    wait_for("the target stands still with a whole copy", || {
        let stat = format!("/proc/{}/stat", cluster.nodes[1].pid());
        std::fs::read_to_string(stat).ok()?.find(") T ")
    });
    produce(&server, "t --key account", &["new".into()]);
    assert_eq!(run(&server, "consume t --follow --count 2"), "old\nnew\n");
    assert!(cluster.nodes[0].stop().success());
    cluster.nodes[1].signal(nix::sys::signal::Signal::SIGCONT);
    let server = cluster.nodes[2].addr();
    move_to(&server, "n2");
    cluster.nodes[0].start_ready();
    wait_appended(&server, 3);
    assert_eq!(run(&server, "consume t --follow --count 2"), "old\nnew\n");
}
