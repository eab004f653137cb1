//! Calls with many keys, which share their appends.

use crate::client::{one_node, replay_from, topic, with_client};
use crate::disk::metric;
use crate::support::{PATIENCE, wait_settled};
use futures::future::join_all;
use narad_core::routing::partition_for_key;
use narad_wire::build_view;
use narad_wire::client::Stored;
use narad_wire::client::calls::{self};
use narad_wire::client::{Client, Produced, Record, Settings};
use narad_wire::error::{ErrorCode, WireFault};
use narad_wire::rpc;
use narad_wire::runtime::Glommio;

const PARTITIONS: u32 = 8;
const LIMIT_BYTES: usize = 20_000;

type Outcomes = Vec<Result<Stored, WireFault>>;

/// `count` records whose values tell their call, with this many keys in rotation.
fn call(number: usize, count: usize, keys: usize, bytes: usize) -> Vec<Record> {
    let record = |nth| {
        let mut record =
            Record::new(format!("{:-<bytes$}", format!("{number}.{nth}")).into_bytes());
        record.key = Some(format!("key {}", (number + nth) % keys).into_bytes());
        record
    };
    (0..count).map(record).collect()
}

/// Makes the topic and opens its logs.
async fn prepare(client: &Client, addr: &str) {
    let settings = build_view!(Settings {
        max_record_bytes: LIMIT_BYTES as u32,
    });
    topic(client, "t", PARTITIONS, settings).await;
    let mut records = call(0, 200, 200, 10);
    // The first header of a cluster waits for a change of its metadata.
    records[0] = records[0].clone().header("call", "first");
    let first = at_once(addr, &[records]).await;
    assert!(first[0].iter().all(Result::is_ok));
    wait_settled(addr);
}

/// Sends the calls over one connection, a hundred at a time: beyond 128, a node queues them and
/// keeps no order.
async fn at_once(addr: &str, all: &[Vec<Record>]) -> Vec<Outcomes> {
    let node = rpc::connect(addr, PATIENCE).await.unwrap();
    let send = async |records: &Vec<Record>| {
        let records = records.iter().map(Record::as_ref);
        let outcomes = calls::produce(&Glommio, &node, PATIENCE, "t", records, None);
        outcomes.await.unwrap()
    };
    let mut outcomes = Vec::new();
    for together in all.chunks(100) {
        outcomes.extend(join_all(together.iter().map(&send)).await);
    }
    outcomes
}

async fn stored(client: &Client, partition: u32) -> Vec<Record> {
    let mut records = Vec::new();
    loop {
        let ask = replay_from(partition, records.len() as u64, 1_000);
        let read = client.replay_once("t", ask).await.unwrap().records;
        if read.is_empty() {
            return records;
        }
        records.extend(read.into_iter().map(|stored| stored.record));
    }
}

/// Each record is where its call was told, right behind the one that was sent to its partition
/// before it.
async fn check(client: &Client, all: &[Vec<Record>], outcomes: Vec<Outcomes>) {
    let logs = join_all((0..PARTITIONS).map(|partition| stored(client, partition))).await;
    let mut last = [None; PARTITIONS as usize];
    for (records, outcomes) in all.iter().zip(outcomes) {
        assert_eq!(records.len(), outcomes.len());
        for (record, outcome) in records.iter().zip(outcomes) {
            if record.value.len() > LIMIT_BYTES {
                assert_eq!(outcome.unwrap_err().code, ErrorCode::TooLarge);
                continue;
            }

            let outcome = outcome.map(|stored| stored.place);
            let Ok(Produced::Committed { partition, offset }) = outcome else {
                panic!("{outcome:?}");
            };
            let home = partition_for_key(record.key.as_ref().unwrap(), PARTITIONS);
            assert_eq!(partition, home);

            let partition = partition.0 as usize;
            let offset = offset.0 as usize;
            let found = &logs[partition][offset];
            assert_eq!(
                (&found.value, &found.extras),
                (&record.value, &record.extras)
            );

            let before = last[partition].replace(offset);
            assert!(
                before.is_none_or(|before| before + 1 == offset),
                "{before:?} {offset}"
            );
        }
    }

    for (log, last) in logs.iter().zip(last) {
        assert!(last.is_none_or(|last| last + 1 == log.len()));
    }
}

#[test]
fn calls_that_wait_together_share_their_appends_also_beside_a_refused_record() {
    const CALLS: usize = 400;
    let (cluster, addrs) = one_node("data-rounds", &["--shards=2"]);
    with_client(addrs.clone(), async move |client| {
        prepare(&client, &addrs[0]).await;
        let mut all: Vec<_> = (0..CALLS).map(|n| call(n, 30, 1_000, 10)).collect();
        for records in all.iter_mut().step_by(25) {
            records[0].value.resize(LIMIT_BYTES + 1, 0);
        }
        check(&client, &all, at_once(&addrs[0], &all).await).await;
    });
    // Call by call, nearly each has an append for each partition.
    let appends = metric(&cluster.nodes[0], "narad_commit_seconds_count") as usize;
    assert!(
        (1..CALLS * PARTITIONS as usize / 2).contains(&appends),
        "{appends}"
    );
}

#[test]
fn calls_of_every_kind_keep_their_order_and_their_own_outcomes() {
    for shards in ["--shards=1", "--shards=2"] {
        let (_cluster, addrs) = one_node("data-round-order", &[shards]);
        with_client(addrs.clone(), async move |client| {
            prepare(&client, &addrs[0]).await;
            let kinds = (0..300).map(|n| {
                let mut records = call(n, if n % 7 == 6 { 1 } else { 20 }, 50, 10);
                match n % 23 {
                    5 => records[0].value.resize(LIMIT_BYTES + 1, 0),
                    13 => records[0] = records[0].clone().header("call", n.to_string()),
                    _ => {}
                }
                records
            });
            // One key takes more than a frame holds.
            let hot = (300..340).map(|n| call(n, 20, 1, 10_000));
            let all: Vec<_> = kinds.chain(hot).collect();
            check(&client, &all, at_once(&addrs[0], &all).await).await;
        });
    }
}
