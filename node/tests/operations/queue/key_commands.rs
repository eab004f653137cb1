//! `topic keys` and `topic purge --key`, and the redrive and the hints that concern one key.

use super::fair_keys::lease_keys;
use super::job_control::{expect, put, quick_with_settings, take, with_settings};
use crate::moves::drain_confirmation::at_a_terminal;
use crate::support::commands::producing;
use crate::support::{started, wait_for, wait_settled};
use crate::{fails, json, move_to, on_tokio, run, says, text, wait_appended, wait_dead, words};
use serde_json::{Value, json};

/// Produces lines of the form `key:value`.
pub(crate) fn produce_keyed(server: &str, topic: &str, lines: impl Iterator<Item = String>) {
    let args = ["produce", topic, "--key-separator", ":"];
    let producer = producing(server, &args, &Vec::from_iter(lines));
    let output = producer.wait_with_output().unwrap();
    assert!(output.status.success(), "{}", text(&output));
}

/// Waits until the index of `t` has all jobs that were produced.
pub(super) fn wait_indexed(server: &str) {
    wait_settled(server);
    wait_for("all are indexed", || {
        let listing = json(server, &words("topic keys t"));
        let is_whole = listing["unindexed"] == 0 && listing["unreached"] == json!([]);
        (is_whole && listing["keys"] != json!([])).then_some(())
    });
}

/// Each row's key, and its ready, leased and delayed jobs.
fn rows(server: &str) -> Value {
    let listing = json(server, &words("topic keys t"));
    let row = |row: &Value| json!([row["key"], row["ready"], row["in_flight"], row["delayed"]]);
    listing["keys"]
        .as_array()
        .unwrap()
        .iter()
        .map(row)
        .collect()
}

/// Repeats a purge that a busy machine has let time out, and adds up what it has ended.
fn purge(server: &str, key: &str) -> u64 {
    let mut records = 0;
    wait_for("the purge reaches all", || {
        let args = ["topic", "purge", "t", "--json", "--key", key];
        let output = crate::narad(server, &args).output().unwrap();
        let answer: Value = serde_json::from_slice(&output.stdout).ok()?;
        records += answer["records"].as_u64()?;
        output.status.success().then_some(records)
    })
}

#[test]
fn another_node_lists_the_keys_with_the_largest_first() {
    let (cluster, server) = with_settings("keys-listed", 2, "--fair");
    run(&server, "produce t --count 500 --size 20 --key flood");
    run(&server, "produce t --count 3 --size 20");
    put(&cluster.nodes[0], "job", "key=quiet");
    wait_indexed(&server);
    assert_eq!(lease_keys(&cluster.nodes[0], 1), ["flood"]);
    put(&cluster.nodes[0], "later", "key=quiet&delay=1h");
    wait_settled(&server);

    let other = cluster.nodes[1].addr();
    let expected = json!([["flood", 499, 1, 0], [null, 3, 0, 0], ["quiet", 1, 0, 0]]);
    assert_eq!(rows(&other), expected);
    says(
        &run(&other, "topic keys t"),
        &["\"flood\"", "(no key)", "1 job is not indexed"],
    );
}

#[test]
fn a_debounced_job_is_listed_and_purged_by_its_key() {
    let (cluster, server) = with_settings("keys-debounced", 1, "--replace-waiting");
    put(&cluster.nodes[0], "a", "key=page-1&delay=1h");
    put(&cluster.nodes[0], "b", "key=page-2&delay=1h");
    wait_indexed(&server);

    assert_eq!(purge(&server, "page-1"), 1);

    assert_eq!(rows(&server), json!([["page-2", 0, 0, 1]]));
}

