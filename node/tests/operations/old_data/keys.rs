//! A data directory and a backup of release 0.20.0 with a replacing topic and a fair one.

use super::ingress_wal::unpack;
use crate::run;
use crate::support::quick;

/// The fair topic `t` runs one job of a key at a time. It has `a`, `b` and `c` under one key, and
/// then `d` under another. The replacing topic `latest` has `old` and `new` under one key.
const ARCHIVE: &str = "keys-0.20.0";

#[test]
fn both_open_and_deliver_by_their_keys() {
    for from_backup in [false, true] {
        let mut cluster = quick::founders("saved-keys", 1, &[]);
        unpack(&mut cluster, ARCHIVE, from_backup);
        cluster.start_ready();
        let server = cluster.nodes[0].addr();

        assert_eq!(run(&server, "consume t --follow --count 4"), "a\nd\nb\nc\n");
        assert_eq!(run(&server, "consume latest --follow --count 1"), "new\n");
    }
}
