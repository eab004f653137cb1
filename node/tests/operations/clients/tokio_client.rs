//! The crate `narad-client`, as a tokio program uses it.

use crate::client::{one_node, three_nodes, topic, with_client};
use crate::on_tokio;
use crate::support::{Cluster, PATIENCE, wait_for};
use narad_client::{Client, Credentials, ErrorCode, Job, Record};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::Context;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

const TOPIC: &str = "jobs";

/// A client that knows only the first node, and a topic.
fn connect(addrs: Vec<String>, partitions: u32) -> Client {
    let first = addrs[..1].to_vec();
    with_client(addrs, async move |client| {
        topic(&client, TOPIC, partitions, Default::default()).await;
    });
    Client::new(first, Credentials::default()).unwrap()
}

async fn next(client: &Client) -> Job {
    let mut jobs = client.consume(TOPIC, 1, PATIENCE).await.unwrap();
    jobs.pop().expect("a record is due")
}

#[test]
fn a_job_is_retried_extended_and_acked_and_errors_have_codes() {
    let (_cluster, addrs) = one_node("tokio-leases", &[]);
    let client = connect(addrs, 1);
    on_tokio(async {
        let unknown = client.produce("nothing", Record::new("a")).await;
        assert_eq!(unknown.unwrap_err().code(), Some(ErrorCode::UnknownTopic));

        client.produce(TOPIC, Record::new("a")).await.unwrap();
        let first = [next(&client).await.lease];
        let given_back = client.nack(TOPIC, &first, Duration::from_millis(50)).await;
        assert!(given_back.unwrap()[0].is_ok());
        let again = next(&client).await;
        assert_eq!((&again.record.value[..], again.deliveries), (&b"a"[..], 2));

        let both = [first[0], again.lease];
        let extended = client.extend(TOPIC, &both, PATIENCE).await.unwrap();
        for settled in [extended, client.ack(TOPIC, &both).await.unwrap()] {
            let codes = settled
                .iter()
                .map(|result| result.as_ref().err().map(|f| f.code));
            assert_eq!(Vec::from_iter(codes), [Some(ErrorCode::StaleLease), None]);
        }
    });
}

#[test]
fn what_comes_for_a_consume_that_was_dropped_is_given_back_uncounted() {
    let (cluster, addrs) = one_node("tokio-dropped", &[]);
    let client = connect(addrs, 1);
    on_tokio(async {
        let mut call = Box::pin(next(&client));
        assert!(futures::poll!(&mut call).is_pending());
        wait_for("the poll waits at the node", || {
            let series = r#"narad_memory_used_bytes{share="polls"}"#;
            cluster.nodes[0].metric(series).filter(|bytes| *bytes > 0)
        });
        drop(call);

        client.produce(TOPIC, Record::new("a")).await.unwrap();
        assert_eq!(next(&client).await.deliveries, 1);
    });
}

#[test]
fn a_consume_that_is_dropped_with_its_answer_unread_gives_that_back() {
    let (_cluster, addrs) = one_node("tokio-unread", &[]);
    let client = connect(addrs, 1);
    on_tokio(async {
        let (woken, wakes) = std::sync::mpsc::channel();
        let waker = futures::task::waker(Arc::new(Wakes(woken)));
        let mut call = Box::pin(client.consume(TOPIC, 1, PATIENCE));
        let begun = call.as_mut().poll(&mut Context::from_waker(&waker));
        assert!(begun.is_pending());

        client.produce(TOPIC, Record::new("a")).await.unwrap();
        wakes.recv_timeout(PATIENCE).expect("the answer comes");
        drop(call);

        assert_eq!(next(&client).await.deliveries, 1);
    });
}

struct Wakes(std::sync::mpsc::Sender<()>);

impl futures::task::ArcWake for Wakes {
    fn wake_by_ref(wakes: &Arc<Self>) {
        let _ = wakes.0.send(());
    }
}

/// Tasks produce one record after the other until it is `over`. Returns what was stored.
async fn produce(client: Client, count: Arc<AtomicUsize>, over: Arc<AtomicBool>) -> Vec<Vec<u8>> {
    let mut tasks = JoinSet::new();
    for task in 0..16 {
        let client = client.clone();
        let count = count.clone();
        let over = over.clone();
        tasks.spawn(async move {
            let mut stored = Vec::new();
            while !over.load(Ordering::SeqCst) {
                let value = format!("{task}/{}", stored.len()).into_bytes();
                let record = Record::new(value.clone());
                client.produce(TOPIC, record).await.unwrap();
                stored.push(value);
                count.fetch_add(1, Ordering::SeqCst);
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            stored
        });
    }
    tasks.join_all().await.concat()
}

fn move_on(cluster: &mut Cluster, client: &Client, partition: usize) {
    let owner = || {
        let topic = client.with(|c| async move { c.describe_topic(TOPIC).await });
        Some(on_tokio(topic).ok()?.partitions[partition].owner.clone())
    };
    let from = wait_for("the owner is known", owner);
    let to = &cluster.nodes.iter().find(|n| n.id != from).unwrap().id;
    let name = format!("{TOPIC}/{partition}");
    wait_for("the partition has moved", || {
        let order = ["cluster", "move", &name, "--to", to];
        crate::narad(&cluster.nodes[1].addr(), &order)
            .output()
            .unwrap();
        owner().filter(|owner| *owner != from)
    });
}

#[test]
fn no_produce_fails_and_no_record_is_lost_through_moves_and_the_death_of_the_only_named_node() {
    let (mut cluster, addrs) = three_nodes("tokio-moves");
    let client = connect(addrs, 3);
    let count = Arc::default();
    let over = Arc::<AtomicBool>::default();
    let producing = produce(client.clone(), Arc::clone(&count), over.clone());
    let producers = std::thread::spawn(move || on_tokio(producing));
    let goes_on = || {
        let before = count.load(Ordering::SeqCst);
        wait_for("records are stored", || {
            (count.load(Ordering::SeqCst) > before + 50).then_some(())
        });
    };
    for partition in 0..3 {
        goes_on();
        move_on(&mut cluster, &client, partition);
    }
    cluster.nodes[0].kill();
    goes_on();
    cluster.nodes[0].start();
    cluster.wait_ready();
    goes_on();
    over.store(true, Ordering::SeqCst);

    let mut missing = BTreeSet::from_iter(producers.join().unwrap());
    let until = Instant::now() + PATIENCE;
    while !missing.is_empty() {
        assert!(Instant::now() < until, "{} are missing", missing.len());
        let jobs = on_tokio(client.consume(TOPIC, 500, Duration::from_secs(1))).unwrap();
        let leases: Vec<_> = jobs.iter().map(|job| job.lease).collect();
        on_tokio(client.ack(TOPIC, &leases)).unwrap();
        for job in jobs {
            missing.remove(&job.record.value);
        }
    }
}
