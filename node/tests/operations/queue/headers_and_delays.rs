//! Headers, due times and the stories of dead letters, on every path that a record takes.

use crate::client::{ask, with_client};
use crate::queue::retention_clocks::{set_clock, wait_retention, with_clocks};
use crate::support::{founders, wait_for, wait_logged, wait_settled};
use crate::{
    fails, json, move_to, numbered, partition, producing, run, says, text, wait_appended,
    wait_metric, with_topic, words,
};
use narad_core::record::header;
use narad_wire::client::{Record, WallMs};
use narad_wire::error::ErrorCode;
use serde_json::{Value, json};
use std::time::Duration;

fn produce(server: &str, line: &str, values: &[String]) {
    let output = producing(server, &words(line), values)
        .wait_with_output()
        .unwrap();
    assert!(output.status.success(), "{}", text(&output));
}

pub(crate) fn records(server: &str, line: &str) -> Vec<Value> {
    let printed = run(server, &format!("{line} --json"));
    printed
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect()
}

fn wait_records(server: &str, line: &str, count: usize) -> Vec<Value> {
    wait_for(line, || {
        Some(records(server, line)).filter(|all| all.len() == count)
    })
}

#[test]
fn a_full_record_keeps_its_headers_through_a_wal_a_child_a_move_and_its_death() {
    let mut cluster = founders("extras-paths", 2, &[]);
    let owner = with_topic(&mut cluster);
    run(&owner, "topic create dead --partitions 1");
    run(
        &owner,
        "topic alter t --max-deliveries 1 --dead-letter dead",
    );
    run(&owner, "topic create child --parent t");

    let full = (0..64).fold(Record::new(vec![7; 1 << 20]), |record, n| {
        record.header(&format!("h{n:03}"), [0x80 + n; 1_020])
    });
    let full = full.delay(Duration::from_millis(1));
    let refused = [
        (full.clone().header("one more", ""), ErrorCode::TooLarge),
        (
            Record::new("").header("big", vec![0; 65_534]),
            ErrorCode::TooLarge,
        ),
        (
            Record::new("").header(header::TOPIC, "t"),
            ErrorCode::Invalid,
        ),
        (
            Record::new("").delay(Duration::from_secs(366 * 86_400)),
            ErrorCode::Invalid,
        ),
        (
            Record::new("").at(WallMs(1_900_000_000)),
            ErrorCode::Invalid,
        ),
    ];

    let other = cluster.nodes[1].addr();
    with_client(vec![other.clone()], async move |client| {
        let (mut batch, mut codes): (Vec<_>, Vec<_>) = refused
            .into_iter()
            .map(|(record, code)| (record, Some(code)))
            .unzip();
        batch.insert(2, full.clone());
        codes.insert(2, None);
        let results = client.produce_once("t", &batch, None).await.unwrap();
        assert!(
            results
                .iter()
                .map(|result| result.as_ref().err().map(|fault| fault.code))
                .eq(codes),
            "{results:?}"
        );

        wait_appended(&owner, 1);
        move_to(&owner, "n2");

        let take = async |topic| loop {
            if let Some(delivery) = client
                .consume_once(topic, ask(1, 1_000))
                .await
                .unwrap()
                .pop()
            {
                let kept = delivery
                    .record
                    .extras
                    .headers()
                    .filter(|(name, _)| !name.starts_with("narad."));
                assert!(
                    kept.eq(full.extras.headers()) && delivery.record.value == full.value,
                    "{topic}"
                );
                return delivery;
            }
        };

        let job = take("t").await;
        let copy = take("child").await;
        assert!(job.record.extras.at().is_some() && job.record == copy.record);

        client
            .nack_with_reason("t", &[job.lease], 0, "too heavy")
            .await
            .unwrap();
        let dead = take("dead").await;
        assert_eq!(
            (
                dead.record.extras.at(),
                dead.record.extras.header(header::REASON)
            ),
            (None, Some(&b"too heavy"[..]))
        );

        client.return_unread("dead", &[dead.lease]).await.unwrap();
        run(&other, "topic redrive dead");
        assert_eq!(take("t").await.record.extras.headers().count(), 64);
    });
}

