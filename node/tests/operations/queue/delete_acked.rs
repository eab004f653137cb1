//! Space that comes back by itself: `--delete-acked` and `--feed-only`.

use crate::cluster::disk_kinds::{on_small_disk, segments};
use crate::support::{
    Cluster, founders, quick, sweeping, sweeping_founders, wait_for, wait_settled,
};
use crate::{
    fails, json, move_to, numbered, ok, partition, produce, run, says, wait_appended,
    wait_consumed, wait_dead, with_topic, words,
};
use std::process::Command;

fn wait_start(server: &str, start: u64) {
    wait_for("acked records are deleted", || {
        (partition(server)["start"] == start).then_some(())
    });
}

/// Waits until the owner has looked for acked records since this call began.
fn wait_round(server: &str) {
    let lines = numbered("witness", 1);
    produce(server, "witness", &lines);
    wait_consumed(server, "witness", &lines);
    wait_for("a round", || {
        let witness = crate::described(server, "witness");
        let is_empty = |partition: &serde_json::Value| {
            partition["known"] == true && partition["start"] == partition["hwm"]
        };
        witness["partitions"]
            .as_array()?
            .iter()
            .all(is_empty)
            .then_some(())
    });
}

#[test]
fn a_quiet_topic_is_emptied_and_moves_restarts_and_is_restored_at_its_offset() {
    let mut cluster = sweeping_founders("space-quiet", 2);
    let server = with_topic(&mut cluster);
    run(&server, "topic alter t --delete-acked");
    produce(&server, "t", &numbered("first", 10));
    wait_appended(&server, 10);
    run(&server, "consume t");
    wait_start(&server, 10);
    wait_for("the file is gone", || {
        segments(&cluster.nodes[0]).1.is_empty().then_some(())
    });
    move_to(&server, "n2");
    cluster.nodes[1].restart();
    let lines = numbered("second", 3);
    produce(&server, "t", &lines);
    wait_appended(&server, 13);
    let dir = cluster.dir.join("backup").display().to_string();
    wait_for("a backup", || {
        crate::narad(&server, &["backup", &dir])
            .status()
            .ok()?
            .success()
            .then_some(())
    });
    ok("", &["verify", &format!("{dir}/n2")]);
    wait_consumed(&server, "t", &lines);
    wait_start(&server, 13);
}

#[test]
fn records_stay_for_a_consumer_and_for_a_child_and_a_feeding_topic_has_no_backlog() {
    let mut cluster = founders("space-child", 1, &[]);
    let server = with_topic(&mut cluster);
    run(
        &server,
        "topic create witness --partitions 1 --delete-acked",
    );
    run(&server, "topic create lonely --delete-acked --feed-only");
    run(&server, "topic create kept --partitions 1");
    run(&server, "topic create soon --parent t");
    run(&server, "topic create late --parent t --delay 1d");

    let lines = numbered("job", 5);
    for topic in ["t", "lonely", "kept"] {
        produce(&server, topic, &lines);
    }
    wait_settled(&server);
    wait_consumed(&server, "kept", &lines);

    let feed_only = "topic alter t --delete-acked --feed-only";
    says(
        &fails(&server, &words(feed_only)),
        &["unfinished jobs: 5 stored", "--accept-loss"],
    );
    run(&server, &format!("{feed_only} --accept-loss"));
    says(
        &fails(&server, &words("consume t")),
        &["only feeds its children"],
    );

    wait_round(&server);
    let now = partition(&server);
    assert_eq!([&now["start"], &now["frontier"]], [0, 5]);
    assert_eq!(run(&server, "peek lonely").lines().count(), 5);
    assert_eq!(run(&server, "replay kept").lines().count(), 5);

    let first_child = "topic create first --parent lonely";
    says(&fails(&server, &words(first_child)), &["--from start"]);
    run(&server, &format!("{first_child} --from start"));
    wait_consumed(&server, "first", &lines);

    run(&server, "topic detach late");
    wait_start(&server, 5);
    wait_consumed(&server, "soon", &lines);
}

#[test]
fn a_dedup_window_keeps_few_segments_and_lets_them_go_at_its_end() {
    let mut cluster = sweeping_founders("space-dedup", 1);
    let server = with_topic(&mut cluster);
    run(&server, "topic alter t --delete-acked --dedup-window 24h");
    run(
        &server,
        "topic create witness --partitions 1 --delete-acked",
    );

    for id in 0..5 {
        run(
            &server,
            &format!("produce t --count 1 --size 1 --dedup-id {id}"),
        );
        run(&server, "consume t --follow --count 1");
        wait_round(&server);
    }
    wait_for("one sealed segment and the active one are left", || {
        (crate::uptime::segment_files(&cluster.nodes[0]).len() == 2).then_some(())
    });

    run(&server, "topic alter t --dedup-window 1s");
    wait_start(&server, 5);
}

