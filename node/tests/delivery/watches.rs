//! Consumers that wait at one node for the quiet topics of others.

use crate::client::{ask, eventually, text, three_nodes, topic, value, with_client};
use crate::support::{Cluster, wait_for, wait_settled};
use futures::future::join_all;
use narad_core::ids::PartitionIndex;
use narad_wire::client::calls::ConsumeRequest;
use narad_wire::client::{Client, Settings};
use std::thread::JoinHandle;

const TOPICS: usize = 20;
/// How long a node's poll of another one waits.
const POLL_MS: u32 = 500;
/// The polls that [`wait_quiet`] itself makes of each node.
const OWN_POLLS: usize = 4;

fn name(topic: usize) -> String {
    format!("tenant-{topic}")
}

/// Three nodes, each with a partition of every topic.
fn stage(test: &str) -> Cluster {
    let (cluster, addrs) = three_nodes(test);
    for id in cluster.ids() {
        wait_for("every founder", || {
            cluster.nodes[0]
                .member(&id)
                .filter(|member| member["status"] == "alive")
        });
    }

    with_client(addrs, async |client| {
        for number in 0..TOPICS {
            topic(&client, &name(number), 3, Settings::default()).await;
        }
    });
    cluster
}

/// One consumer for each topic at the first node. Returns the value that each has got.
fn consume_all(cluster: &Cluster) -> JoinHandle<Vec<Option<String>>> {
    let addr = cluster.nodes[0].addr();
    std::thread::spawn(move || {
        with_client(vec![addr], async |client| {
            let consume = async |number| {
                let got = client.consume_once(&name(number), ask(1, 60_000)).await;
                got.unwrap().first().map(value)
            };
            join_all((0..TOPICS).map(consume)).await
        })
    })
}

fn polls(cluster: &Cluster, node: usize) -> usize {
    let polls = cluster.nodes[node].metric(r#"narad_calls_total{call="Consume""#);
    polls.unwrap_or(0) as usize
}

/// Waits until the other owners have been polled, and every node has then served further polls to
/// their end, one after another. Polls that went on would have been repeated meanwhile.
fn wait_quiet(cluster: &Cluster) {
    wait_for("a poll of each topic", || {
        (polls(cluster, 1).min(polls(cluster, 2)) >= TOPICS).then_some(())
    });

    let addrs = cluster.addrs();
    with_client(addrs.clone(), async move |_| {
        let clients = Vec::from_iter(addrs.into_iter().map(|addr| Client::new(vec![addr])));
        let request = ConsumeRequest {
            local_only: true,
            ..ask(1, POLL_MS)
        };
        let poll = async |client: &Client| {
            assert_eq!(client.consume_once(&name(0), request).await.unwrap(), []);
        };
        for _ in 0..OWN_POLLS {
            join_all(clients.iter().map(&poll)).await;
        }
    });
}

/// The partition of each topic that a node owns.
fn partitions_of(cluster: &Cluster, node: usize) -> Vec<u32> {
    let id = cluster.ids().swap_remove(node);
    with_client(cluster.addrs(), async move |client| {
        let mut owned = Vec::new();
        for number in 0..TOPICS {
            let described = client.describe_topic(&name(number)).await.unwrap();
            let partition = described
                .partitions
                .iter()
                .find(|partition| partition.owner == id);
            owned.push(partition.expect("each node owns one").index);
        }
        owned
    })
}

fn produce_and_expect(
    cluster: &Cluster,
    partitions: Vec<u32>,
    consumers: JoinHandle<Vec<Option<String>>>,
) {
    with_client(vec![cluster.nodes[0].addr()], async move |client| {
        for (number, partition) in partitions.into_iter().enumerate() {
            let topic = name(number);
            let records = [text(&topic)];
            let stored = client.produce_once(&topic, &records, Some(PartitionIndex(partition)));
            assert!(stored.await.unwrap()[0].is_ok());
        }
    });

    let wanted: Vec<_> = (0..TOPICS).map(|number| Some(name(number))).collect();
    assert_eq!(consumers.join().unwrap(), wanted);
}

#[test]
fn a_quiet_topic_is_polled_no_more_and_its_next_job_still_arrives() {
    let cluster = stage("watch-quiet");
    let partitions = partitions_of(&cluster, 1);
    let consumers = consume_all(&cluster);
    wait_quiet(&cluster);

    // One that does not wait, and one that does.
    for node in [1, 2] {
        let by_consumers = polls(&cluster, node) - OWN_POLLS;
        assert!(by_consumers <= 2 * TOPICS, "{by_consumers}");
    }
    produce_and_expect(&cluster, partitions, consumers);
}

#[test]
fn a_watch_outlives_the_owners_restart() {
    let mut cluster = stage("watch-restart");
    let partitions = partitions_of(&cluster, 1);
    let consumers = consume_all(&cluster);
    wait_quiet(&cluster);

    cluster.nodes[1].kill();
    cluster.nodes[1].start_ready();
    produce_and_expect(&cluster, partitions, consumers);
}

#[test]
fn a_waiting_consumer_follows_its_partitions_to_a_node_that_has_joined() {
    let mut cluster = stage("watch-moved");
    let partitions = partitions_of(&cluster, 1);
    let consumers = consume_all(&cluster);
    wait_quiet(&cluster);

    let first = cluster.nodes[0].addr();
    let joined = cluster.add("late", &[&format!("--join={first}")]);
    cluster.nodes[joined].start_ready();
    let moved = partitions.clone();
    with_client(vec![first.clone()], async move |client| {
        for (number, partition) in moved.into_iter().enumerate() {
            let topic = name(number);
            eventually(async || {
                client
                    .move_to(&topic, PartitionIndex(partition), "late")
                    .await
            })
            .await;
        }
    });
    wait_settled(&first);
    assert_eq!(partitions_of(&cluster, joined), partitions);

    produce_and_expect(&cluster, partitions, consumers);
}
