//! A new owner has the dedup ids and the keys of its partition, without reading the records again.

use crate::client::with_client;
use crate::stage::{Plan, Steps, TOPIC, order_planned, partitions, plan_single};
use crate::support::commands::{produce, producing, run, says};
use crate::support::{Cluster, started, wait_for, wait_settled};
use narad_wire::client::PartitionView;
use serde_json::Value;

/// A backlog has several chunks of the copy, and several segments.
const BACKLOG_RECORDS: u64 = 600;
const RECORD_BYTES: u64 = 10_000;
const BACKLOG_BYTES: u64 = BACKLOG_RECORDS * RECORD_BYTES;

/// Three nodes with one partition, and the move that is planned for it.
struct Stage {
    cluster: Cluster,
    server: String,
    plan: Plan,
}

impl Stage {
    fn new(name: &str, settings: &str) -> Self {
        let cluster = started(name, 3, &["--segment-bytes", "2MiB"]);
        let server = cluster.addrs().join(",");
        run(
            &server,
            format!("topic create {TOPIC} --partitions 1 {settings}").trim_end(),
        );

        Self {
            plan: plan_single(partition(&cluster)),
            cluster,
            server,
        }
    }

    /// Produces with these options, and waits until the owner has the records. A move may be under
    /// way.
    fn fill(&self, count: u64, bytes: u64, options: &str) {
        let end = partition(&self.cluster).hwm + count;
        let line = format!("produce {TOPIC} --count {count} --size {bytes} {options}");
        run(&self.server, line.trim_end());

        wait_for("the records", || {
            (partition(&self.cluster).hwm == end).then_some(())
        });
    }

    fn fill_backlog(&self, options: &str) {
        self.fill(BACKLOG_RECORDS, RECORD_BYTES, options);
    }

    /// Produces a record with this id at the owner, and returns whether it was stored.
    fn stores(&self, id: &str) -> bool {
        let before = partition(&self.cluster);
        let owner = self
            .cluster
            .nodes
            .iter()
            .find(|node| node.id == before.owner);
        let owner = owner.unwrap();
        let path = format!("/v1/topics/{TOPIC}/produce?key=k&dedup_id={id}");

        let (status, body) = owner.send("POST", &path, "", "job").unwrap();
        assert!(status < 300, "{status}: {body}");

        wait_settled(&owner.addr());
        partition(&self.cluster).hwm > before.hwm
    }

    /// Leases what is ready, and returns the keys.
    fn lease_keys(&mut self, wait: &str) -> Vec<String> {
        let path = format!("/v1/topics/{TOPIC}/leases?max=100&visibility=1h&wait={wait}");
        let (status, body) = self.cluster.nodes[2].http("POST", &path).unwrap();
        assert!(status < 300, "{status}: {body}");

        let jobs = body
            .lines()
            .map(|line| serde_json::from_str::<Value>(line).unwrap());
        jobs.map(|job| job["key"].as_str().unwrap().to_owned())
            .collect()
    }

    fn order(&self) {
        order_planned(&self.cluster.addrs(), &self.plan);
    }

    /// Waits until the new owner is ready, and returns the bytes that it has read again.
    fn reread_bytes(&mut self) -> u64 {
        let target = self.cluster.node(&self.plan.to);
        wait_for("a ready owner", || {
            let moves = target.get("/v1/cluster/moves")?;
            let last = moves["finished"].as_array()?.last()?;
            last["reread_bytes"]
                .as_u64()
                .filter(|_| last["ready_us"] != 0)
        })
    }

    /// Lets the target copy and sync all that there is, so that it has no summaries of that.
    fn copy_and_kill_target(&mut self) {
        let steps = Steps::of_target(&mut self.cluster, &self.plan);
        self.order();

        let _held = steps.hold("begin");
        self.cluster.node(&self.plan.to).kill();
    }

    fn move_and_count(&mut self) -> u64 {
        self.order();
        self.reread_bytes()
    }
}

fn partition(cluster: &Cluster) -> PartitionView {
    with_client(cluster.addrs(), async |client| {
        partitions(&client).await.remove(0)
    })
}

fn ids_move_without_a_read(name: &str, settings: &str) {
    let mut stage = Stage::new(name, settings);
    stage.fill_backlog("");
    assert!(stage.stores("old"));
    stage.fill_backlog("--auto-dedup");
    stage.fill_backlog("");

    assert_eq!(stage.move_and_count(), 0);

    assert!(!stage.stores("old"));
    assert!(stage.stores("new"));
}

#[test]
fn the_ids_of_a_window_are_not_read_again() {
    ids_move_without_a_read("takeover-window", "--dedup-window 1h");
}

#[test]
fn the_ids_of_unfinished_jobs_are_not_read_again() {
    ids_move_without_a_read("takeover-until-done", "--dedup-until-done");
}

#[test]
fn the_keys_of_a_backlog_behind_a_running_job_are_not_read_again() {
    let mut stage = Stage::new("takeover-busy-key", "--ordered");
    stage.fill_backlog("--key busy --auto-dedup");
    assert_eq!(stage.lease_keys("60s"), ["busy"]);
    stage.fill(2, 20, "--key other");

    assert_eq!(stage.move_and_count(), 0);

    assert_eq!(stage.lease_keys("60s"), ["other"]);
    assert_eq!(stage.lease_keys("0s"), [""; 0]);
}

