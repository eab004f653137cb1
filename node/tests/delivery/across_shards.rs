//! Consumers and records on different shards and nodes.
//!
//! Invariants: a node that finds a missed wake-up logs it as a bug, which fails the test when its
//! cluster is dropped.

use crate::client::{ask, eventually, leases, one_node, text, topic, value, with_client};
use crate::patient_topic;
use crate::support::commands::ok;
use crate::support::{PATIENCE, founders, wait_for, wait_settled};
use futures::future::{join, join_all};
use narad_core::ids::PartitionIndex;
use narad_wire::client::calls::{self, Settle};
use narad_wire::client::{Client, Delivery};
use narad_wire::error::WireError;
use narad_wire::runtime::Glommio;
use std::collections::BTreeSet;
use std::time::Duration;

/// Connections stay where the kernel has put them, which is seldom their partition's shard.
const SCATTERED: [&str; 2] = ["--shards=8", "--move-connections=false"];
const LONG_MS: u32 = 60_000;

async fn produce(client: &Client, topic: &str, partition: u32, values: &[String]) {
    let records: Vec<_> = values.iter().map(|value| text(value).key("k")).collect();
    let stored = client.produce_once(topic, &records, Some(PartitionIndex(partition)));
    assert!(stored.await.unwrap().iter().all(Result::is_ok));
}

/// The record that a waiting consumer with a connection of its own gets after `cause`.
async fn woken_by(addrs: &[String], topic: &str, cause: impl Future) -> Vec<Delivery> {
    let consumer = Client::new(addrs.to_vec());
    let node = consumer.connect(&addrs[0], PATIENCE).await.unwrap();
    let addr = addrs[0].as_str().into();
    let waiting = calls::consume(&Glommio, &node, &addr, PATIENCE, topic, ask(1, LONG_MS));
    let then = async {
        // The consume is ahead of this call on its connection.
        consumer.info().await.unwrap();
        cause.await
    };
    let got = join(waiting, then).await.0.unwrap();
    assert_eq!(got.len(), 1);
    // The receipt is released before the connection ends, so the lease stays.
    consumer.info().await.unwrap();
    got
}

#[test]
fn whatever_makes_a_record_ready_wakes_a_consumer_of_another_shard() {
    let (_cluster, addrs) = one_node("shards-causes", &SCATTERED);
    for (name, setting) in [("one", "--max-leases=1"), ("ordered", "--ordered")] {
        ok(
            &addrs[0],
            &["topic", "create", name, "--partitions=1", setting],
        );
    }

    with_client(addrs.clone(), async move |client| {
        for name in ["one", "ordered"] {
            let woken = async |cause| woken_by(&addrs, name, cause).await;
            let settle = async |got: &[Delivery], how| {
                let settled = client.settle_once(name, &leases(got), how).await;
                assert!(settled.unwrap().iter().all(Result::is_ok));
            };

            let values = ["a", "b", "c"].map(String::from);
            let mut got = woken(produce(&client, name, 0, &values)).await;
            for how in [
                Settle::Nack { delay_ms: 0 },
                Settle::Nack { delay_ms: 30 },
                Settle::Extend { visibility_ms: 30 },
            ] {
                got = woken_by(&addrs, name, settle(&got, how)).await;
                assert_eq!(value(&got[0]), "a", "{how:?}");
            }

            got = woken_by(&addrs, name, settle(&got, Settle::Ack)).await;
            assert_eq!(value(&got[0]), "b");

            client.pause_topic(name, true).await.unwrap();
            settle(&got, Settle::Ack).await;
            got = woken_by(&addrs, name, client.pause_topic(name, false)).await;
            assert_eq!(value(&got[0]), "c");

            settle(&got, Settle::Ack).await;
            let later = [text("d").key("k").delay(Duration::from_millis(50))];
            got = woken_by(&addrs, name, client.produce_once(name, &later, None)).await;
            assert_eq!(value(&got[0]), "d");
        }
    });
}

