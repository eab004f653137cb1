//! The turns of a fair topic's keys across partitions, shards and nodes.

use super::fair_keys::lease_keys;
use super::key_commands::{produce_keyed, wait_indexed};
use crate::support::{Cluster, Node, quick, started, wait_for};
use crate::{described, run};
use narad_core::routing::partition_for_key;
use nix::sys::signal::Signal;
use std::collections::BTreeMap;

const PARTITIONS: u32 = 3;
const SHARDS: &[&str] = &["--shards=3"];

/// A key for each partition.
fn keys() -> Vec<String> {
    let is_in = |key: &String, index| partition_for_key(key.as_bytes(), PARTITIONS).0 == index;
    let key_in = |index| {
        (0..)
            .map(|n: u32| format!("k{n}"))
            .find(|key| is_in(key, index))
    };
    (0..PARTITIONS).filter_map(key_in).collect()
}

/// Each key has a backlog, in a default topic.
fn with_backlogs(cluster: Cluster, keys: &[String]) -> Cluster {
    let server = cluster.nodes[0].addr();
    run(&server, "topic create t --fair");

    for key in keys {
        produce_keyed(&server, "t", (0..900).map(|_| format!("{key}:job")));
    }
    wait_indexed(&server);
    cluster
}

fn counted(keys: impl IntoIterator<Item = String>) -> BTreeMap<String, usize> {
    let mut counts = BTreeMap::new();
    for key in keys {
        *counts.entry(key).or_default() += 1;
    }
    counts
}

/// Gives the first key so many leases that others are to go first for a long time.
fn hold_300_of_first_key(node: &Node) {
    let path = "leases?max=300&visibility=1h&wait=30s&partition=0";
    assert_eq!(
        super::job_control::post(node, path, "").1.lines().count(),
        300
    );
}

#[test]
fn a_key_with_many_leases_waits_for_the_keys_of_other_shards() {
    let keys = keys();
    let cluster = with_backlogs(started("turns-shards", 1, SHARDS), &keys);
    hold_300_of_first_key(&cluster.nodes[0]);

    let leased = counted((0..40).flat_map(|_| lease_keys(&cluster.nodes[0], 1)));

    assert_eq!(
        leased,
        [(keys[1].clone(), 20), (keys[2].clone(), 20)].into()
    );
}

#[test]
fn a_batch_is_full_and_shared_among_the_partitions_of_a_node() {
    let cluster = with_backlogs(started("turns-batch", 1, SHARDS), &keys());

    let leased = counted(lease_keys(&cluster.nodes[0], 90));

    assert_eq!(leased.values().sum::<usize>(), 90);
    assert!(
        leased.values().all(|count| (20..=45).contains(count)),
        "{leased:?}"
    );
}

#[test]
fn the_keys_of_other_nodes_catch_up_before_a_local_key_with_many_leases() {
    let keys = keys();
    let mut cluster = with_backlogs(started("turns-nodes", 3, SHARDS), &keys);
    let owner = described(&cluster.nodes[0].addr(), "t")["partitions"][0]["owner"].take();
    let node = &*cluster.node(owner.as_str().unwrap());
    hold_300_of_first_key(node);

    // On a busy machine, an owner can miss its time, and is then left out for a second. By the
    // rule for plain topics, a run of 60 never comes.
    let mut run_length = 0;
    wait_for("sixty jobs in a row are from other nodes", || {
        while run_length < 60 {
            if lease_keys(node, 1) == keys[..1] {
                run_length = 0;
                return None;
            }
            run_length += 1;
        }
        Some(())
    });
}

#[test]
fn an_owner_that_stands_still_holds_up_no_other_key() {
    let keys = keys();
    let mut cluster = with_backlogs(quick::started("turns-stopped", 3, SHARDS), &keys);
    let partitions = described(&cluster.nodes[0].addr(), "t")["partitions"].take();
    let owner_of = |index: usize| partitions[index]["owner"].as_str().unwrap();
    cluster.node(owner_of(1)).pause();

    let node = &*cluster.node(owner_of(0));
    let mut leased = Vec::new();
    wait_for("both other keys have all their leases", || {
        // The signal takes a moment to stop all threads, in which the owner may still answer.
        let answer = lease_keys(node, 600).into_iter();
        leased.extend(answer.filter(|key| *key != keys[1]));
        (leased.len() == 1_800).then_some(())
    });

    assert_eq!(counted(leased)[&keys[2]], 900);
    cluster.node(owner_of(1)).signal(Signal::SIGCONT);
}
