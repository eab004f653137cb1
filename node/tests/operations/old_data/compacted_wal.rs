//! An ingress WAL that release 0.19.0 has compacted during an outage. The few records that wait for
//! their owner lay between many of a topic that was then deleted.

use super::ingress_wal::{entry_and_owner, unpack};
use super::jobs::{post, stored};
use crate::support::{Node, wait_for, wait_settled};
use crate::{numbered, run, wait_appended, wait_metric};
use serde_json::json;

/// n2 owns `t`, which has the job `early`. n1 has what [`leave_compacted_wal`] leaves.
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

#[test]
fn its_waiting_records_reach_their_owner_once_from_the_directory_and_the_backup() {
    for from_backup in [false, true] {
        let mut cluster = entry_and_owner("saved-compacted-wal");
        unpack(&mut cluster, ARCHIVE, from_backup);
        assert!(has_compacted_wal(&cluster.nodes[0]));

        cluster.nodes[0].start();
        wait_undispatched(&cluster.nodes[0], WAITING_COUNT);
        cluster.nodes[1].start();
        cluster.wait_ready();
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
