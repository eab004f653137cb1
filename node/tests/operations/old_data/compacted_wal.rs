//! An ingress WAL that release 0.19.0 has compacted during an outage. The few records that wait for
//! their owner lay between many of a topic that was then deleted.

use super::ingress_wal::{back_up_and_stop, entry_and_owner, pack, unpack};
use super::is_to_be_written;
use super::jobs::{gather, post, stored};
use crate::releases::{V0_19, program};
use crate::support::{Node, wait_for, wait_settled};
use crate::{move_to, numbered, run, wait_appended, wait_metric, with_topic};
use serde_json::json;

const ARCHIVE: &str = "53ea34f9-wal";
const WAITING_COUNT: usize = 20;
/// Behind each waiting record, so that all together fill several segments.
const FILLERS_EACH: usize = 4;
const FILLER_BYTES: usize = 500_000;

/// A compacted segment is named like `<base>-c1.seg`.
fn has_compacted_wal(node: &Node) -> bool {
    let files = node.dir.join("shards/0/wal").read_dir().unwrap();
    files
        .map(|file| file.unwrap().file_name())
        .any(|name| name.to_string_lossy().contains("-c"))
}

fn wait_undispatched(node: &Node, count: usize) {
    wait_metric(node, &format!("narad_undispatched_records {count}"));
}

/// The owner of the topics `t` and `filler` is away. Returns the jobs that wait for it.
pub(crate) fn leave_compacted_wal(entry: &Node) -> Vec<String> {
    let filler = json!({"payload": "x".repeat(FILLER_BYTES)});
    for job in numbered("waits", WAITING_COUNT) {
        let record = json!({"payload": job, "key": job, "headers": {"trace": job}});
        post(entry, "/t/records", &record);
        for _ in 0..FILLERS_EACH {
            post(entry, "/filler/records", &filler);
        }
    }

    run(&entry.addr(), "topic delete filler");
    wait_undispatched(entry, WAITING_COUNT);
    wait_for("the WAL is compacted", || {
        has_compacted_wal(entry).then_some(())
    });
    numbered("waits", WAITING_COUNT)
}

fn write_archive() {
    let mut cluster = entry_and_owner("saved-compacted-wal");
    for node in &mut cluster.nodes {
        node.program = program(V0_19);
        node.set_all(&["--wal-cap-bytes=64MiB"]);
    }
    let server = with_topic(&mut cluster);
    run(&server, "topic create filler --partitions 1");
    gather(&cluster.nodes[0], &["filler"], "n2");
    move_to(&server, "n2");

    let early = json!({"payload": "early"});
    post(&cluster.nodes[0], "/t/records", &early);
    wait_appended(&server, 1);
    back_up_and_stop(&mut cluster, "n2");

    leave_compacted_wal(&cluster.nodes[0]);
    back_up_and_stop(&mut cluster, "n1");
    pack(&cluster, ARCHIVE);
}

#[test]
fn its_waiting_records_reach_their_owner_once_from_the_directory_and_the_backup() {
    if is_to_be_written(ARCHIVE) {
        write_archive();
    }

    for from_backup in [false, true] {
        let mut cluster = entry_and_owner("saved-compacted-wal");
        unpack(&mut cluster, ARCHIVE, from_backup);
        assert!(has_compacted_wal(&cluster.nodes[0]));

        cluster.nodes[0].start_ready();
        wait_undispatched(&cluster.nodes[0], WAITING_COUNT);
        cluster.nodes[1].start_ready();
        let entry = &cluster.nodes[0];
        wait_settled(&entry.addr());

        // The owner must not take a new record's sequence for one that it has seen.
        post(entry, "/t/records", &json!({"payload": "new"}));
        wait_appended(&entry.addr(), WAITING_COUNT + 2);

        let jobs = numbered("waits", WAITING_COUNT);
        let replayed = run(&entry.addr(), "replay t");
        assert_eq!(replayed, format!("early\n{}\nnew\n", jobs.join("\n")));

        let records = stored(entry, "t");
        for (record, job) in records[1..=WAITING_COUNT].iter().zip(&jobs) {
            assert_eq!([&record["key"], &record["headers"]["trace"]], [job; 2]);
        }
    }
}
