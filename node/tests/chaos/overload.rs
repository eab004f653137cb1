//! More produces than a disk can write. Most tests hold the disk's flushes, so that the window
//! stays full for as long as they need.

use crate::disk::{Disk, Health, list, mount_all};
use crate::sandbox::{command, run, sandboxed, sleep_ms};
use crate::setup::{self, Client};
use crate::support::commands;
use crate::support::{Cluster, Node, PATIENCE, program, wait_for};
use futures::future::{join, join_all, join3, select};
use narad_launch::http;
use narad_wire::client::Record;
use narad_wire::client::calls::{ConsumeRequest, Settle};
use narad_wire::error::Subcode;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::pin::pin;
use std::time::{Duration, Instant};

/// Too large to pass a full window.
const JOB_BYTES: usize = 20_000;
const REFUSALS: &str = r#"narad_calls_total{call="Produce",outcome="busy""#;

/// Runs a test on nodes with two shards, whose topics are all on the first node. Only that one has
/// the disk.
fn with_disk(count: usize, test: impl FnOnce(&mut [Node], &Disk)) {
    sandboxed(|dir| {
        run(&mut command("ip link set lo up"));
        let disk = mount_all([dir.join("disk")].into_iter()).remove(0);
        let mut cluster = Cluster::try_new(program(), dir.join("nodes")).unwrap();
        let settings = ["--shards=2", "--disk-hung-after-ms=600000"];
        cluster.try_add_founders("n", 1, &settings).unwrap();
        cluster.nodes[0].set("--data-dir", disk.dir.join("data").to_str().unwrap());
        cluster.start_ready();

        let addr = cluster.nodes[0].addr();
        commands::run(&addr, "cluster pause");
        for (topic, more) in [("flood", ""), ("jobs", ""), ("steps", " --ordered")] {
            commands::run(&addr, &format!("topic create {topic} --partitions 1{more}"));
            let line = format!("produce {topic} --count 1 --size 10 --key k");
            commands::run(&addr, &line);
        }
        for number in 2..=count {
            let index = cluster.add(&format!("n{number}"), &[&format!("--join={addr}")]);
            cluster.nodes[index].start_ready();
        }

        // A node cannot end while its disk is held.
        let _release = Release(&disk);
        test(&mut cluster.nodes, &disk);
    });
}

struct Release<'a>(&'a Disk);

impl Drop for Release<'_> {
    fn drop(&mut self) {
        self.0.set(Health::Good);
    }
}

fn post(node: &Node, path: &str, headers: &str, body: &str) -> TcpStream {
    let mut stream = TcpStream::connect(node.http_addr()).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    let length = body.len();
    let head = format!("Host: n\r\nConnection: close\r\n{headers}Content-Length: {length}");
    write!(stream, "POST {path} HTTP/1.1\r\n{head}\r\n\r\n{body}").unwrap();
    stream
}

fn produce(node: &Node, topic: &str, headers: &str, bytes: usize) -> TcpStream {
    let path = format!("/v1/topics/{topic}/produce?key=k");
    post(node, &path, headers, &"x".repeat(bytes))
}

#[track_caller]
fn answers(mut call: TcpStream, parts: &[&str]) {
    let mut answer = String::new();
    call.read_to_string(&mut answer).unwrap();
    commands::says(&answer, parts);
}

fn waiting(node: &Node) -> u64 {
    node.metric("narad_waiting_produces").unwrap()
}

#[track_caller]
fn wait_until_waiting(node: &Node, count: u64) {
    wait_for("so many calls wait", || {
        (waiting(node) == count).then_some(())
    });
}

async fn until_waiting(node: &Node, count: u64) {
    until(|| waiting(node) == count).await;
}

