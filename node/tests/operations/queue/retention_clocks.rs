//! Retention, with clocks that leap and producers that give wrong times.

use crate::client::{text, with_client};
use crate::support::{Cluster, Node, founders, sweeping, wait_for, wait_settled};
use crate::{
    fails, lines_and_notes, move_to, numbered, ok, partition, produce, says, wait_appended,
    wait_metric, with_topic,
};
use narad_core::ids::WallMs;
use narad_wire::convert::Record;

const DAY_MS: i64 = 86_400_000;

pub(crate) fn with_clocks(name: &str, nodes: usize) -> (Cluster, String) {
    start_with_clocks(founders(name, nodes, &[]))
}

pub(super) fn start_with_clocks(cluster: Cluster) -> (Cluster, String) {
    let mut cluster = sweeping(cluster);
    for node in &mut cluster.nodes {
        let clock = node.dir.with_extension("clock").display().to_string();
        node.env.push(("NARAD_CLOCK_FILE".into(), clock));
        node.set("--segment-bytes", "1MiB");
    }
    let server = with_topic(&mut cluster);
    ok(
        &server,
        &[
            "topic",
            "create",
            "witness",
            "--partitions",
            "6",
            "--retention-bytes",
            "1MiB",
        ],
    );
    (cluster, server)
}

pub(crate) fn set_clock(node: &Node, days: i64) {
    let new = node.dir.with_extension("new");
    std::fs::write(&new, (days * DAY_MS).to_string()).unwrap();
    std::fs::rename(new, node.dir.with_extension("clock")).unwrap();
}

/// Waits until retention has looked at the partitions of a node: by size it goes on whatever the
/// clock says.
pub(crate) fn wait_retention(server: &str, id: &str) {
    let witness = || {
        let topic = crate::described(server, "witness");
        topic["partitions"]
            .as_array()
            .unwrap()
            .iter()
            .find(|partition| partition["owner"] == id)
            .unwrap()
            .clone()
    };
    let before = witness();
    for _ in 0..4 {
        ok(
            server,
            &[
                "produce",
                "witness",
                "--partition",
                &before["index"].to_string(),
                "--count=1",
                "--size=900KiB",
            ],
        );
    }
    wait_for("retention looks", || {
        (witness()["start"].as_u64() > before["hwm"].as_u64()).then_some(())
    });
}

fn wait_deleted(server: &str, records: u64) {
    wait_for("retention deletes", || {
        (partition(server)["start"] == records).then_some(())
    });
}

#[test]
fn a_lone_node_deletes_nothing_after_a_leap_until_the_operator_confirms() {
    let (mut cluster, server) = with_clocks("leap-alone", 1);
    with_client(vec![server.clone()], async |client| {
        let seconds = Record {
            time: WallMs(1_700_000_000),
            ..text("in seconds")
        };
        client
            .produce_once("t", &[seconds], None)
            .await
            .unwrap()
            .remove(0)
            .unwrap();
    });
    ok(&server, &["topic", "alter", "t", "--retention-ms", "7d"]);
    wait_retention(&server, "n1");

    let node = &mut cluster.nodes[0];
    for (days, doubted) in [(30, 1), (0, 0), (-30, 1), (0, 0), (30, 1)] {
        set_clock(node, days);
        wait_metric(node, &format!("narad_clock_doubted {doubted}"));
    }

    node.restart();
    wait_retention(&server, "n1");
    assert_eq!(ok(&server, &["peek", "t"]), "in seconds\n");
    says(
        &node.log(),
        &["the clock has leapt", "narad cluster confirm-clock n1"],
    );

    ok(&server, &["cluster", "confirm-clock", "n1"]);
    wait_deleted(&server, 1);
}

#[test]
fn a_member_waits_for_most_clocks_and_a_move_keeps_the_age() {
    let (cluster, server) = with_clocks("leap-member", 3);
    ok(&server, &["topic", "alter", "t", "--retention-ms", "7d"]);
    produce(&server, "t", &numbered("a", 10));
    wait_settled(&server);
    wait_retention(&server, "n1");
    // Had the records counted as stored on their arrival at n2, they would never be old there.
    set_clock(&cluster.nodes[1], 30);
    wait_metric(&cluster.nodes[1], "narad_clock_doubted 1");
    move_to(&server, "n2");
    wait_retention(&server, "n2");
    assert_eq!(partition(&server)["start"], 0);
    set_clock(&cluster.nodes[2], 30);
    wait_deleted(&server, 10);
}

#[test]
fn alter_says_what_it_would_delete_and_wants_a_flag() {
    let (cluster, server) = with_clocks("alter-loss", 2);
    produce(&server, "t", &numbered("a", 10));
    wait_appended(&server, 10);
    ok(&server, &["consume", "t", "--count", "3"]);

    let other = cluster.nodes[1].addr();
    let loss = ["would lose unfinished jobs: 7 stored"];
    says(
        &fails(&other, &["topic", "alter", "t", "--retention-ms", "1ms"]),
        &loss,
    );
    assert_eq!(
        crate::json(&server, &["topic", "describe", "t"])["settings"]["retention_ms"],
        0
    );

    says(
        &lines_and_notes(
            &other,
            &[
                "topic",
                "alter",
                "t",
                "--retention-ms",
                "1ms",
                "--accept-loss",
            ],
        )
        .1,
        &loss,
    );
    wait_deleted(&server, 10);
}
