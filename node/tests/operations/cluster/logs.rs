//! The node's log, as filters and searches for it are written.

use crate::support::{founders, wait_for};
use crate::{produce, run};
use serde_json::Value;
use std::os::unix::fs::MetadataExt;

#[test]
fn a_filter_selects_modules_by_the_paths_that_lines_show() {
    let mut cluster = founders("logs-filter", 1, &[]);
    let filter = "warn,narad::shard=debug,narad::control::machine=info";
    cluster.nodes[0]
        .next_env
        .push(("NARAD_LOG".into(), filter.into()));
    cluster.start_ready();
    let server = cluster.nodes[0].addr();
    run(&server, "topic create orders --partitions 1");
    produce(&server, "orders", &["one".into()]);
    let log = wait_for("the log is made", || {
        Some(cluster.nodes[0].log()).filter(|log| log.contains("log made"))
    });
    let made = log.lines().find(|line| line.contains("log made")).unwrap();
    assert!(
        made.contains(" narad::shard::open: ") && made.ends_with(" topic=orders"),
        "{made}"
    );
    assert!(log.contains("INFO narad::control::machine: "), "{log}");
    assert!(
        !log.contains("INFO narad::serve") && !log.contains("narad_shard"),
        "{log}"
    );
}

#[test]
fn json_lines_carry_their_priority_in_the_journal() {
    let mut cluster = founders("logs-json", 1, &[]);
    let node = &mut cluster.nodes[0];
    let stream = std::fs::File::create(&node.log_file).unwrap();
    let stream = stream.metadata().unwrap();
    node.env.extend([
        ("NARAD_LOG".into(), "info,narad::shard=debug".into()),
        ("NARAD_LOG_FORMAT".into(), "json".into()),
        (
            "JOURNAL_STREAM".into(),
            format!("{}:{}", stream.dev(), stream.ino()),
        ),
    ]);

    node.start_ready();
    run(&node.addr(), "topic create orders --partitions 1");
    produce(&node.addr(), "orders", &["one".into()]);
    assert!(node.stop().success());
    node.set("--shards", "0");
    node.start();
    assert_eq!(node.wait_end().code(), Some(2));

    let log = node.log();
    let lines = log.lines().map(|line| {
        let (priority, object) = line.split_at(3);
        (priority, serde_json::from_str::<Value>(object).expect(line))
    });
    let lines = Vec::from_iter(lines);

    let (priority, made) = lines
        .iter()
        .find(|(_, line)| line["message"] == "log made")
        .unwrap();
    assert!(["<6>", "<7>"].contains(priority), "{log}");
    assert_eq!(made["target"], "narad::shard::open");
    assert_eq!(made["fields"]["topic"], "orders");
    let (priority, last) = lines.last().unwrap();
    assert_eq!(
        [*priority, last["level"].as_str().unwrap()],
        ["<3>", "ERROR"]
    );
}
