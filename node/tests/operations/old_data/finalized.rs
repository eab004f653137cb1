//! A data directory and a backup whose upgrade to release 0.20.0 was finalised.

use super::ingress_wal::unpack;
use crate::support::quick;
use crate::{json, wait_consumed};

/// The topic `t` has the job `kept`.
const ARCHIVE: &str = "finalized-0.20.0";

#[test]
fn both_open_with_their_jobs_and_stay_finalised() {
    for from_backup in [false, true] {
        let mut cluster = quick::founders("saved-finalized", 1, &[]);
        unpack(&mut cluster, ARCHIVE, from_backup);
        cluster.start_ready();
        let server = cluster.nodes[0].addr();

        wait_consumed(&server, "t", &["kept".into()]);
        let members = json(&server, &["cluster", "members"]);
        assert_eq!(members["oldest_release"], "0.20.0");
    }
}
