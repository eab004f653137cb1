//! A node holds no more after ten times as many operations.
//!
//! Each test repeats an operation, counts what both nodes hold, and repeats it ten times as often.
//! The counts must then return to within half an allocation for each operation. A leak is for ever,
//! so the tests wait for caches and timers to end.

use crate::client::{ask, eventually, leases, only_if, text, topic, with_client};
use crate::support::{Cluster, Node, PATIENCE, sweeping_founders};
use crate::{run, with_topic};
use futures::future::{join_all, select};
use narad_core::ids::PartitionIndex;
use narad_wire::client::Client;
use narad_wire::client::calls::Settle;
use narad_wire::error::ErrorCode;
use std::io::Write;
use std::net::TcpStream;
use std::pin::pin;
use std::time::{Duration, Instant};

/// Buffers grow to their largest use, which varies by so much.
const SPARE_BYTES: u64 = 256 << 10;
/// A node may open one more connection to its peer for each of its executors, and accept as many.
const SPARE_DESCRIPTORS: usize = 8;
/// A source keeps a thread for each idle connection of a mover.
const SPARE_THREADS: usize = 4;
/// The kernel picks a shard for each connection, and a shard opens its WAL at its first job. With
/// so many clients, both shards have done that before the first count.
const CLIENTS: u64 = 10;

#[derive(Clone, Copy, Debug)]
struct Held {
    blocks: u64,
    bytes: u64,
    descriptors: usize,
    threads: usize,
}

impl Held {
    fn by(node: &Node) -> Self {
        let list = |name| {
            std::fs::read_dir(format!("/proc/{}/{name}", node.pid()))
                .unwrap()
                .flatten()
        };
        // The kernel starts and ends the workers of io_uring as it likes.
        let names = list("task").filter_map(|task| std::fs::read(task.path().join("comm")).ok());

        Self {
            blocks: node.metric("live_blocks").unwrap(),
            bytes: node.metric("live_bytes").unwrap(),
            descriptors: list("fd").count(),
            threads: names.filter(|name| !name.starts_with(b"iou-")).count(),
        }
    }

    fn is_level_with(self, before: Self, operations: u64) -> bool {
        self.blocks <= before.blocks + operations / 2
            && self.bytes <= before.bytes + SPARE_BYTES
            && self.descriptors <= before.descriptors + SPARE_DESCRIPTORS
            && self.threads <= before.threads + SPARE_THREADS
    }
}

/// Two nodes, of which n1 owns the topic `t`.
fn two_nodes(name: &str) -> Cluster {
    let mut cluster = sweeping_founders(name, 2);
    for node in &mut cluster.nodes {
        node.env.push(("NARAD_SHOW".into(), "allocations".into()));
        // A node keeps its last thousand lines for bug reports.
        node.env
            .push(("NARAD_LOG".into(), "error,audit=off".into()));
        node.set_all(&["--cache-bytes=0", "--shards=2", "--snapshot-entries=32"]);
    }

    let server = with_topic(&mut cluster);
    run(&server, "produce t --count 1 --size 1");
    run(&server, "consume t --follow --count 1");
    cluster
}

fn assert_level(cluster: &Cluster, count: u64, mut repeat: impl FnMut(u64)) {
    repeat(count);
    let before = Vec::from_iter(cluster.nodes.iter().map(Held::by));
    repeat(10 * count);

    let began = Instant::now();
    for (node, before) in cluster.nodes.iter().zip(before) {
        loop {
            let after = Held::by(node);
            if after.is_level_with(before, 10 * count) {
                println!("{}: {before:?}, then {after:?}", node.id);
                break;
            }
            assert!(
                began.elapsed() < PATIENCE,
                "{}: {before:?}, then {after:?}",
                node.id
            );
            std::thread::sleep(Duration::from_millis(200));
        }
    }
}

