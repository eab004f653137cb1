//! A topic's `max_rate`, as its workers see it.

use crate::client::{ask, eventually, leases, one_node, only_if, text, with_client};
use crate::support::commands::run;
use crate::support::{Cluster, started, wait_for, wait_settled};
use narad_core::ids::PartitionIndex;
use narad_wire::client::Client;
use narad_wire::client::calls::Settle;
use narad_wire::view::Block;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

const WORKERS: usize = 4;
const PARTITIONS: u32 = 2;

async fn fill(client: &Client, partition: u32, count: usize) {
    // A consumer of a few records would read a large frame for them, which takes a debug build
    // longer than the burst lasts.
    for part in vec![text("job"); count].chunks(200) {
        let produced = client.produce_once("t", part, Some(PartitionIndex(partition)));
        assert!(produced.await.unwrap().iter().all(Result::is_ok));
    }
}

/// The records of one consume. Their leases began between the call and its answer.
struct Answer {
    between: Range<Instant>,
    records: usize,
}

/// Three nodes, a topic with a rate and a backlog in every partition, and its workers.
struct Stage {
    cluster: Cluster,
    per_s: usize,
    answers: Arc<Mutex<Vec<Answer>>>,
    is_over: Arc<AtomicBool>,
    workers: Vec<JoinHandle<()>>,
}

impl Stage {
    fn start(name: &str, per_s: usize, backlog_s: usize) -> Self {
        let cluster = started(name, 3, &[]);
        let addrs = cluster.addrs();
        run(
            &addrs[0],
            &format!("topic create t --partitions {PARTITIONS} --max-rate {per_s}/s"),
        );
        with_client(addrs.clone(), async move |client| {
            for partition in 0..PARTITIONS {
                fill(&client, partition, per_s * backlog_s / PARTITIONS as usize).await;
            }
        });

        let answers = Arc::<Mutex<Vec<_>>>::default();
        let is_over = Arc::new(AtomicBool::new(false));
        let start_worker = |index| {
            let mut addrs = addrs.clone();
            let answers = answers.clone();
            let is_over = is_over.clone();
            addrs.rotate_left(index % 3);
            let work = async move |client: Client| {
                while !is_over.load(Ordering::Relaxed) {
                    let asked = Instant::now();
                    let got = client
                        .consume_once("t", ask(100, 1_000))
                        .await
                        .unwrap_or_default();
                    let between = asked..Instant::now();
                    let records = got.len();
                    if records > 0 {
                        answers.lock().unwrap().push(Answer { between, records });
                        // A lost ack only means that the record comes again.
                        let _ = client.settle_once("t", &leases(&got), Settle::Ack).await;
                    }
                }
            };
            std::thread::spawn(move || with_client(addrs, work))
        };

        Self {
            workers: (0..WORKERS).map(start_worker).collect(),
            cluster,
            per_s,
            answers,
            is_over,
        }
    }

    fn delivered(&self) -> usize {
        self.answers
            .lock()
            .unwrap()
            .iter()
            .map(|answer| answer.records)
            .sum()
    }

    fn await_deliveries_of(&self, ms: usize) {
        let wanted = self.delivered() + self.per_s * ms / 1_000;
        wait_for("deliveries", || (self.delivered() >= wanted).then_some(()));
    }

    fn owner(&self) -> String {
        with_client(self.cluster.addrs(), async |client| {
            let topic = eventually(async || client.describe_topic("t").await).await;
            topic.partitions[0].owner.clone()
        })
    }

    fn restart_owner(&mut self) {
        let owner = self.owner();
        self.cluster.node(&owner).restart();
        self.cluster.wait_ready();
    }

    fn move_partition(&mut self) {
        let owner = self.owner();
        let to = self
            .cluster
            .ids()
            .into_iter()
            .find(|id| *id != owner)
            .unwrap();
        let target = self.cluster.node(&to);
        run(&target.addr(), &format!("cluster move t/0 --to {to}"));
        wait_for("the handover", || {
            (target.metric("narad_handovers_answered_total")? == 1).then_some(())
        });
    }

    /// Stops the workers, and checks the bound for every time from a call to a later answer.
    fn finish(self) {
        self.is_over.store(true, Ordering::Relaxed);
        self.workers
            .into_iter()
            .for_each(|worker| worker.join().unwrap());

        let mut answers = self.answers.lock().unwrap();
        answers.sort_by_key(|answer| answer.between.end);
        let burst = (self.per_s / 10).max(PARTITIONS as usize);
        let mut most_ahead = f64::MIN;

        for (first, from) in answers
            .iter()
            .map(|answer| answer.between.start)
            .enumerate()
        {
            let earliest = answers[..first].partition_point(|answer| answer.between.end < from);
            let mut records = 0;
            for answer in answers[earliest..]
                .iter()
                .filter(|answer| answer.between.start >= from)
            {
                records += answer.records;
                // Nodes count time in whole ms.
                let time = answer.between.end - from + Duration::from_millis(1);
                let ahead = records as f64 - self.per_s as f64 * time.as_secs_f64();
                assert!(ahead <= burst as f64, "{records} deliveries in {time:?}");
                most_ahead = most_ahead.max(ahead);
            }
        }

        eprintln!(
            "{}/s: at most {most_ahead:.1} ahead of the rate; the burst is {burst}",
            self.per_s
        );
    }
}

