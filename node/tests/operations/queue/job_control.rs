//! Postpone, reject, cancel and repeats, through nodes that are not the owner, restarts and moves.

use crate::support::{Cluster, Node, founders, quick, started, wait_for, wait_settled};
use crate::{
    fails, json, lines_and_notes, move_to, partition, run, says, wait_appended, with_topic, words,
};
use nix::sys::signal::Signal;
use serde_json::Value;

/// A POST below the topic `t`.
pub(super) fn post(node: &Node, path: &str, body: &str) -> (u16, String) {
    node.send("POST", &format!("/v1/topics/t/{path}"), "", body)
        .unwrap()
}

/// Produces one record; its outcome.
pub(super) fn put(node: &Node, payload: &str, query: &str) -> Value {
    let (status, body) = post(
        node,
        &format!("records?{query}"),
        &format!(r#"{{"payload":"{payload}"}}"#),
    );
    assert_eq!(status, 200, "{body}");
    serde_json::from_str(&body).unwrap()
}

/// The offset that the owner names for a repeat. While a node suspects the owner, attempts go
/// through its WAL.
fn first_copy(node: &Node, query: &str) -> u64 {
    let told = wait_for("the owner answers", || {
        Some(put(node, "repeat", query)).filter(|told| told["offset"].is_u64())
    });
    assert_eq!(told["duplicate"], true, "{query}: {told}");
    wait_settled(&node.addr());
    told["offset"].as_u64().unwrap()
}

/// Leases the next record, which must be this one; its handle.
#[track_caller]
pub(super) fn take(node: &Node, payload: &str, deliveries: u32) -> String {
    let job = wait_for(payload, || {
        node.get("/v1/topics/t/consume?wait=1s&visibility=1h")
    });
    assert!(
        job["payload"] == payload && job["deliveries"] == deliveries,
        "{job}"
    );
    format!("receipt_handle={}", job["receipt_handle"].as_str().unwrap())
}

#[track_caller]
pub(super) fn expect(node: &Node, path: &str, status: u16) -> String {
    let answer = wait_for(path, || {
        Some(post(node, path, "")).filter(|(status, _)| *status != 503)
    });
    assert_eq!(answer.0, status, "{path}: {}", answer.1);
    answer.1
}

/// Nodes of two shards, with `t` at the first; its address.
pub(super) fn with_settings(name: &str, nodes: usize, settings: &str) -> (Cluster, String) {
    create_topics(started(name, nodes, &["--shards=2"]), settings)
}

/// The same with three [`quick`] nodes.
pub(super) fn quick_with_settings(name: &str, settings: &str) -> (Cluster, String) {
    create_topics(quick::started(name, 3, &["--shards=2"]), settings)
}

fn create_topics(cluster: Cluster, settings: &str) -> (Cluster, String) {
    let server = cluster.nodes[0].addr();
    run(&server, "topic create dead --partitions 1");
    run(
        &server,
        format!("topic create t --partitions 1 {settings}").trim_end(),
    );
    move_to(&server, "n1");
    (cluster, server)
}

#[test]
fn a_postponed_job_keeps_its_count_and_its_place_through_a_move_and_a_restart() {
    let (mut cluster, server) = with_settings(
        "control-postpone",
        2,
        "--ordered --max-deliveries 2 --dead-letter dead --retry-backoff 1h..1h",
    );
    let other = &cluster.nodes[1];
    put(other, "first", "key=k");
    put(other, "second", "key=k");

    for delay in ["0", "20ms", "0", "1h"] {
        let lease = take(other, "first", 1);
        for wrong in ["delay=13h", "dealy=1s", "reason=busy"] {
            expect(other, &format!("postpone?{lease}&{wrong}"), 400);
        }
        expect(other, &format!("ack?{lease}&postpone=1s"), 400);
        expect(other, &format!("postpone?{lease}&delay={delay}"), 204);
        expect(other, &format!("postpone?{lease}&delay=0"), 410);
    }
    assert_eq!(
        cluster.nodes[0].metric("narad_postponed_records_total"),
        Some(4)
    );

    move_to(&server, "n2");
    cluster.nodes[1].restart();
    let other = &cluster.nodes[0];
    assert_eq!(run(&server, "consume t"), "");

    expect(other, "give-back?partition=0&offset=0", 204);
    expect(
        other,
        &format!("nack?{}&delay=0", take(other, "first", 1)),
        204,
    );
    expect(
        other,
        &format!("postpone?{}&delay=0", take(other, "first", 2)),
        204,
    );
    expect(other, &format!("ack?{}", take(other, "first", 2)), 204);
    take(other, "second", 1);
    assert_eq!(run(&server, "peek dead"), "");
}

#[test]
fn a_rejected_job_becomes_a_dead_letter_or_keeps_its_lease() {
    let (cluster, server) = with_settings("control-reject", 2, "--ordered --dedup-until-done");
    let other = &cluster.nodes[1];
    for name in ["a", "b", "c"] {
        put(other, name, &format!("key=k&dedup_id={name}"));
    }

    let reject = format!("reject?{}&reason=no+such+user", take(other, "a", 1));
    says(&expect(other, &reject, 409), &["no dead-letter topic"]);

    run(
        &server,
        "topic alter t --max-deliveries 9 --dead-letter dead",
    );
    expect(other, &reject, 204);
    expect(other, &reject, 410);

    let handle = take(other, "b", 1).replace('=', r#"":""#);
    wait_settled(&server);
    assert_eq!(post(other, "rejects", &format!(r#"{{"{handle}"}}"#)).0, 200);

    let lease = take(other, "c", 1);
    wait_settled(&server);
    let letters = crate::queue::headers_and_delays::records(&server, "peek dead");
    assert_eq!(letters.len(), 2);
    for (letter, reason) in letters
        .iter()
        .zip(["no such user", "rejected by its consumer"])
    {
        assert_eq!(letter["headers"]["narad.reason"], reason);
        assert_eq!(letter["headers"]["narad.deliveries"], "1");
    }

    assert_eq!(put(other, "again", "key=k&dedup_id=a")["offset"], 3);

    assert_eq!(
        cluster.nodes[0]
            .http("DELETE", "/v1/topics/dead")
            .unwrap()
            .0,
        204
    );
    says(
        &expect(other, &format!("reject?{lease}"), 409),
        &["does not exist"],
    );

    expect(other, "cancel?dedup_id=c", 404);
    says(&expect(other, "cancel?dedup_id=c&key=k", 200), &["running"]);
    take(other, "again", 1);
}

#[test]
fn any_node_tells_a_repeat_and_a_silent_owner_fails_no_produce() {
    let (mut cluster, _) = quick_with_settings("control-relay", "--dedup-window 1h");
    // The leader goes on while the owner is silent.
    cluster.nodes.rotate_left(1);
    if cluster.leader() == cluster.ids()[2] {
        cluster.nodes.swap(1, 2);
    }

    let entry = &cluster.nodes[0];
    let owner = &cluster.nodes[2];
    let server = cluster.nodes[0].addr();
    move_to(&server, &cluster.ids()[2]);

    for (round, until_done) in [false, true].into_iter().enumerate() {
        run(
            &server,
            &format!("topic alter t --dedup-until-done={until_done}"),
        );
        let batch = format!(r#"{{"payload":"plain"}} {{"payload":"first","dedup_id":"a{round}"}}"#);
        post(entry, "records", &batch);
        wait_appended(&server, 3 * round + 2);
        for node in &cluster.nodes {
            assert_eq!(
                first_copy(node, &format!("dedup_id=a{round}")),
                3 * round as u64 + 1
            );
        }

        let late = format!("dedup_id=b{round}");
        owner.pause();
        let outcomes = [(); 3].map(|()| put(entry, "late", &late).to_string());
        owner.signal(Signal::SIGCONT);
        assert_eq!(outcomes, [r#"{"ok":true}"#; 3]);
        wait_appended(&server, 3 * round + 3);
        assert_eq!(first_copy(entry, &late), 3 * round as u64 + 2);
    }
    assert_eq!(partition(&server)["hwm"], 6);

    // The stopped owner finds the relayed record and its copy from the WAL.
    run(&server, "topic alter t --dedup-until-done=false");
    owner.pause();
    post(
        entry,
        "records",
        r#"{"payload":"one","dedup_id":"c"} {"payload":"two"} {"payload":"three","dedup_id":"d"}"#,
    );
    owner.signal(Signal::SIGCONT);
    // A repeat that came sooner could overtake them, as in the next test.
    wait_appended(&server, 9);
    assert_eq!(first_copy(entry, "dedup_id=c"), 6);
    assert!(run(&server, "replay t").ends_with("late\none\ntwo\nthree\n"));
}

#[test]
fn a_repeat_that_overtakes_its_first_copy_in_a_wal_is_the_only_one_stored() {
    let mut cluster = crate::voter_and_learner("control-overtake");
    let server = with_topic(&mut cluster);
    run(&cluster.nodes[1].addr(), "topic alter t --dedup-window 1h");
    // A cluster's first dedup id needs the leader.
    put(&cluster.nodes[1], "earlier", "dedup_id=a");
    wait_appended(&server, 1);

    cluster.nodes[0].kill();
    let batch = r#"{"payload":"first","dedup_id":"c"} {"payload":"behind"}"#;
    assert_eq!(post(&cluster.nodes[1], "records", batch).0, 200);
    cluster.nodes[1].kill();

    cluster.nodes[0].start_ready();
    assert_ne!(
        put(&cluster.nodes[0], "repeat", "dedup_id=c")["duplicate"],
        true
    );
    wait_appended(&server, 2);

    cluster.nodes[1].start();
    let stored = wait_for("the WAL has delivered", || {
        Some(run(&server, "replay t")).filter(|stored| stored.contains("behind"))
    });
    assert_eq!(stored, "earlier\nrepeat\nbehind\n");
}

#[test]
fn an_id_counts_until_its_job_is_done_or_cancelled_through_a_move_and_a_crash() {
    let (mut cluster, server) =
        with_settings("control-cancel", 2, "--dedup-window 1s --delete-acked");
    run(&server, "topic create child --parent t");
    for id in ["x", "y", "z"] {
        put(&cluster.nodes[0], id, &format!("dedup_id={id}&delay=1h"));
    }
    wait_appended(&server, 3);

    let cancel_x = words("topic cancel t --dedup-id x");
    says(&fails(&server, &cancel_x), &["--dedup-until-done"]);
    says(
        &fails(
            &server,
            &words("topic alter t --dedup-until-done --partitions 2"),
        ),
        &["cannot grow"],
    );

    run(&server, "topic alter t --dedup-until-done");
    says(
        &fails(&server, &words("topic alter t --partitions 2")),
        &["cannot grow"],
    );

    assert_eq!(json(&server, &cancel_x)["outcome"], "waiting");
    says(&cluster.nodes[0].log(), &[r#""command":"cancel""#]);

    move_to(&server, "n2");
    says(&fails(&server, &cancel_x), &["not found"]);
    expect(&cluster.nodes[0], "cancel?dedup_id=y", 200);

    cluster.nodes[1].kill();
    cluster.nodes[1].start_ready();
    let other = &cluster.nodes[0];
    expect(other, "cancel?dedup_id=y", 404);

    for wrong in [
        "",
        "dedup_id=",
        "dedupid=z",
        "dedup_id=z&kye=k",
        &format!("dedup_id={:0129}", 0),
    ] {
        expect(other, &format!("cancel?{wrong}"), 400);
    }

    assert_eq!(first_copy(other, "dedup_id=z"), 2);
    put(other, "second", "dedup_id=x");
    let lease = take(other, "second", 1);
    assert_eq!(first_copy(other, "dedup_id=x"), 3);
    expect(other, &format!("ack?{lease}"), 204);

    put(other, "third", "dedup_id=x");
    let lease = take(other, "third", 1);
    assert_eq!(json(&server, &cancel_x)["outcome"], "running");
    expect(other, &format!("ack?{lease}"), 410);

    assert!(!expect(other, "purge", 200).contains("ids_still_count"));
    put(other, "fourth", "dedup_id=z");
    take(other, "fourth", 1);
    wait_for("the child keeps its copies", || {
        (run(&server, "replay child").lines().count() == 6).then_some(())
    });
}

#[test]
fn a_purge_frees_ids_only_on_request_and_then_for_good() {
    let (mut cluster, server) = with_settings("control-forget", 2, "--dedup-window 1h");
    put(&cluster.nodes[1], "old", "dedup_id=a");
    wait_settled(&server);
    put(&cluster.nodes[1], "old", "dedup_id=b");
    says(
        &lines_and_notes(&server, &words("topic purge t")).1,
        &["still count", "--forget-ids"],
    );
    says(
        &expect(&cluster.nodes[1], "purge", 200),
        &["ids_still_count"],
    );
    run(&server, "topic purge t --forget-ids --dry-run");
    assert_eq!(first_copy(&cluster.nodes[1], "dedup_id=a"), 0);
    run(&cluster.nodes[1].addr(), "topic purge t --forget-ids");
    put(&cluster.nodes[0], "new a", "dedup_id=a");
    wait_settled(&server);
    move_to(&server, "n2");
    cluster.nodes[1].restart();
    put(&cluster.nodes[0], "new b", "dedup_id=b");
    wait_appended(&server, 4);
    assert_eq!(first_copy(&cluster.nodes[0], "dedup_id=a"), 2);
    assert_eq!(run(&server, "consume t"), "new a\nnew b\n");
}

#[test]
fn ids_beyond_the_memory_make_a_cancel_unavailable_and_stop_no_delivery() {
    let mut cluster = founders("control-memory", 1, &[]);
    let server = with_topic(&mut cluster);
    run(&server, "topic alter t --dedup-until-done");
    run(&server, "produce t --count 200000 --size 1 --auto-dedup");
    put(&cluster.nodes[0], "last", "dedup_id=last");
    wait_appended(&server, 200_001);
    cluster.nodes[0].set("--memory", "236MiB");
    cluster.nodes[0].restart();
    let node = &cluster.nodes[0];
    wait_for("the owner gives up", || {
        let (status, why) = post(node, "cancel?dedup_id=last", "");
        assert_eq!(status, 503, "{why}");
        why.contains("no memory").then_some(())
    });
    says(&post(node, "produce?dedup_id=last", "x").1, &["no memory"]);
    run(&server, "consume t --count 1");
    run(&server, "topic purge t");
    expect(node, "cancel?dedup_id=last", 404);
}

#[test]
fn a_cancel_denies_no_job_that_may_wait_in_an_ingress_wal() {
    let (mut cluster, _) = with_settings("control-cancel-wal", 3, "--dedup-until-done");
    // A cluster's first record with an id needs a leader.
    put(&cluster.nodes[1], "other", "dedup_id=b");
    // The job is confirmed from the WAL of n2, which is away when the owner returns.
    cluster.nodes[0].kill();
    let accepted = put(&cluster.nodes[1], "visit", "dedup_id=a&delay=1h");
    assert_eq!(accepted["ok"], true, "{accepted}");
    cluster.nodes[1].kill();
    cluster.nodes[0].start_ready();
    wait_for("the owner has looked for the job", || {
        let (status, body) = post(&cluster.nodes[2], "cancel?dedup_id=a", "");
        assert!(matches!(status, 503 | 504), "{body}");
        body.contains("may still wait at n2").then_some(())
    });
    cluster.nodes[1].start();
    let found = expect(&cluster.nodes[2], "cancel?dedup_id=a", 200);
    says(&found, &["waiting"]);
    expect(&cluster.nodes[2], "cancel?dedup_id=a", 404);
}

#[test]
fn an_exhausted_job_frees_its_id_and_a_postponed_one_is_not_overdue() {
    let settings = "--dedup-until-done --max-deliveries 1 --dead-letter dead";
    let (cluster, server) = with_settings("control-exhausted", 1, settings);
    let node = &cluster.nodes[0];
    put(node, "first", "dedup_id=a");
    expect(
        node,
        &format!("nack?{}&delay=1h", take(node, "first", 1)),
        204,
    );
    assert_eq!(put(node, "second", "dedup_id=a")["offset"], 1);
    expect(
        node,
        &format!("postpone?{}&delay=1h", take(node, "second", 1)),
        204,
    );
    let repeat = put(node, "repeat", "dedup_id=a");
    assert!(
        repeat["duplicate"] == true && repeat["offset"] == 1,
        "{repeat}"
    );
    let now = partition(&server);
    assert_eq!(
        ["spent", "delayed", "oldest_ready_ms"].map(|name| &now[name]),
        [1, 1, 0]
    );
}

#[test]
fn a_setting_that_cannot_keep_its_promise_says_so() {
    let (cluster, server) = with_settings("control-warnings", 1, "--feed-only");
    let notes = |line| lines_and_notes(&server, &words(line)).1;
    let children = "dedup_until_done does not cover children";
    let copies = "does not cover the copies from the parent";
    says(
        &notes("topic alter t --dedup-until-done --json"),
        &[children],
    );
    says(&run(&server, "topic describe t"), &[children]);
    says(
        &notes("topic create a --parent t --dedup-until-done"),
        &[copies],
    );
    assert!(!notes("topic create b --dedup-until-done").contains("does not cover"));
    let (_, attached) = post(&cluster.nodes[0], "children", r#"{"child":"b"}"#);
    says(&attached, &[children, copies]);
}
