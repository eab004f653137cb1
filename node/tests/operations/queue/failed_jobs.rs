//! Why a job has failed, and sending one dead job back, through a node that is not the owner.

use crate::cluster::leaders::hand_lead_to;
use crate::support::{Cluster, Node, started, wait_for, wait_settled};
use crate::{fails, json, move_to, on_tokio, produce, run, says, words};
use narad_wire::client::{Client, ClientOptions, JobState, JobsQuery};
use narad_wire::runtime::Tokio;
use nix::sys::signal::Signal;
use serde_json::{Value, json};

/// Two nodes, with `t` at the first; the address of the second.
fn with_topic(name: &str, settings: &str) -> (Cluster, String) {
    let cluster = started(name, 2, &[]);
    let server = cluster.nodes[1].addr();
    run(&server, "topic create dead --partitions 1");
    let line = format!("topic create t --partitions 1 --dead-letter dead {settings}");
    run(&server, &line);
    move_to(&server, "n1");
    (cluster, server)
}

fn post(node: &Node, path: &str) -> (u16, String) {
    node.http("POST", &format!("/v1/topics/{path}")).unwrap()
}

/// Leases a topic's next record; the query that names its lease.
fn take(node: &Node, topic: &str) -> String {
    let path = format!("/v1/topics/{topic}/consume?wait=1s&visibility=1h");
    let job = wait_for("a record", || node.get(&path));
    format!("receipt_handle={}", job["receipt_handle"].as_str().unwrap())
}

fn settle_next(node: &Node, topic: &str, verb: &str, query: &str) {
    let answer = post(
        node,
        &format!("{topic}/{verb}?{}&{query}", take(node, topic)),
    );
    assert_eq!(answer.0, 204, "{}", answer.1);
}

fn jobs(node: &Node, topic: &str, state: &str) -> Vec<Value> {
    let page = node.get(&format!("/v1/topics/{topic}/jobs?state={state}"));
    page.unwrap()["jobs"].as_array().unwrap().clone()
}

/// The cells of a table's first row that begins with `first`, by the single words of its head.
fn row(table: &str, head: &str, first: &str) -> Value {
    let table = table.replace("in flight", "in_flight");
    let line = |first| {
        table
            .lines()
            .find(|line| line.split_whitespace().next() == Some(first))
    };
    let cells = |first| line(first).expect(&table).split_whitespace();
    Value::from_iter(cells(head).zip(cells(first)))
}