#[test]
fn a_purge_ends_its_key_in_every_state_for_good_and_no_other() {
    for settings in ["--fair", "--ordered", "--key-max-leases 1"] {
        let (mut cluster, server) = with_settings("keys-purged", 2, settings);
        let lines = (0..3_000).map(|n| format!("{}:j{n}", ["flood", "flood2", "other"][n % 3]));
        produce_keyed(&server, "t", lines);
        put(&cluster.nodes[0], "later", "key=flood&delay=1h");
        wait_appended(&server, 3_001);
        let lease = take(&cluster.nodes[0], "j0", 1);

        assert_eq!(
            purge(&cluster.nodes[1].addr(), "flood"),
            1_001,
            "{settings}"
        );
        cluster.nodes[0].kill();
        cluster.nodes[0].start_ready();
        move_to(&server, "n2");

        expect(&cluster.nodes[0], &format!("ack?{lease}"), 410);
        let left = run(&server, "peek t --count 9999");
        let mut numbers =
            Vec::from_iter(left.lines().map(|line| line[1..].parse::<usize>().unwrap()));
        numbers.sort_unstable();
        assert!(numbers.into_iter().eq((0..3_000).filter(|n| n % 3 > 0)));
    }
}

#[test]
fn a_dry_run_and_a_declined_purge_end_nothing() {
    let (cluster, server) = with_settings("keys-dry", 1, "--ordered --paused");
    produce_keyed(&server, "t", (0..30).map(|n| format!("k{}:job", n % 3)));

    let declined = at_a_terminal(&server, "topic purge t --key k1", "n\n");

    says(
        &text(&declined),
        &["10 records of key \"k1\" in t", "nothing was purged"],
    );
    assert_eq!(
        json(&server, &words("topic purge t --key k1 --dry-run"))["records"],
        10
    );
    assert!(!cluster.nodes[0].log().contains("purge_key"));
}

#[test]
fn a_purge_reads_the_records_beyond_a_full_index() {
    let cluster = started("keys-full", 1, &["--memory=236MiB"]);
    let server = cluster.nodes[0].addr();
    run(&server, "topic create t --partitions 1 --fair");
    let line = |n: u32| match n % 4 {
        0 => "flood:job".into(),
        _ => format!("{n}:job"),
    };
    produce_keyed(&server, "t", (0..60_000).map(line));
    wait_for("the index is full", || {
        cluster.nodes[0]
            .log()
            .contains("the index of keys is full")
            .then_some(())
    });

    assert_eq!(purge(&server, "flood"), 15_000);

    assert_eq!(
        json(&server, &words("topic purge t --dry-run"))["records"],
        45_000
    );
}

#[test]
fn a_purge_whose_gaps_do_not_fit_stops_and_strands_no_job() {
    let cluster = started("keys-gaps", 1, &["--memory=236MiB"]);
    let server = cluster.nodes[0].addr();
    run(&server, "topic create t --partitions 1 --fair");
    let lines = (0..260_000).map(|n| ["flood:f", "other:o"][n % 2].to_owned());
    produce_keyed(&server, "t", lines);

    wait_for("the purge has no memory", || {
        let told = fails(&server, &words("topic purge t --key flood"));
        told.contains("let workers finish").then_some(())
    });

    let left = json(&server, &words("topic purge t --dry-run"))["records"].take();
    let delivered = run(&server, &format!("consume t --count {left}"));
    assert_eq!(delivered.matches('o').count(), 130_000);
}

#[test]
fn an_absent_owner_is_named_and_fails_the_purge() {
    let (mut cluster, server) = quick_with_settings("keys-absent", "--fair");
    move_to(&server, "n3");
    put(&cluster.nodes[2], "job", "key=k");
    cluster.nodes[2].kill();
    wait_dead(&mut cluster, 0, "n3");

    says(&run(&server, "topic keys t"), &["n3 is left out"]);
    wait_for("the owner is named", || {
        let told = fails(&server, &words("topic purge t --key k"));
        told.contains("keep theirs: n3").then_some(())
    });
}

