//! A data directory and a backup of release 0.20.0 with a replacing topic and a fair one.

use super::ingress_wal::{back_up_and_stop, pack, unpack};
use super::is_to_be_written;
use crate::support::commands::producing;
use crate::support::{founders, quick};
use crate::{run, with_topic, words};

const ARCHIVE: &str = "keys-0.20.0";

fn write_archive() {
    let mut cluster = founders("saving-keys", 1, &[]);
    let server = with_topic(&mut cluster);
    run(&server, "topic alter t --fair --key-max-leases 1");
    run(
        &server,
        "topic create latest --partitions 1 --replace-waiting",
    );

    for (line, values) in [
        ("produce t --key busy", "a b c"),
        ("produce t --key quiet", "d"),
        ("produce latest --key k", "old new"),
    ] {
        let values = Vec::from_iter(values.split(' ').map(String::from));
        assert!(
            producing(&server, &words(line), &values)
                .wait()
                .unwrap()
                .success()
        );
    }

    back_up_and_stop(&mut cluster, "n1");
    pack(&cluster, ARCHIVE);
}

#[test]
fn both_open_and_deliver_by_their_keys() {
    if is_to_be_written(ARCHIVE) {
        write_archive();
    }

    for from_backup in [false, true] {
        let mut cluster = quick::founders("saved-keys", 1, &[]);
        unpack(&mut cluster, ARCHIVE, from_backup);
        cluster.start_ready();
        let server = cluster.nodes[0].addr();

        assert_eq!(run(&server, "consume t --follow --count 4"), "a\nd\nb\nc\n");
        assert_eq!(run(&server, "consume latest --follow --count 1"), "new\n");
    }
}