#[test]
fn no_record_is_early_after_a_move_a_restart_or_lost_state_and_none_holds_another_back() {
    let (mut cluster, server) = with_clocks("extras-early", 2);
    run(&server, "topic alter t --max-leases 1");
    produce(
        &server,
        "produce t --partition 0 --delay 2d",
        &numbered("later", 5_000),
    );
    produce(
        &server,
        "produce t --partition 0 --delay 1d",
        &["sooner".into()],
    );
    let only_ready_comes = |round: &str| {
        produce(&server, "produce t --partition 0", &[round.into()]);
        assert_eq!(run(&server, "consume t --follow --count 1").trim(), round);
        assert_eq!(partition(&server)["scheduled"], 5_001, "{round}");
    };
    wait_settled(&server);
    assert_eq!(partition(&server)["scheduled"], 5_001);
    move_to(&server, "n2");
    only_ready_comes("moved");
    let owner = &mut cluster.nodes[1];
    owner.restart();
    only_ready_comes("restarted");
    wait_metric(owner, "narad_topic_retry_records{topic=\"t\"} 0");
    assert!(owner.stop().success());
    let copies = std::fs::read_dir(owner.dir.join("partitions")).unwrap();
    let files = copies.flat_map(|copy| std::fs::read_dir(copy.unwrap().path()).unwrap());
    let journals = files
        .map(|file| file.unwrap().path())
        .filter(|path| path.file_stem().unwrap() == "deliveries");
    assert!(
        journals
            .map(|path| std::fs::remove_file(path).unwrap())
            .count()
            > 0
    );
    owner.start_ready();
    for again in ["moved", "restarted"] {
        assert_eq!(run(&server, "consume t --follow --count 1").trim(), again);
    }
    only_ready_comes("forgotten");

    set_clock(&cluster.nodes[1], 1);
    wait_metric(&cluster.nodes[1], "narad_clock_doubted 1");
    only_ready_comes("doubted");
    let (status, why) = cluster.nodes[1]
        .send("POST", "/v1/topics/t/produce?delay=1s", "", "x")
        .unwrap();
    assert!(status == 503 && why.contains("doubts its clock"), "{why}");
    run(&server, "cluster confirm-clock n2");
    assert_eq!(run(&server, "consume t --follow --count 1"), "sooner\n");
    assert_eq!(run(&server, "consume t"), "");
}

#[test]
fn retention_by_age_spares_what_is_not_due_and_a_limit_of_bytes_says_what_it_takes() {
    let (cluster, server) = with_clocks("extras-retention", 1);
    let node = &cluster.nodes[0];
    run(&server, "topic create short --parent t --retention-ms 1s");
    says(
        &fails(
            &server,
            &words("produce short --count 1 --size 1 --delay 1s"),
        ),
        &["keeps records for 1000 ms"],
    );

    for _ in 0..3 {
        run(&server, "produce t --count 1 --size 900KiB --delay 30d");
    }
    wait_records(&server, "peek short", 3);
    for _ in 0..2 {
        wait_retention(&server, "n1");
    }
    assert_eq!(records(&server, "peek short").len(), 3);

    run(&server, "topic alter t --retention-ms 1s");
    let lower = "topic alter t --retention-bytes 800KiB";
    says(
        &fails(&server, &words(lower)),
        &["would lose unfinished jobs: 2 stored (2 not due yet)"],
    );

    run(&server, &format!("{lower} --accept-loss"));
    wait_metric(node, "narad_expired_delayed_records_total 2");
    wait_logged(node, "deleted delayed records before they were due");
    assert_eq!(partition(&server)["scheduled"], 1);
}

#[test]
fn dead_letters_tell_their_stories_and_return_to_where_they_came_from() {
    let mut cluster = founders("extras-stories", 1, &[]);
    let server = with_topic(&mut cluster);
    run(&server, "topic create dead --partitions 1");
    for topic in ["a", "b"] {
        run(
            &server,
            &format!("topic create {topic} --partitions 3 --max-deliveries 2 --dead-letter dead"),
        );
        produce(
            &server,
            &format!("produce {topic} --partition 2 --header team={topic}"),
            &numbered(topic, 2),
        );
    }
    // The reasons wait with their records, also through a restart.
    run(&server, "topic delete dead");
    with_client(vec![server.clone()], async |client| {
        for (reason, visibility_ms) in [("first", 0), ("second", 1)] {
            for (topic, visibility_ms) in [("a", 0), ("b", visibility_ms)] {
                let request = narad_wire::client::calls::ConsumeRequest {
                    visibility_ms,
                    ..ask(2, 60_000)
                };
                let leases =
                    crate::client::leases(&client.consume_once(topic, request).await.unwrap());
                assert_eq!(leases.len(), 2);
                if visibility_ms == 0 {
                    client
                        .nack_with_reason(topic, &leases, 0, reason)
                        .await
                        .unwrap();
                }
            }
        }
    });
    cluster.nodes[0].restart();
    run(&server, "topic create dead --partitions 1");
    for mut letter in wait_records(&server, "peek dead", 4) {
        let (topic, offset) = letter["value"]
            .as_str()
            .unwrap()
            .split_once("-00000")
            .unwrap();
        let reason = if topic == "a" {
            "second"
        } else {
            "the lease ended without an ack or a nack"
        };
        let expected = json!({
            "team": topic, "narad.topic": topic, "narad.partition": "2", "narad.offset": offset,
            "narad.deliveries": "2", "narad.reason": reason,
        });
        let dead_at = letter["headers"]
            .as_object_mut()
            .unwrap()
            .remove("narad.dead_at_ms")
            .unwrap();
        assert!(dead_at.as_str().unwrap().parse().ok() > letter["time_ms"].as_u64());
        assert_eq!(letter["headers"], expected);
    }
    let stories = |all: Vec<Value>| {
        all.into_iter()
            .map(|record| record["headers"].to_string())
            .collect::<std::collections::BTreeSet<_>>()
    };
    let before = stories(records(&server, "peek dead"));
    let first = json(
        &server,
        &words("topic redrive dead --header narad.offset=1 --header team=a"),
    );
    assert_eq!(first["records_by_topic"], json!({"a": 1}));
    let left = stories(wait_records(&server, "peek dead", 3));
    assert!(left.is_subset(&before));

    // A line that was read can be produced again, without its story.
    let line = run(&server, "peek dead --json --count 1");
    produce(&server, "produce dead --from-json", &[line]);
    wait_settled(&server);
    says(
        &fails(&server, &words("topic redrive dead")),
        &["3 of 4 records went to a, b", "1 record there", "--to"],
    );
    for topic in ["a", "b"] {
        for back in wait_records(&server, &format!("peek {topic}"), 2) {
            assert_eq!(
                (&back["partition"], &back["headers"]),
                (&json!(2), &json!({"team": topic}))
            );
        }
    }
}