async fn until(is_so: impl Fn() -> bool) {
    let began = Instant::now();
    while !is_so() {
        assert!(began.elapsed() < PATIENCE / 2, "waited too long");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

fn stored(node: &Node, topic: &str) -> usize {
    commands::run(&node.addr(), &format!("replay {topic} --json"))
        .lines()
        .count()
        - 1
}

/// Returns two plain calls. One has filled the window, and one waits.
fn fill_window(node: &Node, disk: &Disk) -> [TcpStream; 2] {
    // After a slow write, the shards keep out of the journal, which is about to stand still.
    disk.set(Health::Slow(50));
    for topic in ["flood", "jobs", "steps"] {
        answers(produce(node, topic, "", 10), &[" 202 "]);
    }

    disk.set(Health::Fading(0));
    let calls = [(); 2].map(|()| produce(node, "flood", "", (1 << 20) - 1));
    wait_until_waiting(node, 1);
    calls
}

fn client(node: &Node) -> Client {
    setup::with_deadline(&setup::client([node.addr()]), PATIENCE)
}

/// Returns the detail of a refusal.
async fn send(client: &Client, topic: &str, key: &str) -> Result<(), String> {
    let records = [Record::new(vec![b'x'; JOB_BYTES]).key(key)];
    match client.produce_once(topic, &records, None).await {
        Ok(mut outcomes) => outcomes.remove(0).map(drop).map_err(|fault| fault.detail),
        Err(error) => Err(error.into_fault().detail),
    }
}

#[test]
fn refused_and_abandoned_calls_store_nothing_and_plain_ones_wait() {
    with_disk(1, |nodes, disk| {
        let node = &nodes[0];
        let plain = fill_window(node, disk);

        let hasty = produce(node, "jobs", "Narad-Timeout-Ms: 1000\r\n", JOB_BYTES);
        answers(
            hasty,
            &["busy", Subcode::DiskOverloaded.as_str(), "Retry-After"],
        );
        assert_eq!(node.metric("narad_disk_overloaded"), Some(1));
        for typo in ["1s", "0", "-1", "", "4294967296"] {
            let call = produce(node, "jobs", &format!("Narad-Timeout-Ms: {typo}\r\n"), 10);
            answers(call, &[" 400 ", "Narad-Timeout-Ms"]);
        }

        let form = "Content-Type: application/x-www-form-urlencoded\r\n";
        let message = format!(
            "Action=SendMessage&QueueUrl=jobs&MessageBody={}",
            "x".repeat(JOB_BYTES)
        );
        let abandoned = [
            produce(node, "jobs", "", JOB_BYTES),
            post(node, "/", form, &message),
        ];
        wait_until_waiting(node, 3);
        drop(abandoned);
        wait_until_waiting(node, 1);

        // If this one had to wait, it would be refused before the next.
        let quiet = produce(node, "steps", "Narad-Timeout-Ms: 3000\r\n", 100);
        let by_rpc = setup::block_on(async {
            send(
                &setup::with_deadline(&client(node), Duration::from_secs(10)),
                "jobs",
                "k",
            )
            .await
        });
        assert!(by_rpc.is_err());
        wait_until_waiting(node, 1);

        disk.set(Health::Good);
        for call in plain.into_iter().chain([quiet]) {
            answers(call, &[" 202 "]);
        }
        assert_eq!(
            ["flood", "jobs", "steps"].map(|topic| stored(node, topic)),
            [3, 1, 2]
        );

        wait_for("the overload ends", || {
            node.log().contains("the disk keeps up again").then_some(())
        });
        assert_eq!(node.log().matches("the disk is overloaded").count(), 1);
        assert_eq!(node.metric("narad_disk_overloaded"), Some(0));
    });
}

#[test]
fn waiting_calls_keep_their_order_and_hold_up_no_ack() {
    const CALLS: u64 = 200;
    with_disk(1, |nodes, disk| {
        let node = &nodes[0];
        setup::block_on(async {
            let client = client(node);
            let one = ConsumeRequest {
                max_records: 1,
                max_bytes: 1 << 20,
                wait_ms: 60_000,
                visibility_ms: 600_000,
                local_only: false,
            };
            let lease = client.consume_once("jobs", one).await.unwrap()[0].lease;
            let _plain = fill_window(node, disk);

            let keys = Vec::from_iter((0..CALLS).map(|number| format!("key-{number}-")));
            let calls = join_all(keys.iter().map(|key| send(&client, "steps", key)));
            let acking = async {
                until_waiting(node, 1 + CALLS).await;
                let mut acked = client
                    .settle_once("jobs", &[lease], Settle::Ack)
                    .await
                    .unwrap();
                acked.remove(0).unwrap();
                disk.set(Health::Good);
            };
            assert!(join(calls, acking).await.0.iter().all(Result::is_ok));

            let replayed = commands::run(&node.addr(), "replay steps --json");
            assert_eq!(replayed.lines().count(), 2 + keys.len());
            assert!(
                replayed
                    .lines()
                    .skip(2)
                    .zip(&keys)
                    .all(|(line, key)| line.contains(key))
            );
        });
    });
}

#[test]
fn nothing_overtakes_an_unstored_record_of_its_key() {
    with_disk(1, |nodes, disk| {
        let node = &nodes[0];
        let _plain = fill_window(node, disk);
        setup::block_on(async {
            let client = &client(node);
            client.list_topics().await.unwrap();

            let first = send(client, "steps", "key-a");
            let second = send(client, "steps", "key-a");
            let other = send(client, "steps", "key-b");

            // The first call is abandoned once the others wait behind it.
            let abandoning = async {
                select(pin!(first), pin!(until_waiting(node, 4))).await;
                until(|| node.metric(REFUSALS) >= Some(1)).await;
                disk.set(Health::Good);
            };
            assert_eq!(join3(abandoning, second, other).await, ((), Ok(()), Ok(())));
        });

        // Only the second call was refused, and its client has sent it anew.
        assert_eq!(node.metric(REFUSALS), Some(1));
        let replayed = commands::run(&node.addr(), "replay steps --json");
        let is_of_a = replayed.lines().skip(2).map(|line| line.contains("key-a"));
        assert_eq!(Vec::from_iter(is_of_a), [false, true]);
    });
}

#[test]
fn an_owner_refuses_forwarded_records_in_time_and_takes_all_from_a_wal() {
    with_disk(2, |nodes, disk| {
        let _plain = fill_window(&nodes[0], disk);

        // This goes to the owner as an RPC call that names no timeout.
        let began = Instant::now();
        let plain = produce(&nodes[1], "steps", "", JOB_BYTES);
        answers(produce(&nodes[1], "jobs", "", JOB_BYTES), &[" 202 "]);
        answers(plain, &[Subcode::DiskOverloaded.as_str()]);
        assert!(began.elapsed() > Duration::from_millis(7_990));

        let hasty = produce(&nodes[1], "steps", "Narad-Timeout-Ms: 1000\r\n", JOB_BYTES);
        answers(hasty, &[Subcode::DiskOverloaded.as_str()]);

        disk.set(Health::Good);
        wait_for("the WAL delivers", || {
            (stored(&nodes[0], "jobs") == 2).then_some(())
        });
        assert_eq!(stored(&nodes[0], "steps"), 1);
    });
}

#[test]
fn a_waiting_call_is_refused_when_the_disk_is_declared_hung() {
    with_disk(1, |nodes, disk| {
        nodes[0].set("--disk-hung-after-ms", "5000");
        nodes[0].restart();
        let node = &nodes[0];
        disk.set(Health::Slow(50));
        answers(produce(node, "flood", "", 10), &[" 202 "]);

        // One call fills the window and stays unanswered. It may be either of them.
        disk.set(Health::Fading(0));
        let calls = [(); 2].map(|()| produce(node, "flood", "", (1 << 20) - 1));
        for call in &calls {
            call.set_nonblocking(true).unwrap();
        }
        let refused = wait_for("a refusal", || {
            calls.iter().find(|call| call.peek(&mut [0]).is_ok())
        });

        refused.set_nonblocking(false).unwrap();
        answers(refused.try_clone().unwrap(), &[" 503 ", "disk hangs"]);
    });
}

#[test]
fn a_shard_does_not_sleep_in_the_journal() {
    with_disk(1, |nodes, disk| {
        let node = &nodes[0];
        commands::run(&node.addr(), "topic create wide --partitions 12");
        let addr = node.http_addr();
        let body = "x".repeat(200_000);
        let write = |partition| {
            let call = format!("POST /v1/topics/wide/produce?partition={partition}");
            assert_eq!(http::request(&addr, None, &call, "", &body).unwrap().0, 202);
        };
        (0..12).for_each(write);
        disk.set(Health::SlowWrites(20));
        (0..12).for_each(write);

        let read = |path| std::fs::read_to_string(path).unwrap_or_default();
        let mut shards = list(format!("/proc/{}/task", node.pid()).as_ref());
        shards.retain(|task| read(task.join("comm")).contains("shard"));
        assert!(!shards.is_empty());

        let mut looks = Vec::new();
        std::thread::scope(|scope| {
            let writer = |partition| {
                scope.spawn(move || {
                    for _ in 0..6 {
                        write(partition);
                        sleep_ms(30 * partition);
                    }
                })
            };
            let writers = Vec::from_iter((0..12).map(writer));
            while !writers.iter().all(|writer| writer.is_finished()) {
                looks.push(
                    shards
                        .iter()
                        .any(|task| read(task.join("wchan")).contains("get_write_access")),
                );
                sleep_ms(5);
            }
        });

        let asleep = looks.iter().filter(|is_asleep| **is_asleep).count();
        assert!(asleep * 100 <= looks.len(), "{asleep} of {}", looks.len());
    });
}