#[test]
fn an_owner_without_a_leader_deletes_nothing() {
    let mut cluster = sweeping(quick::founders("space-cut-off", 3, &[]));
    let levels = "info,narad::shard::upkeep::trim=debug";
    cluster.nodes[0]
        .env
        .push(("NARAD_LOG".into(), levels.into()));
    let server = with_topic(&mut cluster);
    run(&server, "topic alter t --delete-acked");
    let lines = numbered("job", 5);
    produce(&server, "t", &lines);
    wait_appended(&server, 5);
    lose_majority(&mut cluster);
    wait_consumed(&server, "t", &lines);
    says(
        &fails(&server, &words("topic trim t")),
        &["nothing is deleted", "no leader"],
    );
    wait_for("a round has found the records due", || {
        cluster.nodes[0].log().find("no acked records are deleted")
    });
    assert_eq!(partition(&server)["start"], 0);
    cluster.nodes[2].start();
    wait_start(&server, 5);
}

/// Leaves n1 alone, serving its partitions.
fn lose_majority(cluster: &mut Cluster) {
    cluster.nodes[1].kill();
    wait_dead(cluster, 0, "n2");
    cluster.nodes[2].kill();
}

#[test]
fn retention_waits_for_a_leader() {
    let mut cluster = sweeping(quick::founders("space-retention", 3, &[]));
    cluster.nodes[0].set("--segment-bytes", "1MiB");
    let server = with_topic(&mut cluster);
    run(&server, "topic alter t --retention-bytes 1700KiB");
    for records in 1..=4 {
        run(&server, "produce t --count 1 --size 900KiB");
        wait_appended(&server, records);
        // A log takes its first record only with a leader.
        if records == 1 {
            lose_majority(&mut cluster);
        }
    }
    wait_for("retention is due", || {
        cluster.nodes[0].log().find("retention deletes nothing")
    });
    assert_eq!(partition(&server)["start"], 0);
    cluster.nodes[2].start();
    wait_start(&server, 2);
}

#[test]
fn the_record_that_keeps_a_disk_full_is_named_and_compaction_frees_the_disk_as_root() {
    narad_launch::skip_without!(Root);
    let mut cluster = sweeping_founders("space-pinned", 1);
    let disk = on_small_disk(cluster.node("n1"), 512 << 20);
    let server = with_topic(&mut cluster);
    run(&server, "topic alter t --delete-acked");

    // The id keeps the segment from being compacted while its window lasts.
    run(
        &server,
        "produce t --count 1 --size 1 --delay 1d --dedup-id held",
    );
    run(&server, "produce t --count 70 --size 1000KiB");
    run(&server, "consume t --follow --count 70 --buffered");

    let filler = Command::new("fallocate")
        .arg("-l300M")
        .arg(disk.0.join("filler"))
        .status();
    assert!(filler.unwrap().success());

    let node = &cluster.nodes[0];
    let value = "x".repeat(1 << 19);
    let told = wait_for("the disk is full", || {
        let (_, told) = node.send("POST", "/v1/topics/t/produce", "", &value)?;
        told.contains("diskFull").then_some(told)
    });
    says(
        &told,
        &["the unfinished record 0 of t/0 keeps", "--delete-acked"],
    );

    says(
        &run(&server, "topic describe t"),
        &["unfinished record 0 of t/0 keeps"],
    );
    let metrics = cluster.nodes[0].http("GET", "/metrics").unwrap().1;
    says(
        &metrics,
        &[r#"narad_topic_pinned_bytes{topic="t",partition="0",offset="0"}"#],
    );

    run(&server, "topic alter t --dedup-window 1s");
    wait_for("the delayed record is alone", || {
        run(&server, "consume t --buffered");
        (partition(&server)["bytes"].as_u64()? < 16 << 20).then_some(())
    });

    run(&server, "topic discard t --partition 0 --offset 0");
    wait_for("the space is back", || {
        run(&server, "consume t --buffered");
        (partition(&server)["bytes"] == 0).then_some(())
    });
}

#[test]
fn a_full_disk_is_told_by_a_node_that_stays_ready_until_there_is_room_again_as_root() {
    narad_launch::skip_without!(Root);
    let mut cluster = founders("space-told", 1, &[]);
    let disk = on_small_disk(cluster.node("n1"), 512 << 20);
    let server = with_topic(&mut cluster);
    let filler = disk.0.join("filler");
    let node = &cluster.nodes[0];
    let value = "x".repeat(1 << 19);
    for is_full in [true, false] {
        let mut change = Command::new(if is_full { "fallocate" } else { "rm" });
        change.args(is_full.then_some("-l300M")).arg(&filler);
        assert!(change.status().unwrap().success());
        let told = wait_for("records are refused, or taken again", || {
            let (_, told) = node.send("POST", "/v1/topics/t/produce", "", &value)?;
            (told.contains("diskFull") == is_full).then_some(told)
        });
        assert_eq!(told.contains("disk is full"), is_full, "{told}");
        wait_for("the members say so", || {
            let members = json(&server, &words("cluster members"));
            (members["members"][0]["disk_full"] == is_full).then_some(())
        });
        let (status, ready) = node.http("GET", "/readyz").unwrap();
        assert_eq!(status, 200);
        for text in [ready, run(&server, "cluster members")] {
            assert_eq!(text.contains("disk is full"), is_full, "{text}");
        }
    }
}
