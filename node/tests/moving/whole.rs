//! Whole moves between real processes: under load, with kills on both sides, without the source.

use crate::client::{eventually, topic, with_client};
use crate::stage::{TOPIC, order, partition_when};
use crate::support::{Cluster, started, wait_for};
use narad_core::ids::{Offset, PartitionIndex};
use narad_wire::client::calls::ReplayRequest;
use narad_wire::client::{Client, MoveView, Produced, TopicSettingsView};
use narad_wire::convert::Record;
use nix::sys::signal::Signal;
use rand::prelude::{Rng, SeedableRng, StdRng};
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
async fn wait<T>(what: &str, mut found: impl AsyncFnMut() -> Option<T>) -> T {
    eventually(async || found().await.ok_or(what)).await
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
        let records: Vec<Record> = values
            .iter()
            .map(|value| Record::new(value.as_bytes().to_vec()))
            .collect();
        let named = Some(PartitionIndex(partition));
        let results = client.produce_once(TOPIC, &records, named).await;
        for result in results.expect("a produce") {
            result.expect("taken");
        }
        sent.extend(values);
    }
    sent
}

/// Everything that the partition shows.
async fn content(client: &Client, partition: u32) -> Option<Vec<String>> {
    let mut out = Vec::new();
    let mut from = Offset(0);
    loop {
        let request = ReplayRequest {
            partition: PartitionIndex(partition),
            from,
            from_time: narad_core::ids::WallMs(0),
            to: Offset(u64::MAX),
            max_records: 2_000,
            max_bytes: 2 << 20,
        };
        let batch = client.replay_once(TOPIC, request).await.ok()?;
        if batch.records.is_empty() {
            return Some(out);
        }
        let text = |value: &[u8]| String::from_utf8(value.to_vec()).expect("text");
        out.extend(batch.records.iter().map(|r| text(&r.record.value)));
        from = batch.next;
    }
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
    let (halt, to) = (stop.clone(), addrs.clone());
    let load = std::thread::spawn(move || {
        with_client(to, async move |client| {
            let mut acked = BTreeSet::new();
            let mut n = 0;
            while !halt.load(Ordering::SeqCst) {
                let values: Vec<String> =
                    (0..50).map(|i| format!("v{n}-{i}-{:0<200}", "")).collect();
                let records: Vec<Record> = values
                    .iter()
                    .map(|value| Record::new(value.as_bytes().to_vec()))
                    .collect();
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
            let seen: BTreeSet<String> = content(&client, 0).await?.into_iter().collect();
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
    let (source, target, wanted) = with_client(addrs.clone(), async move |client| {
        let source = wait("an owner", async || owner(&client, 0).await).await;
        let target = ["n1", "n2", "n3"].into_iter().find(|n| *n != source);
        let target = target.expect("there are three").to_owned();
        let wanted = fill(&client, 0, 40_000, 1_000).await;
        client.throttle(Some(5 << 20)).await.expect("a limit");
        order(&client, 0, &target).await;
        (source, target, wanted)
    });
    let copied = |cluster: &mut Cluster, bytes: u64| {
        let node = cluster.node(&target);
        wait_for("some bytes are copied", || {
            let view = node.get("/v1/cluster/moves")?;
            let moves = view["moves"].as_array()?.clone();
            let mine = moves.iter().find(|m| m["partition"] == 0)?;
            (mine["bytes_done"].as_u64()? >= bytes).then_some(())
        });
    };
    // Long enough for a checkpoint of the pass.
    copied(&mut cluster, 14 << 20);
    cluster.node(&target).kill();
    cluster.node(&target).start_ready();
    copied(&mut cluster, 20 << 20);
    cluster.node(&source).kill();
    cluster.node(&source).start_ready();
    let to = target.clone();
    with_client(addrs, async move |client| {
        wait("the limit goes", async || {
            client.throttle(Some(0)).await.ok()
        })
        .await;
        moved(&client, &to).await;
        let told = last_move(&client, 0).await;
        assert_eq!(told.outcome, "flipped");
        let seen = wait("the content", async || content(&client, 0).await).await;
        assert_eq!(seen.len(), wanted.len(), "nothing twice");
        assert_eq!(seen.into_iter().collect::<BTreeSet<_>>(), wanted);
    });
}

#[test]
fn a_whole_copy_of_a_dead_owner_is_promoted_and_the_owner_comes_back() {
    let (mut cluster, addrs) = cluster_with_topic("moves-promote", 4);
    let (source, target, wanted) = with_client(addrs.clone(), async move |client| {
        let source = wait("an owner", async || owner(&client, 0).await).await;
        let target = ["n1", "n2", "n3", "n4"].into_iter().find(|n| *n != source);
        let target = target.expect("there are four").to_owned();
        let wanted = fill(&client, 0, 20_000, 1_000).await;
        client.throttle(Some(4 << 20)).await.expect("a limit");
        order(&client, 0, &target).await;
        (source, target, wanted)
    });
    // Without the others nothing can be committed: the copy becomes whole, and cannot flip.
    let others: Vec<String> = cluster
        .nodes
        .iter()
        .map(|node| node.id.clone())
        .filter(|id| *id != source && *id != target)
        .collect();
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
    let alive: Vec<String> = cluster
        .nodes
        .iter()
        .filter(|node| node.id != source)
        .map(|node| node.addr())
        .collect();
    let to = target.clone();
    let expected = wanted.clone();
    with_client(alive, async move |client| {
        moved(&client, &to).await;
        let told = last_move(&client, 0).await;
        assert_eq!(told.outcome, "promoted", "{told:?}");
        assert_eq!(told.freeze_us, 0, "nobody was frozen");
        let seen = wait("the content", async || content(&client, 0).await).await;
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
        let seen = wait("the content", async || content(&client, 0).await).await;
        assert_eq!(seen.len(), wanted.len(), "nothing twice");
        assert_eq!(owner(&client, 0).await, Some(target));
    });
}

/// The generator of one run. Its seed is printed, and can be set with `NARAD_TEST_SEED`.
fn seeded_rng() -> StdRng {
    let given = std::env::var("NARAD_TEST_SEED").ok();
    let seed = given
        .and_then(|text| text.parse().ok())
        .unwrap_or_else(rand::random);
    println!("NARAD_TEST_SEED={seed}");
    StdRng::seed_from_u64(seed)
}

/// Rounds of a run; more of them for a long one.
fn rounds() -> u32 {
    let given = std::env::var("NARAD_TEST_ROUNDS").ok();
    given.and_then(|text| text.parse().ok()).unwrap_or(6)
}

/// Produces to partition 0 until told to stop; what was acked. A call whose outcome is not known
/// acks nothing.
fn load(addrs: Vec<String>, halt: Arc<AtomicBool>) -> std::thread::JoinHandle<BTreeSet<String>> {
    std::thread::spawn(move || {
        with_client(addrs, async move |client| {
            let mut acked = BTreeSet::new();
            let mut n = 0;
            while !halt.load(Ordering::SeqCst) {
                let values: Vec<String> =
                    (0..20).map(|i| format!("c{n}-{i}-{:0<100}", "")).collect();
                let records: Vec<Record> = values
                    .iter()
                    .map(|value| Record::new(value.as_bytes().to_vec()))
                    .collect();
                n += 1;
                let named = Some(PartitionIndex(0));
                match client.produce_once(TOPIC, &records, named).await {
                    Ok(results) => acked.extend(
                        values
                            .into_iter()
                            .zip(results)
                            .filter_map(|(value, result)| result.ok().map(|_| value)),
                    ),
                    Err(error) => {
                        assert!(error.is_transient() || error.outcome_unknown(), "{error}");
                    }
                }
                glommio::timer::sleep(Duration::from_millis(3)).await;
            }
            acked
        })
    })
}

#[test]
fn nothing_is_lost_when_nodes_die_or_stand_still_at_any_moment_of_a_move() {
    let (mut cluster, addrs) = cluster_with_topic("moves-chaos", 3);
    let stop = Arc::new(AtomicBool::new(false));
    let load = load(addrs.clone(), stop.clone());
    let mut rng = seeded_rng();
    let ids = ["n1", "n2", "n3"];
    for round in 0..rounds() {
        let target = ids[rng.random_range(0..3)];
        let victim = ids[rng.random_range(0..3)];
        let (ask, ms) = (addrs.clone(), rng.random_range(0..500));
        with_client(ask, async move |client| {
            // Refused when it is there already, or an old copy is in the way: then without a move.
            let _ = client.move_to(TOPIC, PartitionIndex(0), target).await;
            glommio::timer::sleep(Duration::from_millis(ms)).await;
        });
        println!("round {round}: to {target}, after {ms} ms {victim}");
        if rng.random_bool(0.5) {
            cluster.node(victim).kill();
            std::thread::sleep(Duration::from_millis(rng.random_range(0..6_000)));
            cluster.node(victim).start_ready();
        } else {
            // Longer than a freeze lives, sometimes longer than a death takes.
            cluster.node(victim).signal(Signal::SIGSTOP);
            std::thread::sleep(Duration::from_millis(rng.random_range(1_500..6_500)));
            cluster.node(victim).signal(Signal::SIGCONT);
        }
        std::thread::sleep(Duration::from_millis(rng.random_range(0..1_500)));
    }
    std::thread::sleep(Duration::from_secs(1));
    stop.store(true, Ordering::SeqCst);
    let acked = load.join().expect("the load goes through");
    assert!(acked.len() > 100, "{} records", acked.len());
    with_client(addrs, async move |client| {
        wait("every move ends", async || {
            let view = client.describe_topic(TOPIC).await.ok()?;
            view.partitions[0].target.is_empty().then_some(())
        })
        .await;
        wait("every acked record is there", async || {
            let seen: BTreeSet<String> = content(&client, 0).await?.into_iter().collect();
            let missing = acked.difference(&seen).count();
            println!(
                "{} acked, {} shown, {missing} missing",
                acked.len(),
                seen.len()
            );
            (missing == 0).then_some(())
        })
        .await;
    });
}