#[test]
fn four_workers_stay_within_the_rate_through_an_alter_a_restart_and_a_move() {
    let mut stage = Stage::start("rate-bound", 200, 120);
    stage.await_deliveries_of(300);
    run(
        &stage.cluster.nodes[0].addr(),
        "topic alter t --max-rate 200/s --retry-backoff 1s",
    );
    stage.await_deliveries_of(300);
    stage.restart_owner();
    stage.await_deliveries_of(300);
    stage.move_partition();
    stage.await_deliveries_of(300);
    stage.finish();
}

#[test]
fn records_beyond_the_rate_are_blocked_until_a_token_wakes_a_poll_and_a_redrive_needs_none() {
    let (cluster, addrs) = one_node("rate-blocked", &[]);
    let server = addrs[0].clone();
    run(&server, "topic create t --max-rate 1/h --visibility-ms 1h");
    with_client(addrs, async move |client| {
        fill(&client, 0, 9).await;

        let blocked = async || {
            let backlog = client.describe_topic("t").await.unwrap().partitions[0].backlog;
            only_if((backlog.blocked, backlog.blocked_by), |found| {
                *found == (9, Some(Block::Rate))
            })
        };
        eventually(blocked).await;

        let moved = client.consume_to_redrive("t", ask(3, 0)).await.unwrap();
        assert_eq!(moved.len(), 3);
        assert_eq!(client.consume_once("t", ask(9, 0)).await.unwrap(), []);

        run(&server, "topic alter t --max-rate 10/s");
        for _ in 0..4 {
            assert_eq!(
                client
                    .consume_once("t", ask(9, 30_000))
                    .await
                    .unwrap()
                    .len(),
                1
            );
        }

        run(&server, "topic alter t --max-rate off");
        assert_eq!(client.consume_once("t", ask(9, 0)).await.unwrap().len(), 2);
    });

    assert_eq!(
        cluster.nodes[0].metric("narad_shard_missed_wakeups_total"),
        Some(0)
    );
}

/// These compare with the clock, so they need a quiet machine.
mod long {
    use super::*;

    fn workers_get_the_rate(per_s: usize, measured: Duration) {
        let backlog_s = 3 * measured.as_secs() as usize + 45;
        let mut stage = Stage::start(&format!("rate-long-{per_s}"), per_s, backlog_s);
        let measure = |stage: &Stage, when: &str| {
            stage.await_deliveries_of(2_000);
            let began = Instant::now();
            let before = stage.delivered();
            std::thread::sleep(measured);
            let part =
                (stage.delivered() - before) as f64 / began.elapsed().as_secs_f64() / per_s as f64;
            eprintln!("{per_s}/s, {when}: {part:.3} of the rate");
            part
        };
        let first = measure(&stage, "at first");
        stage.restart_owner();
        let restarted = measure(&stage, "after a restart");
        stage.move_partition();
        let moved = measure(&stage, "after a move");
        stage.finish();
        assert!(first.min(restarted).min(moved) >= 0.95);
    }

    #[test]
    #[ignore = "takes long: scripts/long.sh runs it"]
    fn workers_get_nearly_all_of_5_a_second() {
        workers_get_the_rate(5, Duration::from_secs(20));
    }

    #[test]
    #[ignore = "takes long: scripts/long.sh runs it"]
    fn workers_get_nearly_all_of_2000_a_second() {
        workers_get_the_rate(2_000, Duration::from_secs(5));
    }
}

#[test]
fn one_batch_fills_every_partition_of_a_topic_with_a_rate() {
    let cluster = started("rate-spread", 3, &["--shards", "2"]);
    let addrs = cluster.addrs();
    run(&addrs[0], "topic create t --partitions 6");
    run(&addrs[0], "topic alter t --max-rate 5/s");
    with_client(addrs[..1].to_vec(), async move |client| {
        let produced = client.produce_once("t", &vec![text("job"); 60], None).await;
        assert!(produced.unwrap().iter().all(Result::is_ok));
        wait_settled(&addrs[0]);

        let partitions = client.describe_topic("t").await.unwrap().partitions;
        let ends = Vec::from_iter(partitions.iter().map(|partition| partition.hwm));
        assert_eq!(ends, [10; 6]);
    });
}
