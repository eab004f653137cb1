//! A disk that refuses writes, but can be read. While the node lives, deliveries go on and no job
//! repeats, however often the log is recovered, and also if it cannot be.

use crate::client::{ask, content, eventually, only_if, text, value, with_client};
use crate::disk::segments;
use crate::support::commands::{json, output, run, says, words};
use crate::support::{
    self, Cluster, Node, founders, limit_files, survive_file_limits, wait_for, wait_settled,
};
use narad_core::ids::PartitionIndex;
use narad_wire::client::calls::{ConsumeRequest, Settle};
use narad_wire::client::{Client, Lease};
use narad_wire::convert::Record;
use narad_wire::error::ErrorCode;
use std::fs;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

const TOPIC: &str = "mails";
const HOUR_MS: u32 = 3_600_000;
/// Above the files of Raft, whose failure would end the node.
const LIMIT_BYTES: usize = 6 << 20;

/// A delivery, as it can leave the client's thread.
struct Job {
    value: String,
    deliveries: u32,
    lease: Lease,
}

/// A cluster with one topic of one partition.
struct Stage {
    cluster: Cluster,
    server: String,
}

impl Stage {
    fn new(name: &str, nodes: usize, settings: &str) -> Self {
        survive_file_limits();
        let mut cluster = founders(&format!("failed-writes-{name}"), nodes, &[]);
        cluster.start_ready();
        let server = cluster.nodes[0].addr();

        run(&server, "topic create dead --partitions 1");
        let create = format!("topic create {TOPIC} --partitions 1 --visibility-ms 1h {settings}");
        run(&server, create.trim_end());
        Self { cluster, server }
    }

    /// The topic has no job, but its log ends beyond [`LIMIT_BYTES`]. It is ordered, so that no
    /// refused record waits in an ingress WAL.
    fn long(name: &str, nodes: usize, settings: &str) -> Self {
        let stage = Self::new(name, nodes, &format!("--ordered {settings}"));
        for _ in 0..=LIMIT_BYTES / 1_000_000 {
            stage.store(&format!("filler {}", ".".repeat(1_000_000)));
        }
        run(&stage.server, "topic purge mails --yes");
        stage
    }

    fn with<T: Send + 'static>(&self, work: impl AsyncFnOnce(&Client) -> T + Send + 'static) -> T {
        with_client(vec![self.server.clone()], async |client| {
            work(&client).await
        })
    }

    fn owner(&self) -> &Node {
        let topic = json(&self.server, &["topic", "describe", TOPIC]);
        let mut nodes = self.cluster.nodes.iter();
        nodes
            .find(|node| topic["partitions"][0]["owner"] == node.id.as_str())
            .unwrap()
    }

    /// Stores a record, once the partition takes it. Its first word is its key.
    fn store(&self, value: &str) {
        let value = value.to_owned();
        self.with(async move |client| eventually(async || append(client, &value).await).await);
    }

    fn take(&self, count: usize) -> Vec<Job> {
        self.with(async move |client| {
            let mut got = Vec::new();
            eventually(async || {
                let more = ask((count - got.len()) as u32, 500);
                got.extend(client.consume_once(TOPIC, more).await.unwrap());
                only_if(got.len(), |len| *len == count)
            })
            .await;

            let jobs = got.iter().map(|delivery| Job {
                value: value(delivery),
                deliveries: delivery.deliveries,
                lease: delivery.lease,
            });
            jobs.collect()
        })
    }

    fn ready_now(&self) -> Vec<String> {
        self.with(async |client| {
            let got = client.consume_once(TOPIC, ask(100, 0)).await.unwrap();
            got.iter().map(value).collect()
        })
    }

    #[track_caller]
    fn settle(&self, job: &Job, how: Settle) {
        let lease = [job.lease];
        let results = self.with(async move |client| client.settle_once(TOPIC, &lease, how).await);
        results.unwrap().remove(0).unwrap();
    }

    /// Makes every write of the only node fail.
    fn refuse_writes(&self) {
        let node = &self.cluster.nodes[0];
        wait_settled(&self.server);
        wait_until_saved(node);
        limit_files(node.pid(), "0");
    }

    /// Lets a write stop the log. Then repairs the disk, and waits until the state is saved.
    fn fail_and_recover(&self) {
        let node = &self.cluster.nodes[0];
        self.with(fail_append);
        wait_for("the partition counts as failed", || {
            (node.metric("narad_failed_partitions")? == 1).then_some(())
        });

        limit_files(node.pid(), "unlimited");
        wait_until_saved(node);
    }

    /// Stops the log of a [long](Self::long) topic, and keeps it from being recovered until the
    /// returned directory is removed.
    fn stop_log(&self) -> PathBuf {
        let owner = self.owner();
        let obstacle = self.segment().with_file_name("acked");
        fs::create_dir(&obstacle).unwrap();

        limit_files(owner.pid(), &LIMIT_BYTES.to_string());
        wait_for("the recovery fails", || {
            assert!(self.with(async |client| append(client, "refused").await.is_err()));
            owner.log().contains("but takes no new ones").then_some(())
        });
        limit_files(owner.pid(), "unlimited");
        obstacle
    }

    /// The only segment of a [long](Self::long) topic.
    fn segment(&self) -> PathBuf {
        let all = segments(&self.owner().dir).into_iter();
        all.max_by_key(|path| path.metadata().unwrap().len())
            .unwrap()
    }

    /// Waits until a topic has so many records, and returns them.
    fn stored(&self, topic: &'static str, count: usize) -> Vec<String> {
        self.with(async move |client| {
            let has_all = |values: &Vec<String>| values.len() >= count;
            eventually(async || only_if(content(client, topic, 0).await, has_all)).await
        })
    }
}

