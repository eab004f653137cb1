//! An ingress WAL of release 0.18.0 in which one record waits for its owner, while those behind it
//! have gone to another partition. Only the file `rerouted` keeps them from being sent again.

use super::ingress_wal::{back_up_and_stop, entry_and_owner, pack, unpack};
use super::is_to_be_written;
use super::jobs::post;
use crate::releases::{V0_18, program};
use crate::support::{wait_for, wait_settled};
use crate::{described, numbered, produce_everywhere, run, wait_metric};
use serde_json::json;

const ARCHIVE: &str = "91ed643f-wal";

fn write_archive() {
    let mut cluster = entry_and_owner("saved-rerouted");
    for node in &mut cluster.nodes {
        node.program = program(V0_18);
        node.set_all(&["--suspect-after-ms=3000"]);
    }
    cluster.start_ready();
    let server = cluster.nodes[0].addr();
    run(&server, "topic create t --partitions 2");
    let away = wait_for("n2 has a partition", || {
        let topic = described(&server, "t");
        (0..2).find(|index| topic["partitions"][index]["owner"] == "n2")
    });
    produce_everywhere(&server, "t", 2, 1);
    run(&server, "consume t --follow --count 2");
    back_up_and_stop(&mut cluster, "n2");

    let entry = &cluster.nodes[0];
    let jobs = numbered("keyed", 20)
        .into_iter()
        .map(|job| json!({"payload": job, "key": job}));
    post(
        entry,
        &format!("/t/records?partition={away}"),
        &json!({"payload": "waits"}),
    );
    post(entry, "/t/records", &jobs.collect());
    wait_metric(entry, "narad_undispatched_records 1");
    wait_for("the reroute is saved", || {
        entry.dir.join("shards/0/wal/rerouted").metadata().ok()
    });
    back_up_and_stop(&mut cluster, "n1");
    pack(&cluster, ARCHIVE);
}

#[test]
fn each_is_delivered_once_from_the_directory_and_the_backup() {
    if is_to_be_written(ARCHIVE) {
        write_archive();
    }

    for from_backup in [false, true] {
        let mut cluster = entry_and_owner("saved-rerouted");
        unpack(&mut cluster, ARCHIVE, from_backup);
        assert!(cluster.nodes[0].dir.join("shards/0/wal/rerouted").exists());

        cluster.nodes[0].start_ready();
        cluster.nodes[1].start_ready();
        let entry = &cluster.nodes[0];
        wait_settled(&entry.addr());

        let replayed = run(&entry.addr(), "replay t");
        for job in numbered("keyed", 20).iter().chain([&"waits".into()]) {
            assert_eq!(replayed.matches(job).count(), 1, "{job}: {replayed}");
        }
    }
}
