//! A data directory and a backup whose upgrade to release 0.20.0 was finalised.

use super::ingress_wal::{back_up_and_stop, pack, unpack};
use super::is_to_be_written;
use crate::support::{founders, quick};
use crate::{json, produce, run, wait_consumed, with_topic};

const ARCHIVE: &str = "finalized-0.20.0";

fn write_archive() {
    let mut cluster = founders("saving-finalized", 1, &[]);
    let server = with_topic(&mut cluster);
    produce(&server, "t", &["kept".into()]);
    run(&server, "cluster finalize-upgrade");

    back_up_and_stop(&mut cluster, "n1");
    pack(&cluster, ARCHIVE);
}

#[test]
fn both_open_with_their_jobs_and_stay_finalised() {
    if is_to_be_written(ARCHIVE) {
        write_archive();
    }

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
