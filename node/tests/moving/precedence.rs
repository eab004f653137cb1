//! A move that falls behind goes before the other moves into its target.

use crate::stage::{Plan, Steps, throttle};
use crate::support::commands::{json, run, says, words};
use crate::support::{Cluster, started, wait_for, wait_settled};
use std::os::unix::net::UnixStream;

const RECORD_BYTES: u64 = 4_096;
/// Its copy takes minutes under the throttle.
const BULK_RECORDS: u64 = 4_000;

fn fill(server: &str, topic: &str, records: u64) {
    let size = format!("--size {RECORD_BYTES}");
    run(
        server,
        &format!("produce {topic} --count {records} {size} --key k"),
    );
}

/// The owner and the number of records of a topic's only partition.
fn partition(server: &str, topic: &str) -> (String, u64) {
    let described = json(server, &words(&format!("topic describe {topic}")));
    let only = &described["partitions"][0];
    let owner = only["owner"].as_str().unwrap().to_owned();
    (owner, only["hwm"].as_u64().unwrap_or(0))
}

/// Two nodes, of which n1 has the topics `hot` and `bulk`.
fn two_topics_on_n1() -> (Cluster, Steps) {
    let mut cluster = started("precedence", 2, &["--lag-bound-max-bytes=64KiB"]);
    let server = cluster.nodes[0].addr();

    for topic in ["hot", "bulk"] {
        run(
            &server,
            &format!("topic create {topic} --partitions 1 --ordered"),
        );
        if partition(&server, topic).0 != "n1" {
            run(&server, &format!("cluster move {topic}/0 --to n1"));
            wait_settled(&server);
        }
    }
    fill(&server, "bulk", BULK_RECORDS);
    fill(&server, "hot", 1);

    let plan = Plan {
        partition: 0,
        from: "n1".into(),
        to: "n2".into(),
        epoch: 0,
    };
    let steps = Steps::of_target(&mut cluster, &plan);
    (cluster, steps)
}

/// Writes a longer tail behind each pass of `hot`, until it has precedence. Returns its held step
/// and its records.
fn outrun_the_copy(cluster: &Cluster, steps: &Steps) -> (UnixStream, u64) {
    let mut stored = 1;
    for records in [40, 60, 90, 140, 210, 320] {
        let held = steps.hold("p");
        if cluster.nodes[1].log().contains("takes precedence") {
            return (held, stored);
        }

        fill(&cluster.nodes[0].addr(), "hot", records);
        stored += records;
    }
    panic!("the move has no precedence: {}", cluster.nodes[1].log())
}

#[test]
fn another_move_waits_visibly_for_the_one_that_has_fallen_behind_and_both_end() {
    let (cluster, steps) = two_topics_on_n1();
    let server = cluster.nodes[0].addr();
    throttle(&cluster.addrs(), 256 << 10);

    run(&server, "cluster move bulk/0 --to n2");
    drop(steps.hold("p"));
    run(&server, "cluster move hot/0 --to n2");
    let (held, hot_records) = outrun_the_copy(&cluster, &steps);

    wait_for("the other move waits", || {
        let view = cluster.nodes[0].get("/v1/cluster/moves")?;
        let mut moves = view["moves"].as_array()?.iter();
        moves.any(|one| one["waits_for"] == "hot/0").then_some(())
    });
    says(&run(&server, "cluster moves"), &["bulk/0 waits for hot/0"]);

    throttle(&cluster.addrs(), 0);
    drop((steps, held));
    wait_settled(&server);
    for (topic, records) in [("hot", hot_records), ("bulk", BULK_RECORDS)] {
        assert_eq!(partition(&server, topic), ("n2".to_owned(), records));
    }
    assert!(!cluster.nodes[1].log().contains("move held up"));
}
