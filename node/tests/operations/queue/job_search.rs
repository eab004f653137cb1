//! Searching for jobs, and the details of their failures, through a node that is not the owner.

use crate::support::commands::{lines_and_notes, producing};
use crate::support::{Cluster, Node, started, wait_for, wait_settled};
use crate::{fails, json, move_to, produce, run, says, words};
use serde_json::{Value, json};
use std::collections::BTreeSet;

const TRACE: &str = "Traceback:\n  in <b>bill</b>\x1b[2J\nValueError";

/// Two nodes, with `t` at the first; the address of the second.
fn with_topic(name: &str) -> (Cluster, String) {
    let cluster = started(name, 2, &[]);
    let server = cluster.nodes[1].addr();
    run(&server, "topic create dead --partitions 1");
    run(
        &server,
        "topic create t --partitions 1 --dead-letter dead --max-deliveries 9",
    );

    move_to(&server, "n1");
    (cluster, server)
}

/// Leases so many records of `t`, and settles each with the reason and detail that its value gives.
fn fail(node: &Node, count: usize, route: &str, failure: impl Fn(&str) -> Value) {
    let mut left = count;
    while left > 0 {
        let path = format!(
            "/v1/topics/t/leases?max={}&wait=1s&visibility=1h",
            left.min(200)
        );
        let leased = node.http("POST", &path).unwrap().1;

        let lines = leased.lines().map(|line| {
            let job: Value = serde_json::from_str(line).unwrap();
            let mut line = failure(job["payload"].as_str().unwrap());
            line["receipt_handle"] = job["receipt_handle"].clone();
            line.to_string()
        });
        let lines = Vec::from_iter(lines);
        left -= lines.len();

        let path = format!("/v1/topics/t/{route}");
        let answer = node.send("POST", &path, "", &lines.join("\n")).unwrap();
        assert_eq!(answer.0, 200, "{}", answer.1);
    }
}

fn peek(server: &str, line: &str) -> Vec<Value> {
    let (lines, _) = lines_and_notes(server, &words(&format!("peek {line} --json")));
    Vec::from_iter(lines.iter().map(|line| serde_json::from_str(line).unwrap()))
}

fn values(jobs: &[Value]) -> Vec<&str> {
    Vec::from_iter(jobs.iter().map(|job| job["value"].as_str().unwrap()))
}

#[test]
fn a_detail_is_shown_for_a_retry_and_a_dead_letter_and_a_move_keeps_only_the_latter() {
    let (cluster, server) = with_topic("search-details");
    let node = &cluster.nodes[1];
    produce(&server, "t", &["ann", "bob"].map(String::from));
    let failure = |name: &str| json!({"reason": format!("no rate for {name}"), "detail": TRACE});
    fail(node, 1, "nacks?delay=1h", failure);
    fail(node, 1, "rejects", failure);
    wait_settled(&server);

    for topic in ["t", "dead"] {
        let line = format!("{topic} --search RATE");
        let [found] = <[Value; 1]>::try_from(peek(&server, &line)).unwrap();
        assert_eq!(found["detail"], TRACE);

        let shown = run(&server, &format!("peek {line} --detail"));
        says(&shown, &["no rate for", "\n      in <b>bill</b>\\x1b[2J\n"]);
        assert!(!run(&server, &format!("peek {line}")).contains("Traceback"));
    }

    move_to(&server, "n2");
    let retry = wait_for("it is listed", || peek(&server, "t --delayed").pop());
    assert_eq!(retry["reason"], "no rate for ann");
    assert_eq!(retry.get("detail"), None);
    assert_eq!(
        peek(&server, "dead --ready")[0]["headers"]["narad.detail"],
        TRACE
    );

    for node in &cluster.nodes {
        assert!(!node.log().contains("bill") && !node.log().contains("RATE"));
    }
}

