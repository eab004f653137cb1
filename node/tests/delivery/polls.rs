//! What ends a long poll, besides a record and its time.

use crate::client::{ask, one_node, topic, with_client};
use crate::support::{Cluster, Node, wait_for};
use narad_wire::client::Settings;
use nix::sys::signal::Signal;

fn stage(name: &str) -> Cluster {
    let (cluster, addrs) = one_node(name, &[]);
    with_client(addrs, async |client| {
        for name in ["jobs", "other"] {
            topic(&client, name, 1, Settings::default()).await;
        }
    });
    cluster
}

fn wait_polled(node: &Node, topic: &str) {
    wait_for("a consumer", || {
        let view = node.get(&format!("/v1/topics/{topic}/consumers"))?;
        view["consumers"].get(0).map(drop)
    });
}

#[test]
fn a_poll_of_a_deleted_topic_ends_before_a_shorter_one_of_another() {
    let cluster = stage("poll-deleted");
    let node = &cluster.nodes[0];
    let poll = |topic: &'static str, wait_ms| {
        let addr = node.addr();
        let poll = std::thread::spawn(move || {
            with_client(vec![addr], async move |client| {
                client
                    .consume_once(topic, ask(1, wait_ms))
                    .await
                    .map(|got| got.len())
                    .ok()
            })
        });
        wait_polled(node, topic);
        poll
    };
    let shorter = poll("other", 50_000);
    let deleted = poll("jobs", 60_000);
    assert!(node.http("DELETE", "/v1/topics/jobs").unwrap().0 < 300);
    assert_eq!(deleted.join().unwrap(), None);
    with_client(vec![node.addr()], async |client| {
        client
            .produce_once("other", &[crate::client::text("job")], None)
            .await
            .unwrap();
    });
    assert_eq!(shorter.join().unwrap(), Some(1));
}

#[test]
fn a_stopping_node_answers_a_poll_over_http() {
    let cluster = stage("poll-stopped");
    let node = &cluster.nodes[0];
    let (status, body) = std::thread::scope(|threads| {
        let poll = threads.spawn(|| node.http("GET", "/v1/topics/jobs/consume?wait=60s"));
        wait_polled(node, "jobs");
        node.signal(Signal::SIGTERM);
        poll.join().unwrap().expect("an answer")
    });
    assert!(
        status == 503 && body.contains("shuttingDown"),
        "{status} {body}"
    );
}
