//! A data directory of release 0.1.0, which had no backups.

use super::ingress_wal::unpack;
use crate::support::{Cluster, founders, wait_settled};
use crate::{described, numbered, produce, run, wait_consumed};

/// One node with two shards and these topics:
///
/// * `t` has settings and 50 jobs, of which the first 20 are acked.
/// * `wide` has three partitions, each with 10 jobs that name it.
/// * The job `fatal` of `failing` has gone to the dead-letter topic `dead`.
/// * `gone` was deleted.
const ARCHIVE: &str = "93ab33d";

fn started(name: &str) -> (Cluster, String) {
    let mut cluster = founders(name, 1, &["--shards=2"]);
    unpack(&mut cluster, ARCHIVE, false);
    cluster.start_ready();

    let server = cluster.nodes[0].addr();
    wait_settled(&server);
    (cluster, server)
}

fn lines(server: &str, command: &str) -> Vec<String> {
    run(server, command).lines().map(String::from).collect()
}

#[test]
fn it_opens_with_its_topics_records_and_acks() {
    let (cluster, server) = started("saved-first");

    let listed = cluster.nodes[0].get("/v1/topics").unwrap();
    let topics = listed["topics"].as_array().unwrap();
    let names = Vec::from_iter(topics.iter().map(|topic| &topic["name"]));
    assert_eq!(names, ["dead", "t", "wide", "failing"]);

    let settings = described(&server, "t")["settings"].take();
    assert_eq!(settings["visibility_ms"], 7_000);
    assert_eq!(settings["max_deliveries"], 5);
    assert_eq!(settings["dead_letter"], "dead");

    let saved = numbered("saved", 50);
    assert_eq!(lines(&server, "replay t"), saved);
    assert_eq!(lines(&server, "peek t"), saved[20..]);
    for partition in 0..3 {
        let replayed = lines(&server, &format!("replay wide --partition {partition}"));
        assert_eq!(replayed, numbered(&format!("wide-{partition}"), 10));
    }

    assert_eq!(run(&server, "peek failing"), "");
    assert_eq!(run(&server, "peek dead"), "fatal\n");
}

#[test]
fn its_jobs_and_new_ones_are_delivered_after_another_restart() {
    let (mut cluster, server) = started("saved-first-goes-on");
    let new = numbered("new", 5);
    produce(&server, "t", &new);
    run(&server, "topic create fresh --partitions 1");
    produce(&server, "fresh", &new);
    cluster.nodes[0].restart();

    let waiting = [&numbered("saved", 50)[20..], &new].concat();
    assert_eq!(lines(&server, "consume t --follow --count 35"), waiting);
    wait_consumed(&server, "fresh", &new);
}
