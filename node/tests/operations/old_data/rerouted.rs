//! An ingress WAL of release 0.18.0 in which one record waits for its owner, while those behind it
//! have gone to another partition. Only the file `rerouted` keeps them from being sent again.

use super::ingress_wal::{entry_and_owner, unpack};
use crate::support::wait_settled;
use crate::{numbered, run};

/// Each node owns one partition of `t`. While n2 was away, n1 took `waits` for the partition of n2,
/// and then 20 jobs with keys.
const ARCHIVE: &str = "91ed643f-wal";

#[test]
fn each_is_delivered_once_from_the_directory_and_the_backup() {
    for from_backup in [false, true] {
        let mut cluster = entry_and_owner("saved-rerouted");
        unpack(&mut cluster, ARCHIVE, from_backup);
        assert!(cluster.nodes[0].dir.join("shards/0/wal/rerouted").exists());

        cluster.start_ready();
        let entry = &cluster.nodes[0];
        wait_settled(&entry.addr());

        let replayed = run(&entry.addr(), "replay t");
        for job in numbered("keyed", 20).iter().chain([&"waits".into()]) {
            assert_eq!(replayed.matches(job).count(), 1, "{job}: {replayed}");
        }
    }
}
