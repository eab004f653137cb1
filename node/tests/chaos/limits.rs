//! Clients that are too many, too slow, gone or confused: the node's memory stays bounded, and
//! others are served.

use crate::disk::list;
use crate::sandbox::{command, run, sandboxed, sleep_ms};
use crate::setup::{self, Client};
use crate::support::{Node, PATIENCE, quick, rebalancing, wait_for};
use crate::world::World;
use futures::future::join_all;
use narad_core::ids::{Offset, PartitionIndex, WallMs};
use narad_launch::network::{Link, ip};
use narad_wire::client::Record;
use narad_wire::client::calls::{ConsumeRequest, ReplayRequest, Settle};
use narad_wire::error::ErrorCode;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::signal::Signal;
use rand::prelude::*;
use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::time::Duration;

/// Distances of a node's ports from its first.
const RPC: u16 = 0;
const BULK: u16 = 1;
const HTTP: u16 = 2;

fn patient(node: &Node) -> Client {
    setup::with_deadline(&setup::client([node.addr()]), PATIENCE)
}

/// Runs `abuse` on a node, which has to serve afterwards and may never have grown by more than
/// this.
fn bears(name: &str, growth_mib: u64, abuse: impl FnOnce(&Node)) {
    first_bears(name, 1, growth_mib, |nodes| abuse(&nodes[0]));
}

/// The same for the first of several nodes.
fn first_bears(name: &str, nodes: usize, growth_mib: u64, abuse: impl FnOnce(&[Node])) {
    let (_, most) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    setrlimit(Resource::RLIMIT_NOFILE, most, most).unwrap();
    let name = format!("limits-{name}");
    let mut cluster = rebalancing(quick::founders(&name, nodes, &["--snapshot-entries=32"]));
    cluster.start_ready();
    let node = &cluster.nodes[0];
    setup::block_on(async {
        for topic in ["quiet", "loud"] {
            patient(node)
                .create_topic(topic, 1, None, &Default::default())
                .await
                .unwrap();
        }
    });
    serves(node);
    let before_mib = peak_mib(node);
    abuse(&cluster.nodes);
    serves(node);
    let grown_mib = peak_mib(node).saturating_sub(before_mib);
    eprintln!("the node grew by {grown_mib} MiB");
    assert!(grown_mib <= growth_mib);
    assert!(cluster.nodes[0].stop().success());
}

fn peak_mib(node: &Node) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", node.pid())).unwrap();
    let mut words = status
        .split_whitespace()
        .skip_while(|word| *word != "VmHWM:");
    words.nth(1).unwrap().parse::<u64>().unwrap() >> 10
}

fn sockets(pid: impl std::fmt::Display) -> usize {
    let targets = list(format!("/proc/{pid}/fd").as_ref())
        .into_iter()
        .filter_map(|fd| fd.read_link().ok());
    targets
        .filter(|target| target.to_string_lossy().starts_with("socket:"))
        .count()
}

async fn round_trip(client: &Client, bytes: usize) {
    let record = Record::new(rand::random::<[u8; 25]>().repeat(bytes / 25));
    client
        .produce_once("quiet", std::slice::from_ref(&record), None)
        .await
        .unwrap()
        .remove(0)
        .unwrap();
    let got = client.consume_once("quiet", one_record()).await.unwrap();
    assert_eq!(got[0].record.value, record.value);
    client
        .settle_once("quiet", &[got[0].lease], Settle::Ack)
        .await
        .unwrap()
        .remove(0)
        .unwrap();
}

fn one_record() -> ConsumeRequest {
    ConsumeRequest {
        max_records: 1,
        max_bytes: 1 << 20,
        wait_ms: 60_000,
        visibility_ms: 600_000,
        local_only: false,
    }
}

