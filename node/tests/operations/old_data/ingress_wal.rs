//! Records that release 0.17.0 confirmed while their owner was away, and that are only in the
//! ingress WAL of another node. Their archive holds both nodes.

use super::jobs::{lease, post, stored};
use super::{HOUR_MS, NOTES, is_to_be_written, now_ms, own_command, restore, set_clock, tar};
use crate::releases::{V0_17, printed, program};
use crate::support::{Cluster, quick, wait_settled};
use crate::{move_to, ok, run, wait_appended, wait_metric, with_topic};
use serde_json::json;

const ARCHIVE: &str = "07d75550-wal";

/// n1 takes the records and n2 owns them. Only n1 votes, so that it leads while n2 is away.
pub(super) fn entry_and_owner(name: &str) -> Cluster {
    crate::with_voter_and_learner(quick::no_nodes(name))
}

pub(super) fn back_up_and_stop(cluster: &mut Cluster, id: &str) {
    let backup = cluster.dir.join("backup");
    let node = cluster.node(id);
    printed(own_command(node, &format!("backup --node {id}")).arg(backup));
    assert!(node.stop().success());
}

fn write_archive() {
    let mut cluster = entry_and_owner("saved-wal");
    for node in &mut cluster.nodes {
        node.program = program(V0_17);
    }
    let server = with_topic(&mut cluster);
    run(&server, "topic alter t --dedup-window 1d");
    move_to(&server, "n2");

    // The first record leaves the WAL's sequence at the owner, and the second its dedup id.
    let delivered = json!([{"payload": "dispatched"}, {"payload": "known", "dedup_id": "a"}]);
    post(&cluster.nodes[0], "/t/records", &delivered);
    wait_appended(&server, 2);
    back_up_and_stop(&mut cluster, "n2");

    let pending = json!([
        {"payload": "plain"},
        {"payload": "repeat", "dedup_id": "a"},
        {"payload": "later", "delay": "1d"},
        {"payload": "keyed", "key": "k", "headers": {"trace": "1"}},
    ]);
    post(&cluster.nodes[0], "/t/records", &pending);
    wait_metric(&cluster.nodes[0], "narad_undispatched_records 4");
    back_up_and_stop(&mut cluster, "n1");

    pack(&cluster, ARCHIVE);
}

pub(super) fn pack(cluster: &Cluster, archive: &str) {
    std::fs::write(cluster.dir.join(NOTES), now_ms().to_string()).unwrap();
    tar("-czf", archive, &cluster.dir, &["--exclude=./n?.log", "."]);
}

pub(super) fn unpack(cluster: &mut Cluster, archive: &str, from_backup: bool) {
    tar("-xzf", archive, &cluster.dir, &[]);
    let notes = std::fs::read_to_string(cluster.dir.join(NOTES)).unwrap();
    let written_ms: i64 = notes.parse().unwrap();
    for node in &mut cluster.nodes {
        restore(node, from_backup);
        set_clock(node, written_ms + HOUR_MS);
    }
}

#[test]
fn they_reach_their_owner_once_from_the_directory_and_the_backup() {
    if is_to_be_written(ARCHIVE) {
        write_archive();
    }

    for from_backup in [false, true] {
        let mut cluster = entry_and_owner("saved-wal");
        unpack(&mut cluster, ARCHIVE, from_backup);

        cluster.nodes[0].start_ready();
        wait_metric(&cluster.nodes[0], "narad_undispatched_records 4");
        cluster.nodes[1].start_ready();
        let entry = &cluster.nodes[0];
        wait_settled(&entry.addr());

        // The owner must not take a new record's sequence for one that it has seen.
        post(entry, "/t/records", &json!({"payload": "new"}));
        wait_appended(&entry.addr(), 6);
        let replayed = ok(&entry.addr(), &["replay", "t"]);
        assert_eq!(replayed, "dispatched\nknown\nplain\nlater\nkeyed\nnew\n");

        let keyed = &stored(entry, "t")[4];
        assert!(
            keyed["key"] == "k" && keyed["headers"]["trace"] == "1",
            "{keyed}"
        );
        for due in ["dispatched", "known", "plain", "keyed", "new"] {
            lease(entry, "t", due);
        }
    }
}