#[test]
fn the_keys_of_scheduled_jobs_are_not_read_again() {
    let mut stage = Stage::new("takeover-scheduled", "--ordered");
    let lines = Vec::from_iter((0..20_000).map(|n| format!("key{n}:job")));
    let args = ["produce", TOPIC, "--key-separator", ":", "--delay", "1h"];
    let producer = producing(&stage.server, &args, &lines);
    assert!(producer.wait_with_output().unwrap().status.success());
    wait_settled(&stage.cluster.nodes[0].addr());
    stage.fill(1, 20, "--key key7");
    stage.fill(1, 20, "--key other");

    assert_eq!(stage.move_and_count(), 0);

    assert_eq!(stage.lease_keys("60s"), ["other"]);
    assert_eq!(partition(&stage.cluster).backlog.delayed, 20_000);
}

#[test]
fn a_restarted_target_reads_only_what_it_had_staged_before() {
    let mut stage = Stage::new("takeover-restart", "--ordered --dedup-window 1h");
    assert!(stage.stores("early"));
    assert_eq!(stage.lease_keys("60s"), ["k"]);
    stage.fill_backlog("--key busy --auto-dedup");
    assert_eq!(stage.lease_keys("60s"), ["busy"]);

    stage.copy_and_kill_target();

    for _ in 0..3 {
        stage.fill_backlog("--key busy --auto-dedup");
    }
    stage.fill(1, 20, "--key other");
    stage.cluster.node(&stage.plan.to).start_ready();

    // The first backlog is read once for its ids, and once for its keys.
    let reread_bytes = stage.reread_bytes();
    assert!(
        (BACKLOG_BYTES..3 * BACKLOG_BYTES).contains(&reread_bytes),
        "{reread_bytes}"
    );
    assert_eq!(stage.lease_keys("60s"), ["other"]);
    assert!(!stage.stores("early"));
}

#[test]
fn a_new_owner_is_not_ready_merely_because_its_first_job_is() {
    let mut stage = Stage::new("takeover-first-job", "--ordered");
    stage.fill_backlog("--key busy");
    stage.copy_and_kill_target();
    stage.cluster.node(&stage.plan.to).start_ready();

    assert!(stage.reread_bytes() >= BACKLOG_BYTES);
}

#[test]
fn a_purge_during_the_move_frees_the_prepared_ids() {
    let mut stage = Stage::new("takeover-purge", "--dedup-window 1h");
    assert!(stage.stores("old"));
    let steps = Steps::of_target(&mut stage.cluster, &stage.plan);
    stage.order();

    let held = steps.hold("begin");
    run(
        &stage.server,
        &format!("topic purge {TOPIC} --forget-ids --yes"),
    );
    drop((held, steps));
    stage.reread_bytes();

    assert!(stage.stores("old"));
}

#[test]
fn a_target_that_is_short_of_memory_reads_the_rest_and_says_so() {
    let mut stage = Stage::new("takeover-memory", "--dedup-window 1h");
    let target = stage.cluster.node(&stage.plan.to);
    assert!(target.stop().success());
    target.set("--shards", "1");
    target.set("--memory", "236MiB");
    target.start_ready();
    stage.fill(100_000, 20, "--auto-dedup");
    assert!(stage.stores("last"));

    assert!(stage.move_and_count() > 0);

    let log = stage.cluster.node(&stage.plan.to).log();
    says(&log, &["failed to preload the dedup ids"]);
    assert!(!stage.stores("last"));
}

#[test]
fn operators_see_when_the_new_owner_was_ready() {
    let mut stage = Stage::new("takeover-shown", "");
    produce(&stage.server, TOPIC, &["job".to_owned()]);

    assert_eq!(stage.move_and_count(), 0);

    // The columns are as wide as their times.
    let history = run(&stage.server, "cluster moves --history");
    says(
        &Vec::from_iter(history.split_whitespace()).join(" "),
        &["other ready"],
    );
    let target = stage.cluster.node(&stage.plan.to);
    assert_eq!(target.metric("narad_move_ready_seconds_count"), Some(1));
}

#[test]
fn the_keys_of_a_fair_topic_move_without_a_read() {
    let mut stage = Stage::new("takeover-fair", "--key-max-leases 1");
    stage.fill_backlog("--key busy");
    assert_eq!(stage.lease_keys("60s"), ["busy"]);
    run(&stage.server, &format!("topic pause {TOPIC}"));
    stage.fill(1, 20, "--key quiet");

    assert_eq!(stage.move_and_count(), 0);

    run(&stage.server, &format!("topic resume {TOPIC}"));
    assert_eq!(stage.lease_keys("60s"), ["quiet"]);
}

#[test]
fn the_keys_of_a_replacing_topic_move_without_a_read() {
    let mut stage = Stage::new("takeover-replacing", "--replace-waiting");
    stage.fill(1, 20, "--key later --delay 1h");
    stage.fill_backlog("--key busy");

    assert_eq!(stage.move_and_count(), 0);

    stage.fill(1, 20, "--key later");
    assert_eq!(stage.lease_keys("60s"), ["busy", "later"]);
}
