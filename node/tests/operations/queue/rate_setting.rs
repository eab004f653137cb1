//! The setting `max_rate` on the command line and over HTTP.

use crate::support::{Node, started, wait_for};
use crate::{fails, json, lines_and_notes, run, says, words};
use serde_json::{Value, json};

fn send(node: &Node, method: &str, path: &str, body: &Value) -> (u16, Value) {
    let path = format!("/v1/topics{path}");
    let (status, text) = node.send(method, &path, "", &body.to_string()).unwrap();
    (status, serde_json::from_str(&text).unwrap())
}

/// A topic's partition count, rate and share.
fn rate(topic: &Value) -> Value {
    let partitions = topic["partitions"].as_array().map(Vec::len);
    json!([
        partitions,
        topic["settings"]["max_rate"],
        topic["max_rate_share"]
    ])
}

#[test]
fn a_rate_makes_one_partition_and_every_change_names_the_share() {
    let cluster = started("rate-setting", 1, &[]);
    let node = &cluster.nodes[0];
    let server = &cluster.nodes[0].addr();
    let described = |name| rate(&json(server, &["topic", "describe", name]));
    for (name, flags, expected) in [
        ("one", "--max-rate 100/s", json!([1, "100/s", "100/s"])),
        ("off", "--max-rate off", json!([3, "", null])),
        (
            "child",
            "--parent off --max-rate 2/h",
            json!([1, "2/h", "2/h"]),
        ),
    ] {
        run(server, &format!("topic create {name} {flags}"));
        assert_eq!(described(name), expected);
    }
    let (_, notes) = lines_and_notes(
        server,
        &words("topic create two --partitions 2 --max-rate 5/min"),
    );
    says(&notes, &["5/min, 2.5/min for each of its 2 partitions"]);
    for (line, share) in [
        (
            "topic alter one --partitions 4",
            "100/s, 25/s for each of its 4",
        ),
        (
            "topic alter one --max-rate 2/s",
            "2/s, 0.5/s for each of its 4",
        ),
        ("topic describe one", "2/s, 0.5/s for each of its 4"),
    ] {
        says(&run(server, line), &[share]);
    }
    assert!(!run(server, "topic alter one --max-rate off").contains("max rate"));

    let (status, topic) = send(node, "POST", "", &json!({"name": "web", "max_rate": "6/s"}));
    assert_eq!((status, rate(&topic)), (201, json!([1, "6/s", "6/s"])));
    for wrong in ["0", "100", "0/s", "5/d", "1.5/s"] {
        says(
            &fails(server, &["topic", "alter", "web", "--max-rate", wrong]),
            &["100/s"],
        );
        assert_eq!(
            send(node, "PATCH", "/web", &json!({"max_rate": wrong})).0,
            400
        );
    }
    let (_, topic) = send(node, "PATCH", "/web", &json!({"partitions": 3}));
    assert_eq!(rate(&topic), json!([3, "6/s", "2/s"]));
    let (_, topic) = send(node, "PATCH", "/web", &json!({"max_rate": "off"}));
    assert_eq!(rate(&topic), json!([3, "", null]));
}

#[test]
fn a_redrive_ignores_the_rate_and_until_empty_waits_for_it() {
    let cluster = started("rate-waiting", 1, &[]);
    let server = &cluster.nodes[0].addr();
    run(server, "topic create dead --max-rate 1/h");
    run(
        server,
        "topic create t --max-rate 1/h --dead-letter dead --max-deliveries 1",
    );
    run(server, "produce dead --count 2 --size 9");
    let wait_blocked = |name, records| {
        wait_for("the rate blocks them", || {
            let topic = crate::described(server, name);
            let partition = &topic["partitions"][0];
            (partition["blocked"] == records && partition["blocked_by"] == "rate").then_some(())
        });
    };
    wait_blocked("dead", 2);
    says(
        &run(server, "topic describe dead"),
        &["blocked", "2 records are", "--max-rate"],
    );
    assert_eq!(
        json(server, &words("topic redrive dead --dry-run"))["records"],
        2
    );
    run(server, "topic redrive-one dead --partition 0 --offset 0");
    says(
        &run(server, "topic redrive dead"),
        &["1 of 1 records went to t"],
    );
    wait_blocked("t", 2);

    // Any other obstacle ends a worker with an error at its second look after the timeout.
    let work = words("work t --until-empty --timeout 1s --json -- true");
    let log = cluster.dir.join("worker.log");
    let mut command = crate::narad(server, &work);
    let mut worker = command
        .stderr(std::fs::File::create(&log).unwrap())
        .spawn()
        .unwrap();
    let told = || std::fs::read_to_string(&log).unwrap();
    wait_for("the worker says why it waits", || {
        told().contains("--max-rate").then_some(())
    });
    // A look lies between two polls of a second each, so several come after the timeout.
    let polls = || {
        let series = r#"narad_calls_total{call="Consume""#;
        cluster.nodes[0].metric(series).unwrap()
    };
    let polls_before = polls();
    wait_for("the worker looks again and again", || {
        assert!(worker.try_wait().unwrap().is_none(), "{}", told());
        (polls() >= polls_before + 4).then_some(())
    });
    run(server, "topic alter t --max-rate 50/s");
    assert!(worker.wait().unwrap().success(), "{}", told());
    assert_eq!(run(server, "peek t"), "");
}
