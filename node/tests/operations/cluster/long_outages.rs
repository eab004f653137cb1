//! Jobs enter at n1 while n3 is away, and some of them must wait for it in the ingress WAL.

use crate::support::{Cluster, Node, quick, wait_for, wait_settled};
use crate::{described, produce_everywhere, run, wait_dead, wait_metric};
use serde_json::Value;

const CAP_BYTES: u64 = 64 << 20;
const WAL_BYTES: &str = "narad_wal_bytes{shard=\"0\"}";

struct Outage {
    cluster: Cluster,
    /// The partitions of the topic `t` that n2 and n3 own.
    healthy: Vec<usize>,
    absent: Vec<usize>,
}

impl Outage {
    fn begin(name: &str, partitions: usize) -> Self {
        let mut cluster = quick::started(name, 3, &["--shards=1", "--wal-cap-bytes=64MiB"]);
        let server = cluster.nodes[0].addr();
        run(
            &server,
            &format!("topic create t --partitions {partitions} --retention-bytes 32MiB"),
        );
        run(&server, "topic create keyed --partitions 3");
        produce_everywhere(&server, "keyed", 3, 1);

        let view = described(&server, "t");
        let [healthy, absent] = ["n2", "n3"].map(|owner| {
            Vec::from_iter((0..partitions).filter(|at| view["partitions"][at]["owner"] == owner))
        });

        assert!(cluster.node("n3").stop().success());
        wait_dead(&mut cluster, 0, "n3");
        Self {
            cluster,
            healthy,
            absent,
        }
    }

    fn entry(&self) -> &Node {
        &self.cluster.nodes[0]
    }

    fn post(&self, path: &str, body: &str) -> Result<(), String> {
        match self
            .entry()
            .send("POST", &format!("/v1/topics/{path}"), "", body)
        {
            Some((200..=202, answer)) if !answer.contains("\"error\"") => Ok(()),
            other => Err(format!("{other:?}")),
        }
    }

    fn add(&self, partition: usize, count: usize, bytes: usize) -> Result<(), String> {
        let line = format!("{{\"payload\": \"{}\"}}\n", "x".repeat(bytes));
        self.post(
            &format!("t/records?partition={partition}"),
            &line.repeat(count),
        )
    }

    fn add_keyed(&self, count: usize) {
        let line = |job| format!("{{\"key\": \"{job}\", \"payload\": \"job-{job}\"}}\n");
        self.post("keyed/records", &String::from_iter((0..count).map(line)))
            .unwrap();
    }

    fn stored(&self, topic: &str, partitions: &[usize]) -> usize {
        let view: Value = self
            .entry()
            .get(&format!("/v1/topics/{topic}"))
            .unwrap_or_default();
        let ends = partitions
            .iter()
            .filter_map(|at| view["partitions"][at]["hwm"].as_u64());
        ends.sum::<u64>() as usize
    }

    /// Waits until the partitions have exactly so many jobs.
    fn wait_stored(&self, topic: &str, partitions: &[usize], count: usize) {
        let stored = wait_for("the jobs are stored", || {
            Some(self.stored(topic, partitions)).filter(|stored| *stored >= count)
        });
        assert_eq!(stored, count);
    }

    fn read_bytes(&self) -> usize {
        let io = std::fs::read_to_string(format!("/proc/{}/io", self.entry().pid())).unwrap();
        let bytes = io
            .lines()
            .find_map(|line| line.strip_prefix("read_bytes: "));
        bytes.unwrap().parse().unwrap()
    }
}

#[test]
fn ten_times_the_cap_passes_a_node_that_restarts_twice() {
    const ROUNDS: usize = 171;
    let mut outage = Outage::begin("long-outage", 3);

    for round in 1..=ROUNDS {
        outage.add(outage.absent[0], 1, 4_000).unwrap();
        outage.add(outage.healthy[0], 999, 4_000).unwrap();

        // A producer that outruns the healthy owner would fill any WAL.
        if round % 3 == 0 {
            outage.wait_stored("t", &outage.healthy, round * 999);
        }
        if round == ROUNDS / 3 {
            assert!(outage.cluster.node("n1").stop().success());
            outage.cluster.node("n1").start_ready();
        } else if round == 2 * ROUNDS / 3 {
            outage.cluster.node("n1").kill();
            outage.cluster.node("n1").start_ready();
        }
    }

    wait_metric(
        outage.entry(),
        &format!("narad_undispatched_records {ROUNDS}"),
    );
    wait_metric(
        outage.entry(),
        &format!("narad_wal_cap_bytes{{shard=\"0\"}} {CAP_BYTES}"),
    );
    wait_for("the WAL is small", || {
        outage
            .entry()
            .metric(WAL_BYTES)
            .filter(|bytes| *bytes < CAP_BYTES / 4)
    });

    outage.cluster.node("n3").start_ready();
    wait_settled(&outage.entry().addr());
    outage.wait_stored("t", &outage.absent, ROUNDS);
    outage.wait_stored("t", &outage.healthy, ROUNDS * 999);
}