#[test]
fn pages_that_details_fill_lose_and_repeat_no_job() {
    let (cluster, server) = with_topic("search-full-pages");
    let names = Vec::from_iter((0..600).map(|number| format!("job-{number}")));
    produce(&server, "t", &names);
    let detail = |name: &str| format!("{name:-<4000}");
    fail(
        &cluster.nodes[1],
        600,
        "nacks?delay=1h",
        |name| json!({"detail": detail(name)}),
    );

    let page = cluster.nodes[1].get("/v1/topics/t/jobs?state=delayed&max=1000");
    assert!(page.unwrap()["jobs"].as_array().unwrap().len() < 600);

    let oldest = peek(&server, "t --delayed");
    let mut newest = peek(&server, "t --newest");
    newest.reverse();
    for jobs in [oldest, newest] {
        assert_eq!(values(&jobs), names);
        let mut pairs = jobs.iter().zip(&names);
        assert!(pairs.all(|(job, name)| job["detail"] == detail(name)));
    }
}

#[test]
fn a_search_takes_bounded_calls_and_finds_each_match_once_in_either_order() {
    let cluster = started("search-many", 2, &[]);
    let server = cluster.nodes[1].addr();
    run(&server, "topic create t --partitions 3");

    // Large records lie between small ones, so that reads fall short.
    let value = |number: usize| match number % 1_000 {
        7 => format!("{number} Needle {}", "x".repeat(900_000)),
        500 => format!("{number} needle"),
        _ => format!("{number} hay"),
    };
    for partition in 0..3 {
        let lines = Vec::from_iter((partition * 5_000..(partition + 1) * 5_000).map(value));
        let line = format!("produce t --partition {}", 2 - partition);
        let producer = producing(&server, &words(&line), &lines);
        assert!(producer.wait_with_output().unwrap().status.success());
    }

    wait_settled(&server);

    let page = cluster.nodes[1]
        .get("/v1/topics/t/jobs?search=absent")
        .unwrap();
    assert!((1..=11_000).contains(&page["scanned"].as_u64().unwrap()));
    assert_ne!(page["next_page_token"], "");

    let numbers = |line| {
        let jobs = peek(&server, line);
        let firsts = values(&jobs)
            .into_iter()
            .map(|value| value.split(' ').next());
        Vec::from_iter(firsts.map(|first| first.unwrap().parse::<usize>().unwrap()))
    };
    let wanted = (0..15_000).filter(|number| [7, 500].contains(&(number % 1_000)));
    assert_eq!(
        numbers("t --search needle --newest"),
        Vec::from_iter(wanted.clone().rev())
    );

    let oldest = numbers("t --search needle");
    assert_eq!(oldest.len(), 30);
    assert_eq!(BTreeSet::from_iter(oldest), BTreeSet::from_iter(wanted));
    assert_eq!(
        numbers("t --newest --partition 1 --count 2"),
        [9_999, 9_998]
    );
}

#[test]
fn a_redrive_by_search_sends_back_what_peek_finds_and_contains_reads_only_values() {
    let (cluster, server) = with_topic("search-redrive");
    produce(&server, "t", &["ann", "bob", "cy"].map(String::from));
    fail(
        &cluster.nodes[1],
        3,
        "rejects",
        |name| json!({"reason": if name == "bob" { "no such user" } else { "Timeout" }}),
    );
    wait_settled(&server);

    assert_eq!(
        values(&peek(&server, "dead --search timeout")),
        ["ann", "cy"]
    );
    let moved = |filter| json(&server, &words(&format!("topic redrive dead {filter}")));
    assert_eq!(moved("--contains Timeout")["records"], 0);
    assert_eq!(moved("--search timeout")["records"], 2);
    wait_settled(&server);

    assert_eq!(values(&peek(&server, "t --ready")), ["ann", "cy"]);
    assert_eq!(values(&peek(&server, "dead --ready")), ["bob"]);
    says(
        &fails(&server, &["peek", "dead", "--search", ""]),
        &["1 to 1024 bytes"],
    );
}

#[test]
fn a_search_that_misses_an_owner_fails() {
    let mut cluster = started("search-unreached", 3, &[]);
    let server = cluster.nodes[1].addr();
    run(&server, "topic create t --partitions 1");
    move_to(&server, "n1");
    produce(&server, "t", &["-5".into()]);
    wait_settled(&server);
    assert_eq!(values(&peek(&server, "t --search -5")), ["-5"]);

    cluster.nodes[0].kill();
    says(
        &fails(&server, &words("peek t --search -5")),
        &["n1", "were not looked at"],
    );
}
