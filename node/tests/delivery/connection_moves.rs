//! Connections that move to the shard of their records, and back.
//!
//! Invariants: of so many partitions, some lie on each shard, so a producer that goes through them
//! has to move.

use crate::client::{ask, eventually, one_node, only_if, text, topic, with_client};
use crate::support::{Node, PATIENCE};
use narad_core::ids::PartitionIndex;
use narad_schema::client_capnp::node;
use narad_wire::build_view;
use narad_wire::client::Settings;
use narad_wire::client::calls::{self, Settle};
use narad_wire::error::WireError;
use narad_wire::rpc::Link;
use narad_wire::runtime::{Glommio, Runtime, tasks};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::time::Instant;

const PARTITIONS: u32 = 16;
/// Calls for one partition: enough for a move, where none was just made.
const CALLS: usize = 40;

fn moves(node: &Node) -> u64 {
    node.metric("narad_moved_connections_total").unwrap()
}

async fn produce(node: &node::Client, partition: u32) -> Result<(), WireError> {
    let record = text("a job");
    let named = Some(PartitionIndex(partition));
    for _ in 0..CALLS {
        let records = std::iter::once(record.as_ref());
        calls::produce(&Glommio, node, PATIENCE, "t", records, named)
            .await?
            .remove(0)?;
    }
    Ok(())
}

async fn link(addr: &str, is_library: bool) -> Link {
    let stream = Glommio.connect(addr, PATIENCE).await.unwrap();
    if is_library {
        let (link, driver) = Link::over_library(Glommio, stream);
        tasks::spawn(driver).detach();
        return link;
    }
    let (link, driver) = Link::over(Glommio, stream);
    tasks::spawn(driver).detach();
    link
}

/// Produces to one partition after another, until connections have moved so often. Returns the last
/// partition.
async fn produce_until_moved(link: &Link, node: &Node, count: u64) -> u32 {
    let wanted = moves(node) + count;
    let until = Instant::now() + PATIENCE;
    for partition in (0..PARTITIONS).cycle() {
        produce(link.node(), partition).await.unwrap();
        assert!(Instant::now() < until, "it does not move");
        if moves(node) >= wanted {
            return partition;
        }
    }
    unreachable!("the cycle has no end")
}

#[test]
fn an_rpc_connection_keeps_its_leases_when_it_moves_and_then_needs_no_messages() {
    let (cluster, addrs) = one_node("relocation-rpc", &["--shards=4"]);
    with_client(addrs.clone(), async move |client| {
        let node = &cluster.nodes[0];
        let addr = addrs[0].as_str().into();
        let settings = build_view!(Settings {
            visibility_ms: 600_000,
        });
        topic(&client, "t", PARTITIONS, settings).await;
        for is_library in [false, true] {
            let link = link(&addrs[0], is_library).await;
            produce(link.node(), 0).await.unwrap();
            let held = calls::consume(&Glommio, link.node(), &addr, PATIENCE, "t", ask(5, 0));
            let held = crate::client::leases(&held.await.unwrap());
            let partition = produce_until_moved(&link, node, 3).await;
            let messages = || node.metric("narad_shard_messages_total").unwrap();
            let before = messages();
            produce(link.node(), partition).await.unwrap();
            assert_eq!(messages(), before);
            let acked = client.settle_once("t", &held, Settle::Ack).await.unwrap();
            assert_eq!(acked.iter().flatten().count(), 5);
        }
        assert_eq!(node.metric("narad_returned_records_total"), Some(0));
    });
}

#[test]
fn the_setting_keeps_a_connection_on_its_shard() {
    let (cluster, addrs) = one_node("relocation-off", &["--shards=4", "--move-connections=off"]);
    with_client(addrs.clone(), async move |client| {
        topic(&client, "t", PARTITIONS, Default::default()).await;
        let link = link(&addrs[0], false).await;
        for partition in 0..PARTITIONS {
            produce(link.node(), partition).await.unwrap();
        }
        assert_eq!(moves(&cluster.nodes[0]), 0);
    });
}

#[test]
fn an_http_connection_takes_half_a_request_along() {
    let (cluster, addrs) = one_node("relocation-http", &["--shards=4"]);
    let node = &cluster.nodes[0];
    with_client(addrs, async |client| {
        topic(&client, "t", PARTITIONS, Default::default()).await
    });

    let mut stream = BufReader::new(TcpStream::connect(("127.0.0.1", node.port + 2)).unwrap());
    const START: &str = "POST /v1/topics/t/prod";
    stream.get_mut().write_all(START.as_bytes()).unwrap();

    let until = Instant::now() + PATIENCE;
    let mut sent = 0;
    while moves(node) < 3 {
        assert!(Instant::now() < until, "it does not move");
        let partition = sent / CALLS % PARTITIONS as usize;
        for _ in 0..CALLS {
            let rest = format!(
                "uce?partition={partition} HTTP/1.1\r\nHost: n\r\nContent-Length: 3\r\n\r\njob{START}"
            );
            stream.get_mut().write_all(rest.as_bytes()).unwrap();

            let lines = stream.by_ref().lines().map(Result::unwrap);
            let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
            assert!(head[0].starts_with("HTTP/1.1 202"), "{head:?}");
            let len = head
                .iter()
                .find_map(|line| line.strip_prefix("Content-Length: "));
            let mut body = vec![0; len.map_or(0, |len| len.parse().unwrap())];
            stream.read_exact(&mut body).unwrap();
            sent += 1;
        }
    }

    assert_eq!(
        node.metric("narad_produced_records_total"),
        Some(sent as u64)
    );
}

#[test]
fn a_shard_whose_memory_fills_sends_its_guests_back() {
    let (cluster, addrs) = one_node("relocation-back", &["--shards=2", "--memory=372MiB"]);
    with_client(addrs.clone(), async move |client| {
        let node = &cluster.nodes[0];
        let addr = addrs[0].as_str().into();
        topic(&client, "t", 1, Default::default()).await;
        topic(&client, "empty", 1, Default::default()).await;

        let mut guests = Vec::new();
        while guests.len() < 2 {
            let link = link(&addrs[0], false).await;
            let before = moves(node);
            produce(link.node(), 0).await.unwrap();
            // Half of all connections begin on the partition's shard.
            guests.extend((moves(node) > before).then_some(link));
        }

        let poll = |_| {
            calls::consume(
                &Glommio,
                guests[0].node(),
                &addr,
                PATIENCE,
                "empty",
                ask(1, 60_000),
            )
        };
        let mut polls = futures::future::join_all((0..1_000).map(poll));
        assert!(futures::poll!(&mut polls).is_pending());

        let before = moves(node);
        eventually(async || {
            produce(guests[1].node(), 0).await.unwrap();
            only_if(moves(node), |now| *now > before)
        })
        .await;
    });
}
