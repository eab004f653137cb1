//! Only a cause that an operator chose deletes an unfinished job, and sparing it stops no producer.

use crate::client::with_client;
use crate::cluster::disk_kinds::on_small_disk;
use crate::queue::retention_clocks::wait_retention;
use crate::support::{Cluster, founders, sweeping_founders, wait_for};
use crate::{
    move_to, narad, ok, partition, produce, run, wait_appended, wait_metric, with_topic, words,
};
use narad_wire::client::Record;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

const MIB: u64 = 1 << 20;

/// Nodes with a topic `t`, and the topic that [`wait_retention`] needs.
fn with_witness(cluster: &mut Cluster) -> String {
    let server = with_topic(cluster);
    run(
        &server,
        "topic create witness --partitions 2 --retention-bytes 1MiB",
    );
    server
}

fn wait_produce(server: &str) {
    wait_for("produce goes on", || {
        let produced = narad(
            server,
            &words("produce t --count 1 --size 700KiB --timeout 2s"),
        )
        .output();
        produced.ok().filter(|produced| produced.status.success())
    });
}

#[test]
fn a_job_in_a_sealed_segment_stays_until_newer_records_fill_the_limit_even_at_a_quota() {
    let mut cluster = sweeping_founders("retention-spares", 2);
    let server = with_witness(&mut cluster);
    run(&server, "produce t --count 3 --size 700KiB");
    wait_appended(&server, 3);
    produce(&server, "t", &["waiting".into()]);
    run(&server, "consume t --follow --count 3");
    // The move seals the segment.
    move_to(&server, "n2");
    run(
        &server,
        "topic alter t --retention-bytes 1MiB --quota-bytes 1025KiB",
    );
    wait_retention(&server, "n2");
    assert_eq!(run(&server, "peek t"), "waiting\n");
    for hwm in 5..=7 {
        wait_produce(&server);
        wait_appended(&server, hwm);
    }
    let owner = &cluster.nodes[1];
    wait_metric(owner, r#"narad_topic_expired_records_total{topic="t"} 2"#);
    assert_eq!(partition(&server)["start"], 5);
}

#[test]
fn a_disk_that_is_full_just_above_the_limit_takes_records_again_as_root() {
    narad_launch::skip_without!(Root);
    let mut cluster = founders("retention-full", 2, &[]);
    let disk = on_small_disk(cluster.node("n1"), 1_024 * MIB);
    let server = with_topic(&mut cluster);
    run(&server, "produce t --count 300 --size 100KiB");
    wait_appended(&server, 300);
    run(
        &server,
        "topic alter t --retention-bytes 18MiB --accept-loss",
    );
    let free = nix::sys::statvfs::statvfs(&disk.0).unwrap();
    let filler = free.blocks_available() * free.fragment_size() - 250 * MIB;
    let mut fill = std::process::Command::new("fallocate");
    let filled = fill
        .arg(format!("-l{filler}"))
        .arg(disk.0.join("filler"))
        .status();
    assert!(filled.unwrap().success());
    let cut = wait_for("the first segment is cut", || {
        Some(partition(&server))
            .filter(|now| now["bytes"].as_u64().is_some_and(|bytes| bytes < 19 * MIB))
    });
    assert!(cut["bytes"].as_u64() >= Some(18 * MIB), "{cut}");
    let start = cut["start"].as_u64().unwrap();
    let expired = format!(r#"narad_topic_expired_records_total{{topic="t"}} {start}"#);
    wait_metric(&cluster.nodes[0], &expired);
    wait_produce(&server);
    wait_appended(&server, 301);
    move_to(&server, "n2");
    let kept = run(&server, "replay t --json").lines().count() as u64;
    assert_eq!(kept, 301 - start);
}

/// Returns false if the records are refused. Of several calls, a later one could overtake one that
/// waits in an ingress WAL.
fn produce_in_one_call(server: &str, topic: &str, records: &[Record]) -> bool {
    let servers = server.split(',').map(String::from).collect();
    let topic = topic.to_owned();
    let records = records.to_vec();

    with_client(servers, async move |client| {
        match client.produce_once(&topic, &records, None).await {
            Ok(results) if results.iter().all(Result::is_ok) => true,
            Ok(results) => {
                assert!(results.iter().all(Result::is_err), "{results:?}");
                false
            }
            Err(error) => {
                assert!(!error.outcome_unknown(), "{error}");
                false
            }
        }
    })
}

/// A record that was produced.
struct Job {
    /// No record takes more of the disk, with its share of padding and of segment headers.
    most_bytes: u64,
    sent: Instant,
    /// It was acked.
    is_done: bool,
}

/// A topic of one partition with drawn settings, and all that was produced to it.
struct Topic {
    name: String,
    limit_bytes: Option<u64>,
    age: Option<Duration>,
    /// Settings that are altered after the first records.
    settings: String,
    has_ids: bool,
    jobs: Vec<Job>,
}

impl Topic {
    fn create(server: &str, name: String, rng: &mut StdRng) -> Self {
        let limit_bytes = *[None, Some(MIB / 2), Some(MIB), Some(MIB)]
            .choose(rng)
            .unwrap();
        let age = [None, None, Some(15), Some(3_600)]
            .choose(rng)
            .unwrap()
            .map(Duration::from_secs);

        let mut settings = "--accept-loss".to_owned();
        settings.extend(limit_bytes.map(|bytes| format!(" --retention-bytes {bytes}B")));
        settings.extend(age.map(|age| format!(" --retention-ms {}ms", age.as_millis())));
        let others = [
            " --delete-acked",
            " --dedup-until-done",
            " --max-deliveries 9 --dead-letter t",
        ];
        settings.extend(others.into_iter().filter(|_| rng.random()));

        let ordered = if rng.random() { " --ordered" } else { "" };
        run(
            server,
            &format!("topic create {name} --partitions 1 --dedup-window 1s{ordered}"),
        );
        if ordered.is_empty() && rng.random() {
            run(
                server,
                &format!("topic create {name}-child --partitions 1 --parent {name}"),
            );
        }

        println!("{name}:{ordered} {settings}");
        Self {
            name,
            limit_bytes,
            age,
            settings,
            has_ids: rng.random(),
            jobs: Vec::new(),
        }
    }

    fn partition(&self, server: &str) -> serde_json::Value {
        crate::described(server, &self.name)["partitions"][0].take()
    }

    /// Each value begins with its offset.
    fn produce(&mut self, server: &str, count: usize, bytes: usize, is_delayed: bool) {
        let records = (self.jobs.len()..).take(count).map(|n| {
            let value = format!("{n} {}", ".".repeat(bytes));
            let mut record = Record::new(value).key(n.to_string());
            if self.has_ids {
                record = record.dedup_id(n.to_string());
            }
            // A delay must be shorter than the retention.
            if is_delayed && self.age.is_none_or(|age| age.as_secs() > 1_800) {
                record = record.delay(Duration::from_secs(1_800));
            }
            record
        });
        let records: Vec<_> = records.collect();

        let sent = Instant::now();
        wait_for("they are accepted", || {
            produce_in_one_call(server, &self.name, &records).then_some(())
        });

        let job = |_| Job {
            most_bytes: bytes as u64 + (8 << 10),
            sent,
            is_done: false,
        };
        self.jobs.extend((0..count).map(job));
        wait_for("they are appended", || {
            (self.partition(server)["hwm"] == self.jobs.len()).then_some(())
        });
    }

    fn offsets(&self, server: &str, command: &str) -> BTreeSet<usize> {
        let offset = |line: &str| line.split(' ').next().unwrap().parse().unwrap();
        run(server, &command.replace('T', &self.name))
            .lines()
            .map(offset)
            .collect()
    }

    /// Leaves a few small jobs among and behind large ones that are acked.
    fn work(&mut self, server: &str, rng: &mut StdRng) {
        for _ in 0..rng.random_range(1..=2) {
            let count = rng.random_range(1..=14);
            self.produce(server, count, 100 << 10, false);
            self.produce(server, rng.random_range(1..=3), 10, rng.random());
            for offset in self.offsets(server, &format!("consume T --count {count}")) {
                self.jobs[offset].is_done = true;
            }
        }
    }

    /// Adds records, applies the settings, and then perhaps trims or moves the partition.
    fn play(&mut self, server: &str, rng: &mut StdRng) {
        self.work(server, rng);
        run(
            server,
            &format!("topic alter {} {}", self.name, self.settings),
        );
        match rng.random_range(0..4) {
            0 => _ = ok(server, &["topic", "trim", &self.name]),
            1 => {}
            _ if self.partition(server)["owner"] == "n1" => self.move_to(server, "n2"),
            _ => self.move_to(server, "n1"),
        }
    }

    fn move_to(&self, server: &str, id: &str) {
        wait_for("the partition has moved", || {
            let now = self.partition(server);
            if now["owner"] != id && now["target"] == "" {
                // Refused while the node still has an old copy.
                let _ = narad(
                    server,
                    &["cluster", "move", &format!("{}/0", self.name), "--to", id],
                )
                .output();
            }
            (now["owner"] == id && now["known"] == true).then_some(())
        });
    }

    /// Demands a cause for every unfinished job that is gone, and returns how many are gone and
    /// left.
    fn audit(&self, server: &str) -> [usize; 2] {
        let left = self.offsets(server, "replay T");
        let mut counts = [0, 0];
        for (offset, job) in self.jobs.iter().enumerate().filter(|(_, job)| !job.is_done) {
            let newer: u64 = self.jobs[offset + 1..]
                .iter()
                .map(|job| job.most_bytes)
                .sum();
            let has_cause = self.limit_bytes.is_some_and(|limit| newer >= limit)
                || self.age.is_some_and(|age| job.sent.elapsed() >= age);
            assert!(
                has_cause || left.contains(&offset),
                "{}: {offset} is gone",
                self.name
            );
            counts[usize::from(left.contains(&offset))] += 1;
        }
        counts
    }
}

#[test]
fn every_job_that_is_gone_has_a_cause_whatever_the_settings_moves_restarts_and_trims() {
    let given = std::env::var("NARAD_TEST_SEED").ok();
    let seed = given.map_or(1, |seed| seed.parse().unwrap());
    println!("NARAD_TEST_SEED={seed}");

    let mut cluster = sweeping_founders("retention-causes", 2);
    let rng = &mut StdRng::seed_from_u64(seed);
    let server = &with_witness(&mut cluster);
    let topics = (0..8).map(|n| Topic::create(server, format!("t{n}"), rng));
    let mut topics: Vec<_> = topics.collect();
    let mut counts = Vec::new();

    for round in 0..2 {
        std::thread::scope(|all| {
            for topic in &mut topics {
                let mut rng = StdRng::from_rng(rng);
                all.spawn(move || topic.play(server, &mut rng));
            }
        });

        let node = &mut cluster.nodes[round];
        match rng.random() {
            true => node.kill(),
            false => assert!(node.stop().success()),
        }
        node.start_ready();

        std::thread::scope(|both| {
            both.spawn(|| wait_retention(server, "n1"));
            wait_retention(server, "n2");
        });
        counts = topics.iter().map(|topic| topic.audit(server)).collect();
    }

    let compacted = cluster
        .nodes
        .iter()
        .map(|node| node.metric("narad_compaction_freed_bytes_total"));
    println!(
        "gone and left: {counts:?}; compacted: {:?}",
        compacted.collect::<Vec<_>>()
    );
    assert!(counts.iter().any(|[_, left]| *left > 0));
}