#[test]
fn the_rust_client_purges_a_binary_key_that_it_has_listed() {
    let (_cluster, server) = with_settings("keys-rust", 1, "--fair");
    let binary = b"\xff\x00";
    let line = r#"{"key_hex":"ff00","payload":"job"}"#.to_owned();
    let mut producer = producing(&server, &words("produce t --from-json"), &[line]);
    assert!(producer.wait().unwrap().success());
    wait_indexed(&server);

    on_tokio(async {
        let client = narad_client::Client::new(vec![server], Default::default()).unwrap();
        let listed = client
            .keys("t", 20)
            .await
            .unwrap()
            .keys
            .remove(0)
            .key
            .unwrap();
        assert_eq!(listed, binary);
        assert_eq!(
            client.purge_key("t", &listed, false).await.unwrap().records,
            1
        );
    });
}

#[test]
fn what_cannot_be_listed_or_purged_is_refused_with_a_way_out() {
    let (_cluster, server) = with_settings("keys-refused", 1, "--fair");

    for (line, reason) in [
        ("keys dead", "topic alter dead --fair"),
        ("purge dead --key k", "topic alter dead --fair"),
        ("purge t --key ", "is empty"),
        ("purge t --key k --forget-ids", "ids of all keys"),
    ] {
        let output = crate::narad(&server, &words(&format!("topic {line}"))).output();
        let output = output.unwrap();
        assert!(!output.status.success(), "{line}");
        says(&text(&output), &[reason]);
    }
}

#[test]
fn the_hints_of_a_replacing_topic_can_be_followed_there() {
    let (_cluster, server) = with_settings("keys-hints", 1, "--replace-waiting");

    for (line, hint) in [
        ("topic cancel t --key k --dedup-id a", "topic purge t --key"),
        (
            "schedule set t s --every 1h --key k --dedup-id a",
            "leave the id out, since",
        ),
        ("topic alter t --fair", "a topic each"),
    ] {
        says(&fails(&server, &words(line)), &[hint]);
    }
}

#[test]
fn a_redrive_of_one_key_leaves_the_other_jobs_their_ids() {
    let (cluster, server) = with_settings("keys-redrive", 1, "--fair --dedup-until-done");
    put(&cluster.nodes[0], "export", "key=small&dedup_id=export-1");
    run(&server, "produce t --count 50 --size 1 --key big");
    wait_settled(&server);

    says(
        &run(&server, "topic redrive t --key big --to dead"),
        &["50 of 51"],
    );

    run(&server, "topic cancel t --key small --dedup-id export-1");
}

#[test]
fn a_redrive_says_when_jobs_with_ids_have_stopped_it() {
    let (cluster, server) = with_settings("keys-redrive-stop", 1, "--dedup-until-done");
    run(
        &server,
        "produce t --count 1100 --size 1 --key small --auto-dedup",
    );
    put(&cluster.nodes[0], "last", "key=big");
    wait_settled(&server);
    let redrive = "topic redrive t --key big --to dead";

    says(
        &fails(&server, &words(redrive)),
        &["their dedup ids", "--max-leases"],
    );

    run(&server, "topic alter t --max-leases 2000");
    says(&run(&server, redrive), &["1 of 1101"]);
}

#[test]
fn a_redrive_of_one_key_passes_more_other_keys_than_a_partition_has_leases() {
    let (_cluster, server) = with_settings("keys-redrive-many", 1, "--fair");
    produce_keyed(&server, "t", (0..1_100).map(|n| format!("k{n}:job")));
    run(&server, "produce t --count 100 --size 1 --key flood");
    wait_settled(&server);

    let said = run(&server, "topic redrive t --key flood --to dead");

    says(&said, &["100 of 1200"]);
}

#[test]
fn a_purge_of_all_that_is_given_a_key_names_the_route_for_that() {
    let (cluster, _) = with_settings("keys-http-guess", 1, "--fair");

    let said = expect(&cluster.nodes[0], "purge?key=ann", 400);

    assert!(
        said.contains("purge-key") && !said.contains("leave it out"),
        "{said}"
    );
}
