//! The first five minutes, and the commands of every day.

use crate::support::{founders, no_nodes, wait_settled};
use crate::{
    fails, json, numbered, ok, produce, producing, says, text, wait_consumed, wait_metric,
    with_topic, words,
};
use std::collections::BTreeSet;
use std::process::Command;

fn bash(server: &str, script: &str) -> Command {
    let mut command = Command::new("bash");
    let programs = std::path::Path::new(crate::support::program())
        .parent()
        .unwrap();
    command
        .args(["-ec", script])
        .env("NARAD_SERVER", server)
        .env(
            "PATH",
            format!("{}:{}", programs.display(), std::env::var("PATH").unwrap()),
        );
    command
}

#[test]
fn serve_alone_starts_a_node_and_what_it_says_to_type_works_as_root() {
    narad_launch::skip_without!(Root);
    let home = no_nodes("daily-dev");
    // The default ports are free in a network namespace.
    let script = "ip link set lo up; narad serve 2>log & trap 'kill $!; wait' EXIT
        until grep -qs 'narad consume' log; do kill -0 $!; sleep 0.1; done
        sed -n '/another terminal/,$s/^  //p' log >typed; cat log >&2; . ./typed; narad ping";
    let output = bash("", r#"unshare -rn bash -ec "$0""#)
        .arg(script)
        .current_dir(&home.dir)
        .env("HOME", &home.dir)
        .env_remove("XDG_DATA_HOME")
        .output()
        .unwrap();
    says(&text(&output), &["hello\n", "kept for ever", "dev answers"]);
    assert!(home.dir.join(".local/share/narad/node.json").exists());
}

#[test]
fn keys_json_replay_completion_and_reports() {
    let mut cluster = founders("daily-lines", 1, &["--metrics-topics=2"]);
    let server = with_topic(&mut cluster);
    for name in ["keyed", "copy"] {
        ok(&server, &["topic", "create", name, "--partitions", "3"]);
    }
    says(
        &fails(&server, &words("consume keyed --count 1 --fail-empty")),
        &["no record"],
    );
    let script = r"printf 'a\tconfidential\n\xff\t\xfe\tx\n\tplain\n' | narad produce keyed --raw --key-separator '\t'";
    let copy = "narad consume keyed --json --buffered | narad produce copy --from-json";
    for script in [script, copy] {
        assert!(bash(&server, script).status().unwrap().success());
        wait_settled(&server);
    }
    let records = |topic| -> BTreeSet<String> {
        ok(&server, &["replay", topic, "--json"])
            .lines()
            .map(|line| {
                let mut record: serde_json::Value = serde_json::from_str(line).unwrap();
                record["partition"].take();
                record["offset"].take();
                record.to_string()
            })
            .collect()
    };
    assert_eq!(
        (records("copy"), 3),
        (records("keyed"), records("keyed").len())
    );
    says(
        &records("copy").into_iter().collect::<String>(),
        &[r#""key":"a""#, r#""key_hex":"ff""#, "fe0978"],
    );
    let lines = [
        r#"{"value":"old","time_ms":1000}"#,
        "nonsense",
        r#"{"value":"never"}"#,
    ]
    .map(String::from);
    says(
        &text(
            &producing(&server, &words("produce t --from-json"), &lines)
                .wait_with_output()
                .unwrap(),
        ),
        &["line 2"],
    );
    wait_settled(&server);
    assert_eq!(ok(&server, &words("replay t")), "old\n");
    assert!(
        ok(&server, &words("topic list"))
            .lines()
            .any(|row| row.split_whitespace().take(4).eq(["copy", "3", "3", "3"]))
    );

    let metrics = cluster.nodes[0].http("GET", "/metrics").unwrap().1;
    says(
        &metrics,
        &[
            "waiting_records{topic=\"(other)\"} 3\n",
            "acked_records_total{topic=\"keyed\"} 3\n",
            "appended_records_total{topic=\"t\"} 1\n",
            "oldest_waiting_seconds{topic=\"keyed\"} 0\n",
            "topics_without_series 1\n",
        ],
    );
    // Its record calls itself decades old, but has only just become due.
    assert!(metrics.lines().any(|line| {
        line.strip_prefix("narad_topic_oldest_waiting_seconds{topic=\"t\"} ")
            .is_some_and(|age| age.parse::<f64>().unwrap() < 1e6)
    }));

    for (line, offered) in [
        ("narad consume k", "keyed"),
        ("narad topic describe c", "copy"),
        ("narad cluster move t/0 --to n", "n1"),
        ("narad topic cr", "create"),
    ] {
        let script = r#"set +e; . <(narad completions bash); COMP_LINE=$0 COMP_POINT=${#0} COMP_WORDS=($0); COMP_CWORD=$((${#COMP_WORDS[@]} - 1))
            _narad_with_names narad "${COMP_WORDS[-1]}" "${COMP_WORDS[-2]}"; echo "${COMPREPLY[@]}""#;
        assert_eq!(
            text(&bash(&server, script).arg(line).output().unwrap()).trim(),
            offered
        );
    }
    says(&ok("", &words("help consume")), &["--fail-empty"]);
    let file = cluster.dir.join("report.json");
    ok(&server, &["report", file.to_str().unwrap()]);
    let report = std::fs::read_to_string(file).unwrap();
    says(
        &report,
        &["shard started", "Linux version", "segment_bytes", "keyed"],
    );
    assert!(!report.contains("confidential"));
    says(&ok(&server, &words("report -")), &["segment_bytes"]);
    says(
        &text(
            &bash(&server, r#""$0""#)
                .arg(crate::built("examples/jobs"))
                .output()
                .unwrap(),
        ),
        &["500 jobs done"],
    );
}

#[test]
fn a_redrive_moves_batches_however_few_leases_its_topic_gives_to_workers() {
    let mut cluster = founders("daily-redrive-one", 1, &[]);
    let server = with_topic(&mut cluster);
    ok(
        &server,
        &words("topic create dead --partitions 1 --max-leases 1"),
    );
    let lines = [numbered("other", 150), numbered("wanted", 150)].concat();
    produce(&server, "dead", &lines);
    wait_settled(&server);
    let plan = json(&server, &words("topic redrive dead --to t --dry-run"));
    assert_eq!(plan["waiting"], 300);
    says(&fails(&server, &words("topic redrive dead")), &["--to"]);
    let moved = json(
        &server,
        &words("topic redrive dead --to t --contains wanted"),
    );
    assert_eq!(moved["records"], 150);
    let node = &cluster.nodes[0];
    wait_metric(node, r#"narad_calls_total{call="Consume",outcome="ok"} 1"#);
    for (query, leased) in [("", 1), ("", 0), ("?redrive=true", 100)] {
        let (_, body) = node
            .http("POST", &format!("/v1/topics/dead/leases{query}"))
            .unwrap();
        assert_eq!(body.lines().count(), leased, "{query}");
    }
}

#[test]
fn a_time_that_was_set_is_shown_exactly() {
    let mut cluster = founders("daily-exact", 1, &[]);
    let server = with_topic(&mut cluster);
    ok(&server, &words("topic alter t --visibility-ms 90500ms"));

    says(&ok(&server, &words("topic describe t")), &["1m 30s 500ms"]);
}

#[test]
fn trim_keeps_what_a_consumer_or_a_child_lacks() {
    let mut cluster = founders("daily-trim", 1, &[]);
    let server = with_topic(&mut cluster);
    let trim = || json(&server, &words("topic trim t"))["records"].take();
    let lines = numbered("r", 10);
    produce(&server, "t", &lines);
    wait_settled(&server);
    ok(&server, &words("consume t --count 9"));
    assert_eq!(trim(), 0);
    wait_consumed(&server, "t", &lines[9..]);
    assert_eq!(trim(), 10);
    cluster.nodes[0].restart();
    ok(&server, &words("topic create later --parent t --delay 1h"));
    produce(&server, "t", &lines);
    wait_consumed(&server, "t", &lines);
    assert_eq!(trim(), 0);
    ok(&server, &words("topic detach later"));
    assert_eq!(trim(), 10);
    assert_eq!(crate::partition(&server)["start"], 20);
}