#[test]
fn an_owner_that_fills_its_room_shuts_out_no_other_and_its_backlog_is_read_once() {
    const BATCH_BYTES: usize = 50 * 4_000;
    let mut outage = Outage::begin("full-for-one", 24);

    let mut batches = outage.absent.iter().cycle().enumerate();
    let (batch_count, refusal) = batches
        .find_map(|(nth, partition)| Some((nth, outage.add(*partition, 50, 4_000).err()?)))
        .unwrap();
    assert!(refusal.contains("no more room for n3"), "{refusal}");
    assert!(!refusal.contains("topic trim"), "{refusal}");
    assert!(batch_count * BATCH_BYTES > CAP_BYTES as usize * 2 / 3);

    for round in 1..=30 {
        outage.add(outage.healthy[0], 250, 4_000).unwrap();
        outage.wait_stored("t", &outage.healthy, round * 250);
    }

    let read_before = outage.read_bytes();
    outage.cluster.node("n3").start_ready();
    outage.wait_stored("t", &outage.absent, batch_count * 50);
    let read_bytes = outage.read_bytes() - read_before;
    assert!(read_bytes <= 2 * batch_count * BATCH_BYTES, "{read_bytes}");

    wait_settled(&outage.entry().addr());
    outage.add(outage.absent[0], 50, 4_000).unwrap();
}

/// Restarts n1 while the owner of its delivered jobs is dead, and returns how many are stored.
fn restart_without_owner(outage: &mut Outage) -> usize {
    assert!(outage.cluster.node("n2").stop().success());
    outage.cluster.node("n1").start();
    outage.cluster.node("n3").start_ready();
    outage.cluster.node("n1").wait_ready();
    wait_dead(&mut outage.cluster, 0, "n2");
    outage.wait_stored("t", &outage.absent, 1);

    // With an owner away, the cluster cannot settle.
    wait_for("no delivered job waits again", || {
        (outage.entry().get("/v1/topics/keyed")?["undispatched"] == 0).then_some(())
    });

    outage.cluster.node("n2").start_ready();
    wait_settled(&outage.entry().addr());
    let replayed = run(&outage.entry().addr(), "replay keyed");
    replayed.matches("job-").count()
}

#[test]
fn delivered_jobs_behind_a_waiting_one_are_not_stored_again_after_a_restart() {
    let mut outage = Outage::begin("restart-in-outage", 3);
    outage.add(outage.absent[0], 1, 10).unwrap();
    outage.add_keyed(3_000);
    outage.wait_stored("keyed", &[0, 1, 2], 3_002);

    assert!(outage.cluster.node("n1").stop().success());
    assert_eq!(restart_without_owner(&mut outage), 3_000);
}

#[test]
fn purged_jobs_behind_a_waiting_one_are_not_stored_again_after_a_kill() {
    let mut outage = Outage::begin("purge-in-outage", 3);
    outage.add(outage.absent[0], 1, 10).unwrap();
    outage.add_keyed(3_000);
    outage.wait_stored("keyed", &[0, 1, 2], 3_002);

    // The purge cannot reach n3, and ends the other nodes' jobs all the same.
    outage
        .entry()
        .http("POST", "/v1/topics/keyed/purge")
        .unwrap();
    outage.cluster.node("n1").kill();
    assert_eq!(restart_without_owner(&mut outage), 3_000);
}

#[test]
fn operators_are_told_of_the_waiting_jobs_that_damage_or_a_deletion_takes() {
    let mut outage = Outage::begin("damage-in-outage", 3);
    for _ in 0..3 {
        outage.add(outage.absent[0], 5, 4_000).unwrap();
    }
    assert!(outage.cluster.node("n1").stop().success());

    let file = outage
        .entry()
        .dir
        .join("shards/0/wal/00000000000000000000-1.seg");
    let mut bytes = std::fs::read(&file).unwrap();
    let first_job = bytes.windows(64).position(|bytes| bytes == [b'x'; 64]);
    bytes[first_job.unwrap()] ^= 1;
    std::fs::write(&file, bytes).unwrap();

    outage.cluster.node("n1").start_ready();
    wait_metric(outage.entry(), "narad_skipped_records_total 5");
    wait_for("the preview names the other jobs", || {
        let preview = run(&outage.entry().addr(), "topic delete t --dry-run --json");
        preview.contains("10 confirmed records").then_some(())
    });
}