async fn append(client: &Client, value: &str) -> Result<(), Option<ErrorCode>> {
    let records = [Record {
        key: value.split(' ').next().map(Vec::from),
        ..text(value)
    }];
    let placed = client.produce_once(TOPIC, &records, Some(PartitionIndex(0)));
    let mut placed = placed.await.map_err(|error| error.code())?;
    placed.remove(0).map(drop).map_err(|fault| Some(fault.code))
}

/// Produces until a write has failed, which stops the log.
async fn fail_append(client: &Client) {
    let has_failed = |outcome: &Result<(), _>| *outcome == Err(Some(ErrorCode::Closed));
    let _ = eventually(async || only_if(append(client, "refused").await, has_failed)).await;
}

fn wait_until_saved(node: &Node) {
    wait_for("the delivery state is saved", || {
        (node.metric("narad_unwritten_frontiers")? == 0).then_some(())
    });
}

#[test]
fn acks_leases_and_retries_outlive_a_recovery_and_are_saved_once_the_disk_works() {
    let mut stage = Stage::new("state", 1, "");
    for job in ["running", "acked", "waiting", "retried"] {
        stage.store(job);
    }
    stage.refuse_writes();
    let got = stage.take(4);
    stage.settle(&got[1], Settle::Ack);
    stage.settle(&got[2], Settle::Nack { delay_ms: HOUR_MS });
    stage.settle(&got[3], Settle::Nack { delay_ms: 0 });

    stage.fail_and_recover();
    let node = &mut stage.cluster.nodes[0];
    node.kill();
    node.start_ready();

    let retried = stage.take(1).remove(0);
    assert_eq!((&*retried.value, retried.deliveries), ("retried", 2));
    assert_eq!(stage.ready_now(), [""; 0]);
    stage.settle(&got[0], Settle::Ack);
}

#[test]
fn a_running_job_keeps_its_key_through_a_recovery() {
    for (name, settings) in [("ordered", "--ordered"), ("bounded", "--key-max-leases 1")] {
        let stage = Stage::new(name, 1, settings);
        stage.store("key first");
        stage.store("key second");
        stage.refuse_writes();
        let first = stage.take(1).remove(0);

        stage.fail_and_recover();

        assert_eq!(stage.ready_now(), [""; 0], "{name}");
        stage.settle(&first, Settle::Ack);
        assert_eq!(stage.take(1)[0].value, "key second");
    }
}

#[test]
fn the_lease_of_a_dead_worker_ends_although_recoveries_go_on() {
    let stage = Stage::long("expiry", 1, "");
    stage.store("job");
    // Only appends fail, so each of them causes a recovery that succeeds.
    limit_files(stage.owner().pid(), &LIMIT_BYTES.to_string());

    let deliveries = stage.with(async |client| {
        let short = ConsumeRequest {
            visibility_ms: 1_000,
            ..ask(1, 0)
        };
        assert_eq!(client.consume_once(TOPIC, short).await.unwrap().len(), 1);

        eventually(async || {
            fail_append(client).await;
            let got = client.consume_once(TOPIC, ask(1, 0)).await.unwrap();
            got.first()
                .map(|job| job.deliveries)
                .ok_or("the lease runs")
        })
        .await
    });

    assert_eq!(deliveries, 2);
}