#[test]
fn a_partition_refuses_delayed_records_before_they_stop_the_ready_ones() {
    let mut cluster = founders("extras-full", 2, &["--memory", "240MiB"]);
    let owner = with_topic(&mut cluster);
    let flood = words("produce t --count 400000 --size 1 --delay 1d");
    says(&fails(&owner, &flood), &["takes no more delayed records"]);
    let other = cluster.nodes[1].addr();
    wait_for("the other node has learnt it", || {
        let output = crate::narad(&other, &words("produce t --count 1 --size 1 --delay 1d"))
            .output()
            .unwrap();
        text(&output)
            .contains("takes no more delayed records")
            .then_some(())
    });
    produce(&other, "produce t --header a=b", &["ready".into()]);
    assert_eq!(run(&other, "consume t --follow --count 1"), "ready\n");

    // The other node's mark would last for 200 such attempts, unless it asks the owner.
    run(&owner, "topic purge t");
    let delayed =
        |node: usize| cluster.nodes[node].send("POST", "/v1/topics/t/produce?delay=1d", "", "x");
    assert_eq!(delayed(0).unwrap().0, 202);
    let refusals = std::iter::repeat_with(|| {
        std::thread::sleep(Duration::from_millis(100));
        // Both nodes answer this, so an attempt counts only if both have had time to run.
        partition(&other);
        delayed(1).unwrap().0
    });
    assert!(refusals.take(50).any(|status| status == 202));
}

#[test]
fn a_redrive_passes_a_closed_destination_and_a_second_death_keeps_the_origin() {
    let mut cluster = founders("extras-twice", 1, &[]);
    let server = with_topic(&mut cluster);
    run(
        &server,
        "topic create dead --partitions 1 --max-deliveries 1 --dead-letter t",
    );
    for topic in ["a", "b"] {
        run(
            &server,
            &format!("topic create {topic} --partitions 1 --max-deliveries 1 --dead-letter dead"),
        );
        produce(&server, &format!("produce {topic}"), &[topic.into()]);
        for from in [topic, "dead"] {
            run(
                &server,
                &format!("consume {from} --follow --count 1 --no-ack"),
            );
            wait_settled(&server);
        }
    }
    assert_eq!(
        wait_records(&server, "peek t", 2)[0]["headers"]["narad.first_topic"],
        "a"
    );
    run(&server, "topic redrive t");
    wait_settled(&server);
    run(
        &server,
        "topic alter dead --max-deliveries 0 --dead-letter=",
    );
    run(&server, "topic alter a --quota-bytes 1B");
    wait_for("the quota is reached", || {
        (crate::described(&server, "a")["at_quota"] == true).then_some(())
    });
    says(
        &fails(&server, &words("topic redrive dead")),
        &["1 of 2 records went to b", "quota"],
    );
    assert_eq!(wait_records(&server, "peek b", 1)[0].get("headers"), None);
    assert_eq!(wait_records(&server, "peek dead", 1)[0]["value"], "a");

    let lines = ["1s", "2000d", "1s", "2000d", "2000d", "1s"]
        .map(|delay| json!({"value": 1, "delay": delay}).to_string());
    let refused = producing(
        &server,
        &words("produce b --from-json"),
        &[lines.join("\n") + "\n"],
    )
    .wait_with_output()
    .unwrap();
    says(
        &text(&refused),
        &[
            "records 2, 4 to 5 are not stored",
            "the others up to record 6 are stored",
        ],
    );
}