/// A new client is served. On a thread of its own, so that the caller's clients read nothing
/// meanwhile.
fn serves(node: &Node) {
    std::thread::scope(|scope| {
        scope.spawn(|| setup::block_on(async { round_trip(&patient(node), 100).await }));
    });
    wait_for("it is ready", || {
        node.http("GET", "/readyz")
            .filter(|(status, _)| *status == 200)
    });
}

/// The node may end the connection before all is sent.
fn send(node: &Node, port: u16, bytes: &[u8]) -> TcpStream {
    let mut stream = TcpStream::connect(("127.0.0.1", node.port + port)).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    stream.set_write_timeout(Some(PATIENCE)).unwrap();
    let _ = stream.write_all(bytes);
    stream
}

/// All that the node says until it ends the connection.
fn last_words(mut stream: TcpStream) -> String {
    let mut answer = Vec::new();
    if let Err(error) = stream.read_to_end(&mut answer) {
        assert_eq!(error.kind(), ErrorKind::ConnectionReset);
    }
    String::from_utf8_lossy(&answer).into()
}

/// The beginning of a Cap'n Proto message of one segment.
fn announce(bytes: u32) -> Vec<u8> {
    [0, bytes / 8].map(u32::to_le_bytes).concat()
}

#[test]
fn a_thousand_consumers_wait_and_each_gets_its_record() {
    bears("thousand", 128, |node| {
        setup::block_on(async {
            let clients: Vec<_> = (0..1_000).map(|_| patient(node)).collect();
            for some in clients.chunks(100) {
                assert!(
                    join_all(some.iter().map(Client::info))
                        .await
                        .iter()
                        .all(Result::is_ok)
                );
            }
            assert!(sockets(node.pid()) > clients.len());

            let polls = join_all(
                clients
                    .iter()
                    .map(|client| client.consume_once("loud", one_record())),
            );
            let (got, _) = futures::join!(polls, async {
                let other = patient(node);
                round_trip(&other, 100).await;
                other
                    .produce_once("loud", &vec![Record::new("x"); clients.len()], None)
                    .await
                    .unwrap()
            });

            let offsets: std::collections::BTreeSet<_> = got
                .into_iter()
                .map(|result| result.unwrap()[0].lease.offset)
                .collect();
            assert_eq!(offsets.len(), clients.len());
        })
    });
}

/// Four clients, each of which has put 1 MB into this partition.
async fn readers(node: &Node, topic: &str, partition: PartitionIndex) -> [Client; 4] {
    let clients = [(); 4].map(|()| patient(node));
    for client in &clients {
        client
            .produce_once(topic, &[Record::new(vec![1; 1_000_000])], Some(partition))
            .await
            .unwrap()
            .remove(0)
            .unwrap();
    }
    clients
}

/// Sends so many calls, in turns. No answer is read once the caller stops waiting for anything.
async fn ask<F>(clients: &[Client], calls: usize, call: impl Fn(Client) -> F)
where
    F: Future<Output: 'static> + 'static,
{
    for client in clients.iter().cycle().take(calls) {
        tokio::task::spawn_local(call(client.clone()));
    }
    tokio::time::sleep(Duration::from_secs(1)).await;
}

async fn replay_all(client: Client, topic: &str, partition: PartitionIndex) {
    let all = ReplayRequest {
        partition,
        from: Offset(0),
        from_time: WallMs(0),
        to: Offset(u64::MAX),
        max_records: 4,
        max_bytes: 4 << 20,
    };
    let _ = client.replay_once(topic, all).await;
}

/// Others are served until the node has stopped growing.
fn comes_to_rest(node: &Node) {
    let mut peaks = Vec::new();
    wait_for("the node stops growing", || {
        sleep_ms(450);
        serves(node);
        peaks.push(peak_mib(node));
        peaks.ends_with(&[peak_mib(node); 5]).then_some(())
    });
}