#[test]
fn waiting_consumers_get_records_in_the_order_of_their_arrival_on_any_shard() {
    let (_cluster, addrs) = one_node("shards-fair", &SCATTERED);
    with_client(addrs.clone(), async move |client| {
        topic(&client, "t", 1, patient_topic()).await;
        let consumers = [(); 24].map(|()| Client::new(addrs.clone()));
        let addr = addrs[0].as_str().into();

        let mut nodes = Vec::new();
        let mut polls = Vec::new();
        for consumer in &consumers {
            nodes.push(consumer.connect(&addrs[0], PATIENCE).await.unwrap());
        }

        for (consumer, node) in consumers.iter().zip(&nodes) {
            let mut poll = Box::pin(calls::consume(
                &Glommio,
                node,
                &addr,
                PATIENCE,
                "t",
                ask(1, LONG_MS),
            ));
            assert!(futures::poll!(&mut poll).is_pending());
            consumer.info().await.unwrap();
            polls.push(poll);
        }

        for (round, poll) in polls.into_iter().enumerate() {
            produce(&client, "t", 0, &[round.to_string()]).await;
            assert_eq!(value(&poll.await.unwrap()[0]), round.to_string());
        }
    });
}

#[test]
fn a_consume_that_does_not_wait_finds_what_was_just_produced_on_any_shard() {
    const PARTITIONS: u32 = 16;
    let (_cluster, addrs) = one_node("shards-short", &SCATTERED);
    with_client(addrs.clone(), async move |client| {
        topic(&client, "t", PARTITIONS, patient_topic()).await;
        let consumers = [(); 5].map(|()| Client::new(addrs.clone()));
        for (round, consumer) in (0..10 * PARTITIONS).zip(consumers.iter().cycle()) {
            produce(&client, "t", round % PARTITIONS, &[round.to_string()]).await;
            // A partition's first record takes the ingress WAL if its log is slow to open.
            if round < PARTITIONS {
                wait_settled(&addrs[0]);
            }

            let got = consumer.consume_once("t", ask(1, 0)).await.unwrap();
            assert_eq!(Vec::from_iter(got.iter().map(value)), [round.to_string()]);
        }
    });
}

async fn all_wait(consumers: &[Client], topic: &str) -> Vec<Result<Vec<Delivery>, WireError>> {
    let wait = async |consumer: &Client| consumer.consume_once(topic, ask(1, LONG_MS)).await;
    join_all(consumers.iter().map(&wait)).await
}

#[test]
fn waiting_consumers_share_one_poll_of_each_owner_and_a_burst_reaches_them_all() {
    const CONSUMERS: usize = 24;
    let mut cluster = founders("shards-line", 3, &["--shards=4"]);
    // A poll then never runs out, so only a consumer that hands its place on lets another one poll.
    let park = ("NARAD_POLL_PARK_MS".into(), LONG_MS.to_string());
    cluster.nodes[0].next_env.push(park);
    cluster.start_ready();
    let addrs = cluster.addrs();

    let cluster = with_client(vec![addrs[0].clone()], async move |client| {
        let consumers = [(); CONSUMERS].map(|()| Client::new(vec![addrs[0].clone()]));
        let until_waiting = async || join_all(consumers.iter().map(Client::info)).await;

        for name in ["burst", "idle"] {
            topic(&client, name, 3, patient_topic()).await;
        }

        let delete = async {
            until_waiting().await;
            client.delete_topic("idle").await.unwrap();
        };
        // The head's short polls come first, and must not be under way at the deletion.
        let behind_the_head = async {
            for node in &cluster.nodes[1..] {
                let polls = || node.metric(r#"narad_calls_total{call="Consume""#);
                eventually(async || polls().ok_or("it is not polled")).await;
            }
            until_waiting().await;
            join(all_wait(&consumers[1..], "idle"), delete).await.0
        };
        let (head, others) = join(all_wait(&consumers[..1], "idle"), behind_the_head).await;
        assert!(head.iter().chain(&others).all(Result::is_err));

        let me = client.info().await.unwrap().id;
        let described = client.describe_topic("burst").await.unwrap();
        let far = described
            .partitions
            .iter()
            .find(|partition| partition.owner != me)
            .unwrap();

        let values: Vec<_> = (0..CONSUMERS).map(|n| n.to_string()).collect();
        let burst = async {
            until_waiting().await;
            produce(&client, "burst", far.index, &values).await;
        };
        let got = join(all_wait(&consumers, "burst"), burst).await.0;
        let got: BTreeSet<_> = got
            .iter()
            .map(|result| value(&result.as_ref().unwrap()[0]))
            .collect();
        assert_eq!(got, BTreeSet::from_iter(values));

        cluster
    });

    // A call is counted when it ends, and a deleted topic ends the polls that are parked.
    for node in &cluster.nodes[1..] {
        let ended = r#"narad_calls_total{call="Consume",outcome="unknownTopic""#;
        let polls = wait_for("the parked polls end", || node.metric(ended));
        assert!(
            polls < CONSUMERS as u64 / 4,
            "{polls} polls for {CONSUMERS} consumers"
        );
    }
}
