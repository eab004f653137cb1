//! Purge, pause, consumers and the orders about one record, through other nodes, moves and
//! restarts.

use crate::client::{ask, leases, with_client};
use crate::moves::drain_confirmation::at_a_terminal;
use crate::queue::headers_and_delays::records;
use crate::support::{Node, founders, quick, wait_for, wait_settled};
use crate::{
    fails, lines_and_notes, move_to, narad, numbered, partition, produce, produce_everywhere, run,
    says, text, wait_appended, wait_consumed, wait_dead, with_topic, words,
};
use narad_wire::client::calls::Settle;
use narad_wire::error::ErrorCode;
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use std::sync::atomic::{AtomicU64, Ordering};

/// Repeats an order that a busy machine has let time out.
fn order(server: &str, line: &str) -> Value {
    wait_for(line, || {
        let output = narad(server, &words(&format!("{line} --json")))
            .output()
            .unwrap();
        let answer: Value = serde_json::from_slice(&output.stdout).ok()?;
        (answer["unreached"] == json!([])).then_some(answer)
    })
}

fn unfinished(server: &str) -> u64 {
    let now = wait_for("the owner answers", || {
        Some(partition(server)).filter(|now| now["known"] == true)
    });
    let [hwm, frontier, ahead] =
        ["hwm", "frontier", "acked_ahead"].map(|name| now[name].as_u64().unwrap());
    hwm - frontier - ahead
}

/// Leases one record for an hour over HTTP; its receipt handle.
fn hold(node: &Node, name: &str) -> String {
    let path = format!("/v1/topics/t/consume?wait=1s&visibility=1h&consumer={name}");
    wait_for("a lease", || {
        Some(node.get(&path)?["receipt_handle"].as_str()?.to_owned())
    })
}

#[test]
fn a_purge_ends_waiting_leased_and_delayed_records_for_good_and_leaves_the_child_alone() {
    let mut cluster = founders("purge-all", 3, &["--shards=2"]);
    let server = with_topic(&mut cluster);
    let other = cluster.nodes[1].addr();
    run(&server, "topic create child --parent t");
    let lines = numbered("job", 100);
    produce(&server, "t", &lines);
    run(&server, "produce t --count 1 --size 1 --delay 1h");
    wait_appended(&server, 101);
    let handle = hold(&cluster.nodes[2], "worker");
    assert_eq!(order(&other, "topic purge t --dry-run")["records"], 101);
    let declined = at_a_terminal(&other, "topic purge t", "n\n");
    says(
        &text(&declined),
        &["101 records", "still get the purged", "nothing was purged"],
    );
    assert_eq!(
        (declined.status.code(), unfinished(&server)),
        (Some(1), 101)
    );

    wait_for("it is confirmed", || {
        at_a_terminal(&other, "topic purge t", "y\n")
            .status
            .success()
            .then_some(())
    });
    cluster.nodes[0].kill();
    cluster.nodes[0].start_ready();
    assert_eq!(unfinished(&server), 0);
    let ack = cluster.nodes[0].http("POST", &format!("/v1/topics/t/ack?receipt_handle={handle}"));
    assert_eq!(ack.unwrap().0, 410);
    says(&cluster.nodes[1].log(), &["purge_topic"]);
    wait_consumed(&server, "child", &lines);
}

#[test]
fn a_purge_waits_for_ingress_wals_and_one_that_has_failed_touches_no_later_record() {
    let mut cluster = quick::founders("purge-wal", 3, &[]);
    let server = with_topic(&mut cluster);
    move_to(&server, "n2");
    let send = |node: &Node, value: &str| {
        let path = "/v1/topics/t/produce?partition=0";
        wait_for("it is taken", || {
            (node.send("POST", path, "", value)?.0 == 202).then_some(())
        });
    };
    send(&cluster.nodes[0], "kept");
    wait_appended(&server, 1);
    cluster.nodes[1].pause();
    wait_for("the owner is named", || {
        fails(&server, &words("topic purge t"))
            .contains("keep theirs: n2")
            .then_some(())
    });
    send(&cluster.nodes[0], "later");
    cluster.nodes[1].signal(Signal::SIGCONT);
    wait_consumed(&server, "t", &["kept".into(), "later".into()]);

    cluster.nodes[1].kill();
    wait_dead(&mut cluster, 0, "n2");
    send(&cluster.nodes[2], "in a WAL");
    wait_for("both nodes are named", || {
        let told = fails(&server, &words("topic purge t"));
        (told.contains("n2 is marked dead") && told.contains("n3 (its ingress WAL has"))
            .then_some(())
    });
    cluster.nodes[1].start();
    order(&server, "topic purge t");
    assert!(partition(&server)["hwm"].as_u64() >= Some(3));
    assert_eq!(unfinished(&server), 0);
}