#[test]
fn readers_that_ask_for_gigabytes_and_read_nothing() {
    bears("slow", 512, |node| {
        setup::block_on(async {
            let first = PartitionIndex(0);
            let clients = readers(node, "loud", first).await;
            // So that all calls are out before the first answer could be read.
            node.signal(Signal::SIGSTOP);
            ask(&clients, 800, |client| replay_all(client, "loud", first)).await;
            node.signal(Signal::SIGCONT);
            let _scraper = send(
                node,
                HTTP,
                &b"GET /metrics HTTP/1.1\r\nHost: narad\r\n\r\n".repeat(200),
            );
            comes_to_rest(node);
        })
    });
}

#[test]
fn consumers_that_wait_and_then_read_nothing() {
    bears("parked", 512, |node| {
        setup::block_on(async {
            let clients = [(); 4].map(|()| patient(node));
            // The leases end at once, so the same records go to one consumer after the other.
            let briefly = ConsumeRequest {
                max_records: 4,
                max_bytes: 4 << 20,
                visibility_ms: 1,
                ..one_record()
            };
            let consume =
                |client: Client| async move { client.consume_once("loud", briefly).await };
            ask(&clients, 800, consume).await;
            std::thread::scope(|scope| {
                let produce = async || drop(readers(node, "loud", PartitionIndex(0)).await);
                scope.spawn(move || setup::block_on(produce()));
            });
            comes_to_rest(node);
        })
    });
}

#[test]
fn large_messages_that_are_announced_and_never_sent() {
    bears("announced", 256, |node| {
        let _held: Vec<_> = (0..100)
            .map(|_| send(node, RPC, &announce(30 << 20)))
            .collect();
        serves(node);
    });
}

#[test]
fn large_messages_that_are_never_finished() {
    bears("unfinished", 1_024, |node| {
        let most = [announce(16 << 20), vec![1; 15 << 20]].concat();
        let _held: Vec<_> = (0..80).map(|_| send(node, RPC, &most)).collect();
        setup::block_on(async { round_trip(&patient(node), 1_000_000).await });
    });
}

#[test]
fn garbage_on_every_port_ends_its_connection_only() {
    bears("garbage", 64, |node| {
        let mut rng = StdRng::seed_from_u64(1);
        let beginnings = [
            vec![],
            announce(64),
            b"NARADCTL".into(),
            [b"NARADCTL", &announce(64)[..]].concat(),
            b"NRDQ\x01\0\x01\0".into(),
            b"GET /".into(),
        ];
        for port in [RPC, BULK, HTTP] {
            for beginning in &beginnings {
                for len in [0, 1, 7, 64, 72, 1_000, 100_000] {
                    let mut noise = vec![0; len];
                    rng.fill_bytes(&mut noise);
                    let stream = send(node, port, &[&beginning[..], &noise].concat());
                    let _ = stream.shutdown(Shutdown::Write);
                    last_words(stream);
                }
            }
        }
    });
}

#[test]
fn what_is_too_large_is_refused_in_words() {
    bears("oversized", 64, |node| {
        let long_head = format!(
            "GET /readyz HTTP/1.1\r\nHost: narad\r\nX: {}\r\n\r\n",
            "x".repeat(1 << 20)
        );
        let long_body = "POST /v1/cluster/members/n1/decommission HTTP/1.1\r\nHost: narad\r\nContent-Length: 9999999999\r\n\r\n";

        for (port, sent, said) in [
            (RPC, announce(1 << 30), "are allowed"),
            (
                RPC,
                [b"NARADCTL", &announce(1 << 30)[..]].concat(),
                "are allowed",
            ),
            (BULK, vec![0xff; 80], "NRDA"),
            (HTTP, long_head.into(), "HTTP/1.1 431"),
            (HTTP, long_body.into(), "HTTP/1.1 413"),
        ] {
            let answer = last_words(send(node, port, &sent));
            assert!(answer.contains(said), "{said}: {answer:?}");
        }

        let large = [Record::new(vec![1; 2 << 20])];
        let refused =
            setup::block_on(async { patient(node).produce_once("loud", &large, None).await });
        assert_eq!(
            refused
                .and_then(|mut results| Ok(results.remove(0)?))
                .unwrap_err()
                .code(),
            Some(ErrorCode::TooLarge)
        );
    });
}