#[test]
fn a_purge_is_not_confirmed_while_it_cannot_be_saved() {
    let stage = Stage::long("purge", 1, "");
    stage.store("job");
    stage.stop_log();

    let purge = output(&stage.server, &words("topic purge mails --yes"));

    assert!(!purge.status.success());
    says(&support::commands::text(&purge), &["is not saved"]);
}

#[test]
fn a_log_that_cannot_be_recovered_delivers_feeds_and_dead_letters_each_job_once() {
    let stage = Stage::long("stopped", 1, "--max-deliveries 1 --dead-letter dead");
    let child = "topic create copies --parent mails --delay 2s";
    run(&stage.server, child);
    stage.store("acked");
    stage.store("failed");
    let obstacle = stage.stop_log();

    let got = stage.take(2);
    stage.settle(&got[0], Settle::Ack);
    stage.settle(&got[1], Settle::Nack { delay_ms: 0 });
    stage.stored("dead", 1);
    stage.stored("copies", 2);
    fs::remove_dir(obstacle).unwrap();
    stage.store("new");
    wait_settled(&stage.server);

    assert_eq!(stage.ready_now(), ["new"]);
    assert_eq!(stage.stored("dead", 1), ["failed"]);
    assert_eq!(stage.stored("copies", 3), ["acked", "failed", "new"]);
}

#[test]
fn a_record_at_the_offset_of_a_lost_one_reaches_consumers_and_children() {
    let stage = Stage::long("shorter", 1, "");
    run(&stage.server, "topic create copies --parent mails");
    stage.store("the lost record");
    let obstacle = stage.stop_log();
    let lost = stage.take(1).remove(0);
    stage.settle(&lost, Settle::Ack);
    stage.stored("copies", 1);

    // The disk has lost the last write, and the files that prove how long the log was.
    let segment = stage.segment();
    let bytes = fs::read(&segment).unwrap();
    let position = bytes.windows(8).rposition(|text| text == b"the lost");
    let file = fs::File::options().write(true).open(&segment).unwrap();
    file.write_all_at(&[0; 8], position.unwrap() as u64)
        .unwrap();
    file.sync_all().unwrap();
    for name in ["meta", "segments.list"] {
        let _ = fs::remove_file(segment.with_file_name(name));
    }
    fs::remove_dir(obstacle).unwrap();
    stage.store("new");

    let new = stage.take(1).remove(0);
    assert_eq!((&*new.value, new.lease.offset), ("new", lost.lease.offset));
    assert_eq!(stage.stored("copies", 2), ["the lost record", "new"]);
}

#[test]
fn a_stop_just_after_the_repair_saves_the_acks() {
    let mut stage = Stage::long("stop", 1, "");
    stage.store("acked");
    let obstacle = stage.stop_log();
    stage.settle(&stage.take(1)[0], Settle::Ack);

    fs::remove_dir(obstacle).unwrap();
    let node = &mut stage.cluster.nodes[0];
    assert!(node.stop().success());
    node.start_ready();

    assert_eq!(stage.ready_now(), [""; 0]);
}

#[test]
fn a_move_takes_along_what_happened_while_the_log_was_stopped() {
    let stage = Stage::long("move", 3, "");
    stage.store("running");
    stage.store("acked");
    let obstacle = stage.stop_log();
    let source = &stage.owner().id;
    let mut ids = stage.cluster.ids().into_iter();
    let target = ids.find(|id| id != source).unwrap();
    run(
        &stage.server,
        &format!("cluster move mails/0 --to {target}"),
    );

    let got = stage.take(2);
    stage.settle(&got[1], Settle::Ack);
    fs::remove_dir(obstacle).unwrap();
    wait_settled(&stage.server);
    assert_eq!(stage.owner().id, target);

    stage.settle(&got[0], Settle::Ack);
    assert_eq!(stage.ready_now(), [""; 0]);
}

#[test]
fn a_deleted_topic_frees_the_state_of_its_stopped_log() {
    let stage = Stage::long("deleted", 1, "");
    stage.store("running");
    stage.stop_log();
    stage.take(1);
    let metric = r#"narad_memory_used_bytes{share="delivery""#;
    let used_bytes = || stage.cluster.nodes[0].metric(metric).unwrap();
    assert!(used_bytes() > 0);

    run(&stage.server, "topic delete mails");

    wait_for("the memory is free", || (used_bytes() == 0).then_some(()));
}