#[test]
fn every_interface_shows_reasons_and_failures_and_a_table_escapes_them() {
    const REASON: &str = "421 <b>\x1b[2J\nnext";
    let (cluster, server) = with_topic("failed-reasons", "--max-deliveries 9");
    let node = &cluster.nodes[1];
    produce(
        &server,
        "t",
        &["held", "late", "mute", "soon"].map(String::from),
    );
    take(node, "t");
    settle_next(
        node,
        "t",
        "nack",
        "delay=1h&reason=421%20%3Cb%3E%1B%5B2J%0Anext",
    );
    settle_next(node, "t", "nack", "delay=1h");
    settle_next(node, "t", "nack", "reason=busy");

    let reasons = |state| {
        Vec::from_iter(
            jobs(node, "t", state)
                .iter()
                .map(|job| job.get("reason").cloned()),
        )
    };
    assert_eq!(reasons("delayed"), [Some(json!(REASON)), None]);
    assert_eq!(reasons("ready"), [Some(json!("busy"))]);
    assert_eq!(reasons("in_flight"), [None]);
    let query = JobsQuery {
        state: JobState::Delayed,
        partition: 0,
        offset: 0,
        one_partition: false,
        max_records: 9,
    };
    let page = on_tokio(async {
        let client = Client::with(Tokio, ClientOptions::new(vec![server.clone()]));
        client.jobs("t", query).await.unwrap()
    });
    let listed = page
        .jobs
        .iter()
        .map(|job| (job.reason.as_deref(), job.reason_lost));
    assert_eq!(
        Vec::from_iter(listed),
        [(Some(REASON), false), (None, false)]
    );
    assert_eq!(
        json(&server, &words("peek t --delayed --count 1"))["reason"],
        REASON
    );
    let table = run(&server, "peek t --delayed");
    says(&table, &[r"421 <b>\x1b[2J\nnext"]);
    assert_eq!(table.lines().count(), 3, "{table}");
    assert_eq!(
        row(&run(&server, "peek t --ready"), "partition", "0")["reason"],
        "busy"
    );
    assert!(!run(&server, "peek t --in-flight").contains("reason"));

    let counts =
        json!({"unfinished": "4", "ready": "1", "in_flight": "1", "delayed": "2", "failures": "3"});
    let described = run(&server, "topic describe t");
    says(&described, &["failures    3 "]);
    let listed = row(&run(&server, "topic list"), "topic", "t");
    let partition = row(
        &described.replacen("0 B", "0B", 1).replace(" KiB", "KiB"),
        "partition",
        "0",
    );
    for (name, count) in counts.as_object().unwrap() {
        assert_eq!(&listed[name], count, "{name}: {listed}");
    }
    for name in ["ready", "in_flight", "delayed"] {
        assert_eq!(partition[name], counts[name], "{name}: {described}");
    }
    let lists = [
        json(&server, &words("topic list")),
        node.get("/v1/topics").unwrap(),
    ];
    let described = [
        json(&server, &words("topic describe t")),
        node.get("/v1/topics/t").unwrap(),
    ];
    for topic in lists
        .iter()
        .map(|list| &list["topics"][1])
        .chain(&described)
    {
        assert_eq!(topic["failures"], 3, "{topic}");
    }
}

