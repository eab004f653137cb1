//! Three nodes under faults chosen at random (seeded): cut off, stopped, restarted from disk,
//! leadership moved, while a writer goes on. What was acked is there exactly once, in order, on
//! every node, whatever happened.

use crate::support::*;
use narad_hooks::tasks;
use narad_raft::ProposeError;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

const THREE: [&str; 3] = ["a", "b", "c"];
const FAULTS: usize = 14;

/// What the writer knows of its proposals, by text.
#[derive(Default)]
struct Written {
    acked: BTreeMap<String, u64>,
    refused: Vec<String>,
}

type Nodes = Rc<RefCell<Vec<Node>>>;

async fn keep_writing(nodes: Nodes, written: Rc<RefCell<Written>>, stop: Rc<Cell<bool>>) {
    let mut number = 0u64;
    while !stop.get() {
        let leads: Vec<_> = nodes
            .borrow()
            .iter()
            .filter(|node| node.is_leader())
            .cloned()
            .collect();

        for node in leads {
            number += 1;
            let text = format!("w{number}");
            match node
                .propose_within(text.clone().into_bytes(), Duration::from_millis(700))
                .await
            {
                Ok((index, _)) => {
                    written.borrow_mut().acked.insert(text, index);
                }
                Err(ProposeError::NotLeader { .. }) => written.borrow_mut().refused.push(text),
                Err(error) => assert!(error.is_unknown(), "{error}"),
            }
        }

        glommio::timer::sleep(Duration::from_millis(3)).await;
    }
}

async fn one_fault(cluster: &Cluster, nodes: &Nodes, random: &mut StdRng) {
    let victim = random.random_range(0..THREE.len());
    let pause = Duration::from_millis(random.random_range(50..1_500));

    match random.random_range(0..4) {
        0 => {
            cluster.cut(nodes.borrow()[victim].id());
            glommio::timer::sleep(pause).await;
            cluster.heal();
        }
        1 | 2 => {
            let gone = nodes.borrow_mut().remove(victim);
            let id = gone.id().to_owned();
            cluster.stop(gone).await;
            glommio::timer::sleep(pause).await;
            let back = cluster.start(&id).await;
            nodes.borrow_mut().insert(victim, back);
        }
        _ => {
            let all = nodes.borrow().clone();
            let lead = leader(&all).await;
            // May be refused or not be taken: both are fine here.
            let _ = lead
                .transfer_leader(THREE[victim], Duration::from_millis(800))
                .await;
        }
    }

    glommio::timer::sleep(pause / 2).await;
}

/// Acked is there once, at its index; refused is not there.
fn check(written: &Written, node: &Node) {
    assert!(
        written.acked.len() > 50,
        "the writer got through: {}",
        written.acked.len()
    );
    let mut found = BTreeMap::new();
    for (index, bytes) in &node.machine().borrow().applied {
        let text = String::from_utf8(bytes.clone()).unwrap();
        assert_eq!(
            found.insert(text.clone(), *index),
            None,
            "{text} is there twice"
        );
    }
    for (text, index) in &written.acked {
        assert_eq!(found.get(text), Some(index), "{text} was acked");
    }
    for text in &written.refused {
        assert!(!found.contains_key(text), "{text} was refused for certain");
    }
}

async fn storm(seed: u64) {
    let mut cluster = Cluster::new("storm");
    cluster.snapshot_every = 60;
    cluster.keep_entries = 20;
    let mut random = StdRng::seed_from_u64(seed);
    let nodes: Nodes = Rc::new(RefCell::new(cluster.found(&THREE).await));
    let written = Rc::new(RefCell::new(Written::default()));
    let stop = Rc::new(Cell::new(false));
    let writer = tasks::spawn(keep_writing(nodes.clone(), written.clone(), stop.clone()));
    for _ in 0..FAULTS {
        one_fault(&cluster, &nodes, &mut random).await;
    }
    stop.set(true);
    writer.await;
    let all = nodes.borrow().clone();
    write(&all, "end").await;
    converge(&all).await;
    check(&written.borrow(), &all[0]);
    for node in all {
        cluster.stop(node).await;
    }
}

#[test]
fn acked_is_there_once_and_refused_is_not_there() {
    for seed in 1..=2 {
        println!("seed {seed}");
        run(storm(seed));
    }
}

mod long {
    #[test]
    #[ignore = "takes long: scripts/long.sh runs it"]
    fn many_storms() {
        let seeds = std::env::var("NARAD_RAFT_SEEDS").map_or(20, |seeds| seeds.parse().unwrap());
        for seed in 100..100 + seeds {
            println!("seed {seed}");
            super::run(super::storm(seed));
        }
    }
}