#[test]
fn purges_beside_moves_and_a_producer_end_all_before_them_and_nothing_after() {
    let mut cluster = founders("purge-moving", 3, &[]);
    let server = with_topic(&mut cluster);
    for (round, to) in ["n2", "n3", "n1", "n2"].into_iter().enumerate() {
        let via = cluster.nodes[round % 3].addr();
        produce(&via, "t", &numbered("before", 300));
        wait_for("the move is ordered", || {
            let ordered = narad(&server, &["cluster", "move", "t/0", "--to", to])
                .output()
                .unwrap();
            (ordered.status.success() || partition(&server)["owner"] == to).then_some(())
        });
        order(&cluster.nodes[(round + 1) % 3].addr(), "topic purge t");
        let after = numbered(&format!("after{round}"), 20);
        produce(&via, "t", &after);
        move_to(&server, to);
        let mut got = std::collections::BTreeSet::new();
        wait_for("the later records come", || {
            got.extend(run(&server, "consume t").lines().map(String::from));
            after.iter().all(|line| got.contains(line)).then_some(())
        });
        assert!(
            !got.iter().any(|line| line.starts_with("before")),
            "{got:?}"
        );
    }
}

#[test]
fn no_order_or_question_fails_because_its_partition_moves() {
    let mut cluster = founders("orders-moving", 2, &[]);
    let server = with_topic(&mut cluster);
    produce(&server, "t", &numbered("job", 2_000));
    wait_appended(&server, 2_000);

    let call = |node: &Node, method: &str, rest: &str| {
        let (status, body) = node
            .send(method, &format!("/v1/topics/t{rest}"), "", "")
            .unwrap();
        let is_whole = !body.contains(r#""known":false"#) && !body.contains(r#""reason":"#);
        assert!(status < 300 && is_whole, "{method} {rest}: {status} {body}");
    };

    let nodes = &cluster.nodes;
    let discarded = AtomicU64::new(0);
    let discard = |node: &Node| {
        let offset = discarded.fetch_add(1, Ordering::Relaxed);
        if offset < 2_000 {
            call(
                node,
                "POST",
                &format!("/discard?partition=0&offset={offset}"),
            );
        }
    };
    let purge = |node: &Node| call(node, "POST", "/purge");

    let look = |node: &Node| {
        for rest in [
            "",
            "/records?partition=0&max=1",
            "/jobs?max=1",
            "/consumers",
        ] {
            call(node, "GET", rest);
        }
    };

    let orders: [&(dyn Fn(&Node) + Sync); 2] = [&discard, &purge];
    for order in orders {
        std::thread::scope(|scope| {
            let moves = scope.spawn(|| {
                ["n2", "n1"]
                    .repeat(2)
                    .iter()
                    .for_each(|to| move_to(&server, to))
            });
            let moves = std::sync::Arc::new(moves);
            for (node, work) in nodes.iter().flat_map(|node| [(node, order), (node, &look)]) {
                let moves = moves.clone();
                scope.spawn(move || {
                    while !moves.is_finished() {
                        work(node);
                    }
                });
            }
        });

        let left = 2_000_u64.saturating_sub(discarded.swap(2_000, Ordering::Relaxed));
        assert_eq!(unfinished(&server), left);
    }
}

#[test]
fn the_metrics_show_the_pause_of_a_topic_that_has_never_had_a_record() {
    let mut cluster = founders("pause-unwritten", 1, &[]);
    cluster.start_ready();
    let node = &cluster.nodes[0];
    run(&node.addr(), "topic create t");

    for (action, value) in [("pause", 1), ("resume", 0)] {
        order(&node.addr(), &format!("topic {action} t"));
        assert_eq!(node.metric(r#"narad_topic_paused{topic="t"}"#), Some(value));
    }
}

#[test]
fn a_pause_stops_deliveries_alone_and_holds_through_a_move_and_a_restart() {
    let mut cluster = founders("pause", 3, &[]);
    let server = with_topic(&mut cluster);
    let other = cluster.nodes[2].addr();
    run(&server, "topic create child --parent t");
    produce(&server, "t", &numbered("early", 1));
    let handle = hold(&cluster.nodes[0], "worker");
    order(&other, "topic pause t");
    let lines = numbered("late", 5);
    produce(&other, "t", &lines);
    let ack = format!("/v1/topics/t/ack?receipt_handle={handle}");
    assert_eq!(cluster.nodes[0].http("POST", &ack).unwrap().0, 204);
    wait_consumed(&server, "child", &lines);
    move_to(&server, "n2");
    cluster.nodes[1].restart();
    wait_for("the pause is told", || {
        let (got, notes) = lines_and_notes(&other, &words("consume t"));
        assert!(got.is_empty(), "{got:?}");
        notes
            .contains("5 records are not delivered while the topic is paused")
            .then_some(())
    });
    says(
        &fails(&server, &words("topic redrive t --to child")),
        &["t is paused"],
    );
    order(&server, "topic resume t");
    wait_consumed(&other, "t", &lines);
}

#[test]
fn holders_are_told_through_a_relay_and_a_move_and_again_after_their_node_restarts() {
    let mut cluster = founders("holders", 3, &["--shards=2"]);
    let server = with_topic(&mut cluster);
    produce(&server, "t", &numbered("job", 3));
    let stuck = hold(&cluster.nodes[2], "stuck");
    hold(&cluster.nodes[0], "busy");
    move_to(&server, "n2");

    let holders = || {
        let listed = order(&server, "topic consumers t");
        let all = listed["consumers"].as_array().unwrap().iter();
        let holding = all.filter(|consumer| consumer["held"] != 0);
        json!(Vec::from_iter(holding.map(|consumer| json!([
            consumer["name"],
            consumer["address"],
            consumer["held"],
            consumer["oldest_offset"]
        ]))))
    };

    let both = json!([["stuck", "127.0.0.1", 1, 0], ["busy", "127.0.0.1", 1, 1]]);
    assert_eq!(holders(), both);
    wait_for("the records name their holders", || {
        let jobs = records(&server, "peek t --in-flight");
        let rows = jobs
            .iter()
            .map(|job| json!([job["value"], job["deliveries"], job["holder"]["name"]]));
        (json!(Vec::from_iter(rows))
            == json!([["job-000000", 1, "stuck"], ["job-000001", 1, "busy"]]))
        .then_some(())
    });

    cluster.nodes[2].restart();
    assert_eq!(holders()[0], json!(["", "", 1, 0]));
    let extend = format!("/v1/topics/t/extend?receipt_handle={stuck}&visibility=1h&consumer=stuck");
    wait_for("it is extended", || {
        (cluster.nodes[2].http("POST", &extend)?.0 == 204).then_some(())
    });
    assert_eq!(holders(), both);
}

#[test]
fn an_operator_gives_back_dead_letters_and_discards_single_records() {
    let mut cluster = founders("job-orders", 1, &[]);
    let server = with_topic(&mut cluster);
    let about =
        |action: &str, offset: u64| format!("topic {action} t --partition 0 --offset {offset}");
    produce_everywhere(&server, "t", 1, 4);
    run(&server, "produce t --count 1 --size 1 --delay 1h");
    wait_appended(&server, 5);

    says(
        &fails(&server, &words(&about("dead-letter", 0))),
        &["no dead-letter topic"],
    );

    run(&server, "topic create dead");
    run(
        &server,
        "topic alter t --visibility-ms 1h --max-deliveries 2 --dead-letter dead",
    );
    let held = with_client(vec![server.clone()], async |client| {
        let held = leases(&client.consume_once("t", ask(3, 0)).await.unwrap());
        let later = Settle::Nack {
            delay_ms: 3_600_000,
        };
        client.settle_once("t", &held[1..2], later).await.unwrap();
        held
    });

    let delayed = records(&server, "peek t --delayed");
    let delayed = delayed
        .iter()
        .map(|job| json!([job["offset"], job["deliveries"]]));
    assert_eq!(json!(Vec::from_iter(delayed)), json!([[1, 1], [4, 0]]));

    for (offset, why) in [
        (3, "waits for a consumer"),
        (4, "its producer gave"),
        (5, "t/0 has no record 5"),
    ] {
        says(&fails(&server, &words(&about("give-back", offset))), &[why]);
    }

    for (action, offset) in [
        ("give-back", 0),
        ("give-back", 1),
        ("dead-letter", 2),
        ("discard", 4),
    ] {
        run(&server, &about(action, offset));
    }
    says(
        &fails(&server, &words(&about("discard", 2))),
        &["done already"],
    );

    cluster.nodes[0].kill();
    cluster.nodes[0].start_ready();
    with_client(vec![server.clone()], async move |client| {
        for result in client.settle_once("t", &held, Settle::Ack).await.unwrap() {
            let fault = result.unwrap_err();
            assert_eq!(fault.code, ErrorCode::StaleLease);
            says(&fault.message, &["t/0"]);
        }

        let got = client.consume_once("t", ask(10, 0)).await.unwrap();
        let got: Vec<_> = got
            .iter()
            .map(|delivery| (delivery.lease.offset.0, delivery.deliveries))
            .collect();
        assert_eq!(got, [(0, 1), (1, 2), (3, 1)]);
    });

    wait_settled(&server);
    assert_eq!(unfinished(&server), 3);
    let letter = records(&server, "peek dead").remove(0);
    assert_eq!(letter["headers"]["narad.reason"], "ordered by an operator");
    assert_eq!(
        crate::described(&server, "dead")["partitions"]
            .as_array()
            .unwrap()
            .len(),
        3
    );
    says(&cluster.nodes[0].log(), &["settle_job", " topic=t\n"]);
}