#[test]
fn connections_leave_descriptors_for_logs_and_raft() {
    bears("descriptors", 64, |node| {
        setup::block_on(async {
            let client = patient(node);
            round_trip(&client, 100).await;

            run(&mut command(&format!(
                "prlimit --pid={} --nofile=200:",
                node.pid()
            )));
            let _held: Vec<_> = [vec![RPC; 300], vec![BULK; 10], vec![HTTP; 10]]
                .concat()
                .into_iter()
                .map(|port| send(node, port, &[]))
                .collect();
            wait_for("it says what is wrong", || {
                node.log().contains("open files").then_some(())
            });

            round_trip(&client, 100).await;
            // These need new files: segments, and snapshots of the metadata.
            for _ in 0..20 {
                client
                    .produce_once("loud", &[Record::new(vec![1; 1_000_000])], None)
                    .await
                    .unwrap()
                    .remove(0)
                    .unwrap();
            }
            for n in 0..70 {
                client.throttle(Some((1 << 30) + n)).await.unwrap();
            }
        })
    });
}

#[test]
fn half_open_connections_are_given_up_on_every_port() {
    sandboxed(|dir| {
        let world = World::new(dir, 1, 1);
        let pid = world.machines[0].pid();
        let before = sockets(pid);

        let mut held = Vec::new();
        for (port, said) in [
            (RPC, ""),
            (RPC, "NAR"),
            (RPC, "NARADCTL"),
            (RPC, "\0"),
            (BULK, ""),
            (BULK, "NRDQ"),
            (HTTP, ""),
            (HTTP, "GET /"),
        ]
        .repeat(8)
        {
            let mut stream = TcpStream::connect((ip(0), setup::PORT + port)).unwrap();
            stream.write_all(said.as_bytes()).unwrap();
            held.push(stream);
        }
        wait_for("they are accepted", || {
            (sockets(pid) >= before + held.len() / 2).then_some(())
        });

        world.network.set_both(0, [1], Link::Cut);
        wait_for("they are given up", || {
            (sockets(pid) <= before).then_some(())
        });
    });
}

/// Further clients that read nothing.
mod long {
    use super::*;

    #[test]
    #[ignore = "takes long: scripts/long.sh runs it"]
    fn readers_whose_calls_have_all_begun_before_the_first_answer() {
        first_bears("far", 2, 512, |nodes| {
            setup::block_on(async {
                let front = &nodes[0];
                let owner = &nodes[1];
                let client = patient(front);
                let settings = Default::default();
                let topic = client.create_topic("far", 2, None, &settings).await;
                let owners = topic.unwrap().partitions.into_iter();
                let far = (0..)
                    .zip(owners)
                    .find(|(_, partition)| partition.owner == "n2");
                let far = PartitionIndex(far.unwrap().0);
                readers(owner, "far", far).await;
                let clients = readers(front, "loud", PartitionIndex(0)).await;
                owner.signal(Signal::SIGSTOP);
                ask(&clients, 800, |client| replay_all(client, "far", far)).await;
                owner.signal(Signal::SIGCONT);
                comes_to_rest(front);
            })
        });
    }

    #[test]
    #[ignore = "takes long: scripts/long.sh runs it"]
    fn clients_that_ask_for_lists_and_read_nothing() {
        bears("lists", 256, |node| {
            setup::block_on(async {
                let client = patient(node);
                let settings = Default::default();
                let wide = client.create_topic("wide", 1_000, None, &settings).await;
                wide.unwrap();
                node.signal(Signal::SIGSTOP);
                let locate = async |client: Client| client.locate("wide").await;
                ask(std::slice::from_ref(&client), 4_000, locate).await;
                node.signal(Signal::SIGCONT);
                comes_to_rest(node);
            })
        });
    }
}
