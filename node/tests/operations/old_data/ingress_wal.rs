//! Records that release 0.17.0 confirmed while their owner was away, and that are only in the
//! ingress WAL of another node. Their archive holds both nodes.

use super::jobs::{lease, post, stored};
use super::{HOUR_MS, NOTES, restore, set_clock, tar};
use crate::support::{Cluster, quick, wait_settled};
use crate::{ok, wait_appended, wait_metric};
use serde_json::json;

/// n2 owns `t`, which has `dispatched` and `known` from the WAL of n1. Four more wait in that WAL:
/// `plain`, a `repeat` of the dedup id of `known`, `later` with a delay of a day, and `keyed`.
const ARCHIVE: &str = "07d75550-wal";

/// n1 takes the records and n2 owns them. Only n1 votes, so that it leads while n2 is away.
pub(super) fn entry_and_owner(name: &str) -> Cluster {
    crate::with_voter_and_learner(quick::no_nodes(name))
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
    for from_backup in [false, true] {
        let mut cluster = entry_and_owner("saved-wal");
        unpack(&mut cluster, ARCHIVE, from_backup);

        cluster.nodes[0].start();
        wait_metric(&cluster.nodes[0], "narad_undispatched_records 4");
        cluster.nodes[1].start();
        cluster.wait_ready();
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