/// As [`assert_level`], for an operation of a client of n2.
fn assert_calls_level(
    name: &str,
    count: u64,
    operation: impl AsyncFn(&Client) + Copy + Send + 'static,
) {
    let cluster = two_nodes(name);
    assert_level(&cluster, count, |times| {
        for _ in 0..CLIENTS {
            with_client(vec![cluster.nodes[1].addr()], async move |client| {
                for _ in 0..times / CLIENTS {
                    operation(&client).await;
                }
            });
        }
    });
}

async fn run_job(client: &Client, topic: &str) {
    eventually(async || client.produce_once(topic, &[text("job")], None).await).await;

    let poll = async || {
        let jobs = client.consume_once(topic, ask(10, 1_000)).await;
        only_if(jobs.unwrap_or_default(), |jobs| !jobs.is_empty())
    };
    let leases = leases(&eventually(poll).await);
    eventually(async || client.settle_once(topic, &leases, Settle::Ack).await).await;
}

#[test]
fn jobs_through_a_node_that_is_not_the_owner() {
    assert_calls_level("leaks-jobs", 100, async |client| run_job(client, "t").await);
}

#[test]
fn empty_and_cancelled_polls() {
    assert_calls_level("leaks-polls", 100, async |client| {
        let waiting = pin!(client.consume_once("t", ask(1, 20_000)));
        select(waiting, pin!(client.consume_once("t", ask(1, 0)))).await;
    });
}

#[test]
fn connections_that_end_with_and_without_a_waiting_poll() {
    let cluster = two_nodes("leaks-connections");
    let node = &cluster.nodes[1];

    assert_level(&cluster, 50, |times| {
        for _ in 0..times {
            let mut waiting = TcpStream::connect(node.http_addr()).unwrap();
            waiting
                .write_all(b"GET /v1/topics/t/consume?wait=20s HTTP/1.1\r\nHost: narad\r\n\r\n")
                .unwrap();
            node.http("GET", "/v1/topics/t/consume?wait=0s").unwrap();
        }

        let addrs = vec![node.addr()];
        with_client(addrs.clone(), async move |_| {
            for _ in 0..times {
                let client: Client = Client::new(addrs.clone());
                eventually(async || client.consume_once("t", ask(1, 0)).await).await;
                client.close().await;
            }
        });
    });
}

#[test]
fn topics_that_are_created_used_and_deleted() {
    assert_calls_level("leaks-topics", 30, async |client| {
        let name = format!("brief-{:08x}", rand::random::<u32>());
        topic(client, &name, 2, Default::default()).await;
        run_job(client, &name).await;
        eventually(async || match client.delete_topic(&name).await {
            Err(error) if error.code() == Some(ErrorCode::UnknownTopic) => Ok(()),
            outcome => outcome,
        })
        .await;
    });
}

#[test]
fn moves() {
    const PARTITIONS: u32 = 20;
    let cluster = two_nodes("leaks-moves");
    let server = cluster.nodes[0].addr();
    run(
        &server,
        &format!("topic create m --partitions {PARTITIONS}"),
    );
    crate::produce_everywhere(&server, "m", PARTITIONS, 1);

    let there_and_back = |moves: u64| {
        for _ in 0..moves / u64::from(2 * PARTITIONS) {
            for to in ["n1", "n2"] {
                with_client(vec![server.clone()], async move |client| {
                    gather(&client, to).await
                });
            }
        }
    };
    // A node remembers the last 64 moves that it has received.
    there_and_back(120);
    assert_level(&cluster, u64::from(2 * PARTITIONS), there_and_back);
}

async fn gather(client: &Client, to: &str) {
    eventually(async || {
        let topic = eventually(async || client.describe_topic("m").await).await;
        let mut elsewhere = topic.partitions;
        elsewhere.retain(|partition| partition.owner != to);

        // An order is refused while the node still has an old copy.
        let resting = elsewhere.iter().filter(|partition| partition.target != to);
        let orders =
            resting.map(|partition| client.move_to("m", PartitionIndex(partition.index), to));
        join_all(orders).await;
        only_if(elsewhere, Vec::is_empty)
    })
    .await;
}
