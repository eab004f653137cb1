//! A disk that refuses writes for a while: the ingress WAL stops, says so, goes on handing on its
//! jobs, and is opened again while the node runs.

use crate::support::{
    Cluster, limit_files, started, survive_file_limits, wait_for, wait_logged, wait_settled,
};
use crate::{ok, partition, producing, text, wait_appended, wait_consumed, wait_metric};
use std::path::PathBuf;

/// Writes beyond this offset of any file fail with EFBIG while it is set. Above the segments of the
/// metadata log, below those of an ingress WAL.
const LIMIT_BYTES: u64 = 6 << 20;

/// Together they reach beyond [`LIMIT_BYTES`].
const WAITING_JOBS: usize = 8;

/// The ingress WAL of n1 has stopped, and cannot be recovered. It holds jobs for n2, which is away.
struct StoppedWal {
    cluster: Cluster,
    server: String,
    /// A directory where the recovery expects a file.
    obstacle: PathBuf,
}

impl StoppedWal {
    fn new(name: &str) -> Self {
        survive_file_limits();
        let mut cluster = crate::voter_and_learner(name);
        cluster.nodes[0].set_all(&["--shards=1", "--wal-cap-bytes=256MiB"]);
        let server = crate::with_topic(&mut cluster);
        crate::move_to(&server, "n2");
        assert!(cluster.node("n2").stop().success());

        let stage = Self {
            obstacle: cluster.nodes[0].dir.join("shards/0/wal/acked"),
            cluster,
            server,
        };
        for _ in 0..WAITING_JOBS {
            assert!(stage.is_confirmed(&"x".repeat(900_000)));
        }

        let entry = &stage.cluster.nodes[0];
        std::fs::create_dir(&stage.obstacle).unwrap();
        limit_files(entry.pid(), &LIMIT_BYTES.to_string());
        assert!(!stage.is_confirmed("refused"));
        wait_logged(entry, "failed to recover the ingress WAL");
        stage
    }

    fn is_confirmed(&self, payload: &str) -> bool {
        let job = format!(r#"{{"payload": "{payload}"}}"#);
        let answer = self.cluster.nodes[0].send("POST", "/v1/topics/t/records", "", &job);
        matches!(answer, Some((200..=202, body)) if !body.contains("\"error\""))
    }

    /// Brings the owner back until it has the jobs, and the WAL knows that.
    fn hand_on(&mut self) {
        self.cluster.node("n2").start_ready();
        wait_appended(&self.server, WAITING_JOBS);
        wait_metric(&self.cluster.nodes[0], "narad_undispatched_records 0");
        assert!(self.cluster.node("n2").stop().success());
    }

    fn repair(&self) {
        limit_files(self.cluster.nodes[0].pid(), "unlimited");
        std::fs::remove_dir(&self.obstacle).unwrap();
    }

    /// A job that waited again would be stored twice if it were rerouted.
    fn assert_only_a_new_job_waits(&self) {
        wait_for("the WAL takes a job", || {
            self.is_confirmed("new").then_some(())
        });

        let waiting_count = wait_for("the job is counted", || {
            let count = self.cluster.nodes[0].metric("narad_undispatched_records");
            count.filter(|count| *count > 0)
        });
        assert_eq!(waiting_count, 1);
    }
}

#[test]
fn a_wal_that_cannot_be_recovered_hands_on_its_jobs_and_later_takes_new_ones() {
    let mut stage = StoppedWal::new("wal-stopped");

    stage.cluster.node("n2").start_ready();
    wait_appended(&stage.server, WAITING_JOBS);

    stage.repair();
    wait_for("the WAL takes a job", || {
        stage.is_confirmed("new").then_some(())
    });
    wait_settled(&stage.server);
    assert_eq!(partition(&stage.server)["hwm"], WAITING_JOBS + 1);
}

#[test]
fn a_recovered_wal_knows_what_the_stopped_one_has_handed_on() {
    let mut stage = StoppedWal::new("wal-inherits");
    stage.hand_on();

    stage.repair();

    stage.assert_only_a_new_job_waits();
}

#[test]
fn a_stop_just_after_the_repair_saves_what_the_wal_has_handed_on() {
    let mut stage = StoppedWal::new("wal-stop-saves");
    stage.hand_on();

    stage.repair();
    assert!(stage.cluster.node("n1").stop().success());
    stage.cluster.node("n1").start_ready();

    stage.assert_only_a_new_job_waits();
}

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
