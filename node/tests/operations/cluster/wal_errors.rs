//! A disk that refuses writes for a while: the ingress WAL stops, says so, and is opened again
//! while the node runs.

use crate::support::{limit_files, started, survive_file_limits, wait_logged};
use crate::{ok, producing, text, wait_consumed};

/// Writes beyond this offset of any file fail with EFBIG while it is set. Above the segments of the
/// metadata log, below those of an ingress WAL.
const LIMIT_BYTES: u64 = 6 << 20;

#[test]
fn an_ingress_wal_that_an_error_has_stopped_is_open_again_without_a_restart() {
    survive_file_limits();
    let mut cluster = started("wal-reopened", 3, &[]);
    let leader = cluster.leader();
    let servers = cluster.addrs();
    let at = |id: &str| id[1..].parse::<usize>().unwrap() - 1;
    ok(&servers[0], &["topic", "create", "t", "--partitions", "3"]);
    let view = cluster.nodes[0].get("/v1/topics/t").unwrap();
    let owner_of = |partition: usize| view["partitions"][partition]["owner"].as_str().unwrap();
    // The partition of some follower, whose records go into the WAL of another node.
    let partition = (0..3).find(|p| owner_of(*p) != leader).unwrap();
    let owner = owner_of(partition).to_owned();
    let through = (0..3)
        .find(|n| *n != at(&owner) && *n != at(&leader))
        .unwrap();
    let server = servers[through].clone();
    cluster.node(&owner).kill();

    limit_files(cluster.nodes[through].pid(), &LIMIT_BYTES.to_string());
    let lines: Vec<String> = (0..9_000)
        .map(|n| format!("{n:06}-{}", "x".repeat(1_017)))
        .collect();
    let partition = partition.to_string();
    let args = ["produce", "t", "--partition", &partition];
    let child = producing(&server, &args, &lines);
    wait_logged(&cluster.nodes[through], "an ingress WAL has stopped");
    limit_files(cluster.nodes[through].pid(), "unlimited");
    let output = child.wait_with_output().expect("it ends");
    assert!(output.status.success(), "{}", text(&output));
    assert!(cluster.nodes[through].runs(), "the node was not restarted");
    // The producer may have ended first, through another node.
    wait_logged(&cluster.nodes[through], "the ingress WAL is open again");

    cluster.node(&owner).start_ready();
    wait_consumed(&server, "t", &lines);
}

#[test]
fn a_missing_segment_is_logged_and_counted_until_its_evidence_is_deleted() {
    let mut cluster = crate::voter_and_learner("wal-missing");
    let server = crate::with_topic(&mut cluster);
    crate::move_to(&server, "n2");
    assert!(cluster.node("n2").stop().success());
    let entry = &mut cluster.nodes[0];
    let jobs = r#"[{"payload": 1}, {"payload": 2}, {"payload": 3}]"#;
    entry.send("POST", "/v1/topics/t/records", "", jobs);
    crate::wait_metric(entry, "narad_undispatched_records 3");
    assert!(entry.stop().success());

    let wal = entry.dir.join("shards/0/wal");
    let files = wal.read_dir().unwrap().map(|file| file.unwrap().path());
    for segment in files.filter(|path| path.extension() == Some("seg".as_ref())) {
        std::fs::remove_file(segment).unwrap();
    }
    entry.start_ready();
    crate::wait_metric(entry, "narad_skipped_records_total 3");
    crate::says(&entry.log(), &["ingress WAL is missing"]);

    entry.restart();
    crate::wait_metric(entry, r#"narad_wal_lost_records{shard="0"} 3"#);
    std::fs::remove_dir_all(wal.join("damaged")).unwrap();
    crate::wait_metric(entry, r#"narad_wal_lost_records{shard="0"} 0"#);
}