#[test]
fn one_dead_job_goes_back_once_with_its_key_and_headers() {
    let (cluster, server) = with_topic("failed-redrive-one", "--max-deliveries 1");
    let node = &cluster.nodes[1];
    run(
        &server,
        "topic create u --partitions 1 --dead-letter dead --max-deliveries 1",
    );
    for (dead, topic) in ["t", "u", "t"].into_iter().enumerate() {
        run(
            &server,
            &format!("produce {topic} --count 1 --size 20 --key k --header trace={dead}"),
        );
        settle_next(node, topic, "reject", "reason=wrong");
        wait_settled(&server);
    }
    let letters = jobs(node, "dead", "ready");
    let told = run(&server, "topic redrive-one dead --partition 0 --offset 1");
    says(&told, &["record 1 of dead/0 went to u"]);

    // Of several calls at once, as after a double click, one stores the record.
    let click = |at: usize| post(&cluster.nodes[at], "dead/redrive-one?partition=0&offset=2");
    let mut answers = std::thread::scope(|scope| {
        [0, 1, 0, 1]
            .map(|at| scope.spawn(move || click(at)))
            .map(|call| call.join().unwrap())
    });
    answers.sort();
    assert_eq!(
        answers.each_ref().map(|answer| answer.0),
        [200, 409, 409, 409],
        "{answers:?}"
    );
    assert_eq!(answers[0].1.trim(), r#"{"to":"t","children":0}"#);
    wait_settled(&server);
    for (topic, trace) in [("u", 1), ("t", 2)] {
        let back = jobs(node, topic, "ready");
        assert_eq!(back.len(), 1, "{back:?}");
        assert_eq!(back[0]["headers"], json!({"trace": trace.to_string()}));
        assert_eq!(
            (&back[0]["key"], &back[0]["payload"]),
            (&json!("k"), &letters[trace]["payload"])
        );
    }
    assert_eq!(jobs(node, "dead", "ready"), letters[..1]);

    // What does not arrive stays a dead letter.
    let refusal = |offset| {
        fails(
            &server,
            &words(&format!(
                "topic redrive-one dead --partition 0 --offset {offset}"
            )),
        )
    };
    run(&server, "topic alter t --max-record-bytes 10B");
    wait_for("the owner knows the limit", || {
        (cluster.nodes[0].get("/v1/topics/t")?["settings"]["max_record_bytes"] == 10).then_some(())
    });
    says(&refusal(0), &["10"]);
    run(
        &server,
        "topic alter t --dead-letter= --max-deliveries 0 --max-record-bytes 0",
    );
    says(&refusal(0), &["names no topic", "--to"]);
    assert_eq!(jobs(node, "dead", "ready"), letters[..1]);
    run(
        &server,
        "topic alter t --dead-letter dead --max-deliveries 1",
    );
    take(node, "dead");
    for (offset, why) in [
        (0, "in flight"),
        (1, "is done"),
        (3, "does not exist"),
        (u64::MAX, "does not exist"),
    ] {
        says(&refusal(offset), &[why]);
    }
    for command in ["give-back", "dead-letter", "discard"] {
        let line = format!("topic {command} dead --partition 0 --offset {}", u64::MAX);
        says(&fails(&server, &words(&line)), &["has no record"]);
    }
    assert_eq!(post(node, "dead/redrive-one?partition=1&offset=0").0, 404);
    assert_eq!(
        post(node, "dead/redrive-one?partition=0&offset=0&to=u").0,
        400
    );
    assert_eq!(
        [
            jobs(node, "t", "ready").len(),
            jobs(node, "u", "ready").len()
        ],
        [1, 1]
    );
}

#[test]
fn a_dead_job_on_its_way_back_goes_to_no_other_call_or_consumer() {
    const PATH: &str = "dead/redrive-one?partition=0&offset=0";
    let mut cluster = started("failed-claimed", 3, &[]);
    hand_lead_to(&mut cluster, "n1");
    let caller = cluster.node("n2");
    caller
        .next_env
        .push(("NARAD_STOP_BEFORE".into(), "redrive".into()));
    caller.restart();

    let owner = &cluster.nodes[0];
    let caller = &cluster.nodes[1];
    for line in [
        "topic create dead --partitions 1",
        "topic create t --partitions 1 --dead-letter dead --max-deliveries 1",
    ] {
        run(&owner.addr(), line);
    }

    crate::old_data::jobs::gather(owner, &["dead", "t"], "n1");
    produce(&owner.addr(), "dead", &["first".into(), "second".into()]);
    wait_settled(&caller.addr());

    std::thread::scope(|scope| {
        let click = scope.spawn(|| post(caller, PATH));
        wait_for("the caller stands still with its claim", || {
            let stat = std::fs::read_to_string(format!("/proc/{}/stat", caller.pid()));
            stat.ok()?.find(") T ")
        });

        let refusal = wait_for("an answer", || {
            Some(post(owner, PATH)).filter(|(status, _)| *status != 503)
        });
        let leased = post(owner, "dead/leases?redrive=true&wait=10s&visibility=1h").1;
        caller.signal(Signal::SIGCONT);

        says(&refusal.1, &["on its way back"]);
        let offset = |line: &str| line.parse::<Value>().unwrap()["offset"].take();
        assert_eq!(Vec::from_iter(leased.lines().map(offset)), [1]);
        assert_eq!(click.join().unwrap().0, 200);
    });

    wait_settled(&owner.addr());
    assert_eq!(jobs(owner, "t", "ready").len(), 1);
    assert_eq!(post(owner, PATH).0, 409);
}

#[test]
fn a_job_that_an_operator_sets_aside_keeps_its_reason() {
    let (cluster, server) = with_topic("failed-ordered", "--max-deliveries 9");
    produce(&server, "t", &["job".into()]);
    settle_next(&cluster.nodes[1], "t", "nack", "delay=1h&reason=421");
    run(&server, "topic dead-letter t --partition 0 --offset 0");
    wait_settled(&server);
    says(
        &run(&server, "peek dead --ready"),
        &["ordered", "after: 421"],
    );
}
