//! A client for tests, on an executor of its own, and the clusters that most tests want.
//!
//! Invariants: records of tests are text; whatever waits has a generous bound.
#![allow(
    dead_code,
    unreachable_pub,
    reason = "each test binary uses its own part"
)]

use crate::support::{Cluster, PATIENCE, no_nodes, started, watchdog};
use futures::future::{LocalBoxFuture, select};
use glommio::{LocalExecutorBuilder, Placement};
use narad_core::ids::{Offset, PartitionIndex, WallMs};
use narad_wire::client::calls::{ConsumeRequest, ReplayRequest, Settle};
use narad_wire::client::{Client, Delivery, Lease, Settings};
use narad_wire::convert::Record;
use narad_wire::error::ErrorCode;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::time::Instant;

/// Runs a client on an executor of its own.
pub fn with_client<T: Send + 'static, F: Future<Output = T> + 'static>(
    addrs: Vec<String>,
    work: impl FnOnce(Client) -> F + Send + 'static,
) -> T {
    // Boxed, so that the executor is compiled once and not for every caller.
    let (answer, result) = std::sync::mpsc::channel();
    on_executor(
        addrs,
        Box::new(|client| Box::pin(async move { answer.send(work(client).await).unwrap() })),
    );
    result.try_recv().expect("the work has ended")
}

type Work = Box<dyn FnOnce(Client) -> LocalBoxFuture<'static, ()> + Send>;

fn on_executor(addrs: Vec<String>, work: Work) {
    let run = async move || {
        let client = Client::new(addrs);
        select(
            work(client.clone()),
            Box::pin(watchdog(glommio::timer::sleep)),
        )
        .await;
        client.close().await;
    };
    let executor = LocalExecutorBuilder::new(Placement::Unbound).spawn(run);
    executor.unwrap().join().expect("the work ends");
}

/// Repeats an attempt until it succeeds. At the deadline the test fails with the last error.
#[track_caller]
pub fn eventually<T, E: Debug>(
    mut attempt: impl AsyncFnMut() -> Result<T, E>,
) -> impl Future<Output = T> {
    let until = Instant::now() + PATIENCE;
    let place = std::panic::Location::caller();
    async move {
        loop {
            match attempt().await {
                Ok(value) => return value,
                Err(error) => assert!(Instant::now() < until, "{place}: still {error:?}"),
            }
            glommio::timer::sleep(narad_launch::LOOK_EVERY).await;
        }
    }
}

/// Turns a state that is not as wanted into an error for [`eventually`].
pub fn only_if<T>(state: T, is_so: impl Fn(&T) -> bool) -> Result<T, T> {
    if is_so(&state) { Ok(state) } else { Err(state) }
}

pub fn one_node(name: &str, more: &[&str]) -> (Cluster, Vec<String>) {
    let cluster = started(name, 1, more);
    let addrs = vec![cluster.nodes[0].addr()];
    (cluster, addrs)
}

pub fn three_nodes(name: &str) -> (Cluster, Vec<String>) {
    with_three_nodes(no_nodes(name))
}

/// Starts three founders with two shards each, in a cluster that has no nodes yet.
pub fn with_three_nodes(mut cluster: Cluster) -> (Cluster, Vec<String>) {
    cluster.try_add_founders("n", 3, &["--shards=2"]).unwrap();
    cluster.start_ready();
    cluster.leader();
    let addrs = cluster.addrs();
    (cluster, addrs)
}

pub async fn topic(client: &Client, name: &str, partitions: u32, settings: Settings) {
    // Founders register one after the other.
    let create = async || match client.create_topic(name, partitions, None, &settings).await {
        Err(error) if error.code() == Some(ErrorCode::TopicExists) => Ok(()),
        made => made.map(|topic| assert_eq!(topic.partitions.len(), partitions as usize)),
    };
    eventually(create).await;
}

pub fn text(value: &str) -> Record {
    Record::new(value.as_bytes().to_vec())
}

pub fn ask(max_records: u32, wait_ms: u32) -> ConsumeRequest {
    ConsumeRequest {
        max_records,
        max_bytes: 1 << 20,
        wait_ms,
        visibility_ms: 0,
        local_only: false,
    }
}

/// A replay from this offset to the partition's end.
pub fn replay_from(partition: u32, from: u64, max_records: u32) -> ReplayRequest {
    ReplayRequest {
        partition: PartitionIndex(partition),
        from: Offset(from),
        from_time: WallMs(0),
        to: Offset(u64::MAX),
        max_records,
        max_bytes: 2 << 20,
    }
}

/// The values that a partition shows.
pub async fn content(client: &Client, topic: &str, partition: u32) -> Vec<String> {
    let mut values = Vec::new();
    let mut from = 0;
    loop {
        let read = async || {
            client
                .replay_once(topic, replay_from(partition, from, 2_000))
                .await
        };
        let batch = eventually(read).await;
        if batch.records.is_empty() {
            return values;
        }
        from = batch.next.0;
        values.extend(
            batch
                .records
                .into_iter()
                .map(|stored| String::from_utf8(stored.record.value).unwrap()),
        );
    }
}

pub fn leases(got: &[Delivery]) -> Vec<Lease> {
    got.iter().map(|delivery| delivery.lease).collect()
}

pub fn value(delivery: &Delivery) -> String {
    String::from_utf8(delivery.record.value.clone()).expect("the tests write text")
}

/// Consumes and acks until `wanted` are all seen; gives back how often each was.
pub async fn drain(
    client: &Client,
    topic: &str,
    wanted: &BTreeSet<String>,
) -> BTreeMap<String, usize> {
    let until = Instant::now() + PATIENCE;
    let mut seen = BTreeMap::new();
    while !wanted.iter().all(|value| seen.contains_key(value)) {
        let left: Vec<_> = wanted
            .iter()
            .filter(|value| !seen.contains_key(*value))
            .take(5)
            .collect();
        assert!(Instant::now() < until, "not delivered: {left:?}");

        let got = match client.consume_once(topic, ask(500, 1_000)).await {
            Ok(got) => got,
            Err(error) => {
                assert!(error.is_transient(), "{error}");
                continue;
            }
        };

        for delivery in &got {
            *seen.entry(value(delivery)).or_insert(0) += 1;
        }
        if !got.is_empty() {
            // A stale lease only means that the record comes again.
            let _ = client.settle_once(topic, &leases(&got), Settle::Ack).await;
        }
    }
    seen
}
