//! Whole moves between real processes: under load, with kills on both sides, without the source.

mod long;

use crate::client::{content, eventually, text, topic, with_client};
use crate::stage::{
    Plan, TOPIC, addrs_without, bystanders, order, partition_when, partitions, plan_single,
    throttle, wait_copied,
};
use crate::support::{Cluster, started, wait_for};
use narad_core::ids::PartitionIndex;
use narad_wire::client::{Client, MoveView, Produced, TopicSettingsView};
use narad_wire::convert::Record;
use nix::sys::signal::Signal;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// A cluster with a topic of one partition, which is balanced wherever it is.
fn cluster_with_topic(name: &str, nodes: usize) -> (Cluster, Vec<String>) {
    let mut cluster = started(name, nodes, &[]);
    cluster.leader();
    let addrs = cluster.addrs();
    with_client(addrs.clone(), async move |client| {
        topic(&client, TOPIC, 1, TopicSettingsView::default()).await;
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

/// Fills a partition with `count` records of `size` bytes, each its own.
async fn fill(client: &Client, partition: u32, count: usize, size: usize) -> BTreeSet<String> {
    let mut sent = BTreeSet::new();
    for batch in 0..count.div_ceil(500) {
        let values: Vec<String> = (0..500.min(count - batch * 500))
            .map(|n| format!("{:0<size$}", format!("f{batch}-{n}-")))
            .collect();
        let records: Vec<Record> = values.iter().map(|value| text(value)).collect();
        let named = Some(PartitionIndex(partition));
        let results = client.produce_once(TOPIC, &records, named).await;
        for result in results.expect("a produce") {
            result.expect("taken");
        }
        sent.extend(values);
    }
    sent
}

/// Fills the partition, and orders its move at a limited rate.
fn begin_copy(addrs: &[String], records: usize, bytes_per_s: u64) -> (Plan, BTreeSet<String>) {
    throttle(addrs, bytes_per_s);
    with_client(addrs.to_vec(), async move |client| {
        let plan = plan_single(partitions(&client).await.remove(0));
        let wanted = fill(&client, 0, records, 1_000).await;
        order(&client, 0, &plan.to).await;
        (plan, wanted)
    })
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
    let (cluster, addrs) = cluster_with_topic("moves-load", 3);

    let stop = Arc::new(AtomicBool::new(false));
    let halt = stop.clone();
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
                        result.expect("taken"),
                        Produced::Committed { .. } | Produced::Accepted
                    ));
                    acked.insert(value);
                }
                n += 1;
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

    with_client(addrs, async move |client| {
        wait("every acked record is there", async || {
            let seen: BTreeSet<String> = content(&client, TOPIC, 0).await.into_iter().collect();
            acked.is_subset(&seen).then_some(())
        })
        .await;
        assert_eq!(owner(&client, 0).await, Some(first));
    });
    drop(cluster);
}

#[test]
fn a_copy_goes_on_after_its_target_and_its_source_were_killed() {
    let (mut cluster, addrs) = cluster_with_topic("moves-kill", 3);
    let (plan, wanted) = begin_copy(&addrs, 40_000, 5 << 20);
    let source = plan.from.clone();
    let target = plan.to.clone();

    // Long enough for a checkpoint of the pass.
    wait_copied(&mut cluster, &plan, 14 << 20);
    cluster.node(&target).kill();
    cluster.node(&target).start_ready();
    wait_copied(&mut cluster, &plan, 20 << 20);
    cluster.node(&source).kill();
    cluster.node(&source).start_ready();
    let to = target.clone();
    throttle(&addrs, 0);
    with_client(addrs, async move |client| {
        moved(&client, &to).await;
        let told = last_move(&client, 0).await;
        assert_eq!(told.outcome, "flipped");
        let seen = content(&client, TOPIC, 0).await;
        assert_eq!(seen.len(), wanted.len(), "nothing twice");
        assert_eq!(seen.into_iter().collect::<BTreeSet<_>>(), wanted);
    });
}

#[test]
fn a_whole_copy_of_a_dead_owner_is_promoted_and_the_owner_comes_back() {
    let (mut cluster, addrs) = cluster_with_topic("moves-promote", 4);
    let (plan, wanted) = begin_copy(&addrs, 20_000, 4 << 20);
    let source = plan.from.clone();
    let target = plan.to.clone();

    // Without the others nothing can be committed: the copy becomes whole, and cannot flip.
    let others = bystanders(&cluster, &plan);
    for id in &others {
        cluster.node(id).signal(Signal::SIGSTOP);
    }
    let node = cluster.node(&target);
    wait_for("the copy is whole", || {
        node.log().contains("converged: handing over").then_some(())
    });

    cluster.node(&source).kill();
    for id in &others {
        cluster.node(id).signal(Signal::SIGCONT);
    }

    let alive = addrs_without(&cluster, &source);
    let to = target.clone();
    let expected = wanted.clone();
    with_client(alive, async move |client| {
        moved(&client, &to).await;
        let told = last_move(&client, 0).await;
        assert_eq!(told.outcome, "promoted", "{told:?}");
        assert_eq!(told.freeze_us, 0, "nobody was frozen");
        let seen = content(&client, TOPIC, 0).await;
        assert_eq!(seen.into_iter().collect::<BTreeSet<_>>(), expected);
    });

    cluster.node(&source).start_ready();
    // What the old owner held above the told high-watermark is nothing here; its copy goes.
    let root = cluster.dir.join(&source).join("partitions");
    wait_for("the old copy is reclaimed", || {
        let left = std::fs::read_dir(&root).ok()?;
        let mut names = left.filter_map(|e| e.ok()?.file_name().into_string().ok());
        (!names.any(|name| name.contains("-p0-e1"))).then_some(())
    });

    with_client(addrs, async move |client| {
        let seen = content(&client, TOPIC, 0).await;
        assert_eq!(seen.len(), wanted.len(), "nothing twice");
        assert_eq!(owner(&client, 0).await, Some(target));
    });
}
