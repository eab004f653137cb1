//! Whole moves between real processes, under load.

mod long;

use crate::client::{content, eventually, only_if, text, topic, with_client};
use crate::stage::{TOPIC, order, partition_when};
use crate::support::{Cluster, started, wait_settled};
use narad_core::ids::PartitionIndex;
use narad_wire::client::{Client, MoveView, Produced, Settings};
use narad_wire::convert::Record;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

/// Gives a running cluster a topic of one partition.
fn with_topic(mut cluster: Cluster) -> (Cluster, Vec<String>) {
    cluster.leader();
    let addrs = cluster.addrs();
    with_client(addrs.clone(), async move |client| {
        topic(&client, TOPIC, 1, Settings::default()).await;
    });
    (cluster, addrs)
}

/// Polls until `found` gives something.
async fn wait<T>(label: &str, mut found: impl AsyncFnMut() -> Option<T>) -> T {
    eventually(async || found().await.ok_or(label)).await
}

async fn moved(client: &Client, node: &str) {
    partition_when(client, 0, |now| now.owner == node && now.target.is_empty()).await;
}

async fn owner(client: &Client, partition: u32) -> Option<String> {
    let topic = client.describe_topic(TOPIC).await.ok()?;
    Some(topic.partitions[partition as usize].owner.clone())
}

async fn last_move(client: &Client, partition: u32) -> MoveView {
    wait("the move is told", async || {
        let moves = client.moves().await.ok()?;
        let mut of = moves
            .finished
            .into_iter()
            .filter(|m| m.partition == partition);
        of.next_back()
    })
    .await
}

#[test]
fn a_partition_that_is_written_to_goes_round_all_nodes_and_loses_nothing() {
    let (cluster, addrs) = with_topic(started("moves-load", 3, &[]));

    let stop = Arc::new(AtomicBool::new(false));
    let halt = stop.clone();
    let batches = Arc::new(AtomicUsize::new(0));
    let written = batches.clone();
    let to = addrs.clone();
    let load = std::thread::spawn(move || {
        with_client(to, async move |client| {
            let mut acked = BTreeSet::new();
            let mut n = 0;
            while !halt.load(Ordering::SeqCst) {
                let values: Vec<String> =
                    (0..50).map(|i| format!("v{n}-{i}-{:0<200}", "")).collect();
                let records: Vec<Record> = values.iter().map(|value| text(value)).collect();
                // Named: it may not go to a sibling, so it is kept while the partition is frozen.
                let named = Some(PartitionIndex(0));
                let results = client.produce_once(TOPIC, &records, named).await;
                let results = results.expect("no produce fails because of a move");
                for (value, result) in values.into_iter().zip(results) {
                    assert!(matches!(
                        result.expect("taken").place,
                        Produced::Committed { .. } | Produced::Accepted
                    ));
                    acked.insert(value);
                }
                n += 1;
                written.store(n, Ordering::SeqCst);
                glommio::timer::sleep(Duration::from_millis(2)).await;
            }
            acked
        })
    });

    let first = with_client(addrs.clone(), async move |client| {
        let first = wait("an owner", async || owner(&client, 0).await).await;
        let mut nodes: Vec<String> = ["n1", "n2", "n3"].map(String::from).to_vec();
        nodes.retain(|node| *node != first);
        nodes.push(first.clone());

        // Twice round: the second time each node has held it before, and is given it back within
        // seconds.
        for node in nodes.iter().chain(&nodes) {
            let written = || batches.load(Ordering::SeqCst);
            let enough = written() + 4;
            eventually(async || only_if(written(), |count| *count >= enough)).await;

            order(&client, 0, node).await;
            moved(&client, node).await;
            let told = last_move(&client, 0).await;
            assert_eq!(told.outcome, "flipped", "{told:?}");
            assert!(told.freeze_us > 0 && told.split.flip_us > 0, "{told:?}");
        }
        first
    });

    stop.store(true, Ordering::SeqCst);
    let acked = load.join().expect("the load goes through");
    assert!(acked.len() > 1_000, "{} records", acked.len());

    wait_settled(&addrs[0]);
    with_client(addrs, async move |client| {
        let seen = BTreeSet::from_iter(content(&client, TOPIC, 0).await);
        assert_eq!(acked.difference(&seen).count(), 0);
        assert_eq!(owner(&client, 0).await, Some(first));
    });
    drop(cluster);
}
