//! Tenants share a fair topic on three nodes. It checks J18: across partitions and nodes, the next
//! job goes roughly to the key with the fewest jobs in flight.
//!
//! That promise is about shares, so this model does not try every order of events. It plays each
//! of its cases with several seeds, and with workers that call one node or all three.
//!
//! Invariants: the checks know only which jobs the workers have started.

mod cluster;

use crate::rng::Rng;
use cluster::{Cluster, PARTITIONS};

/// One rule that does not hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutation {
    /// A source serves its next keys, however many leases they have.
    CeilingIsIgnored,
    /// An owner tells no level, and that is read as 0.
    OwnerTellsNoLevel,
    /// A level that was told is trusted for a second.
    LevelIsTrustedLong,
    /// An empty owner is left alone for a second, instead of being watched.
    EmptyOwnerRests,
    /// Sources at the same level have equal chances, however many keys they have.
    KeysAreNotWeighed,
    /// The lots and the ceiling do not depend on the size of a batch.
    BatchSizeIsIgnored,
}

const SEEDS: u64 = 4;
const JOB_MS: u64 = 30;
/// The key that floods the topic.
const IMPORT: u64 = 0;

/// A way in which tenants meet, and the worst figure that still keeps the promise.
struct Case {
    figure: &'static str,
    play: fn(&mut Cluster) -> f64,
    at_most: f64,
}

const CASES: [Case; 6] = [
    Case {
        figure: "ms for each quick job beside a slow tenant",
        play: slow_tenant,
        // That is 500 jobs in ten seconds.
        at_most: 20.0,
    },
    Case {
        figure: "jobs of an import before 200 quiet keys",
        play: |cluster| import_before_quiet_keys(cluster, 200),
        at_most: 30.0,
    },
    Case {
        figure: "jobs of an import before one quiet key",
        play: |cluster| import_before_quiet_keys(cluster, 1),
        at_most: 10.0,
    },
    Case {
        figure: "most / fewest jobs of eight equal keys",
        play: |cluster| equal_keys(cluster, [2, 8], 3_000),
        at_most: 1.5,
    },
    Case {
        figure: "most / fewest jobs of equal keys with one slot",
        play: |cluster| equal_keys(cluster, [1, 1], 40_000),
        at_most: 1.5,
    },
    Case {
        figure: "most / fewest jobs of equal keys in batches",
        play: |cluster| {
            cluster.has_batches = true;
            equal_keys(cluster, [1, 16], 15_000)
        },
        at_most: 1.5,
    },
];

fn slow_tenant(cluster: &mut Cluster) -> f64 {
    let quick = 1;
    cluster.produce(0, IMPORT, 200, 3_000);
    cluster.produce(3, quick, 1_500, JOB_MS);
    cluster.add_workers(1, 8);

    cluster.run_ms(10_000);
    10_000.0 / cluster.started_count(quick) as f64
}

fn import_before_quiet_keys(cluster: &mut Cluster, quiet_count: u64) -> f64 {
    cluster.produce(0, IMPORT, 2_000, JOB_MS);
    cluster.add_workers(2, 8);
    cluster.run_ms(300);

    let quiet_keys = 1..=quiet_count;
    for key in quiet_keys.clone() {
        cluster.produce((key as usize + 1) % PARTITIONS, key, 1, JOB_MS);
    }
    cluster.started.clear();
    cluster.run_ms(2_000);

    let last = quiet_keys.map(|key| cluster.started.iter().position(|started| *started == key));
    let before_last = last.map(|at| at.unwrap_or(cluster.started.len())).max();
    let before = &cluster.started[..before_last.unwrap_or(0)];
    before.iter().filter(|key| **key == IMPORT).count() as f64
}

/// The keys lie unevenly, as their hashes would put them.
fn equal_keys(cluster: &mut Cluster, [workers, slots]: [usize; 2], run_ms: u64) -> f64 {
    let partitions = [0, 2, 2, 2, 2, 3, 3, 5];
    for (key, partition) in (0..).zip(partitions) {
        cluster.produce(partition, key, 1_500, JOB_MS);
    }
    cluster.add_workers(workers, slots);
    cluster.run_ms(run_ms);

    let counts = (0..8).map(|key| cluster.started_count(key) as f64);
    counts.clone().fold(0.0, f64::max) / counts.fold(f64::MAX, f64::min)
}

/// Plays every case; the number of runs.
///
/// # Errors
/// The first figure that is beyond its bound.
pub fn check(off: Option<Mutation>) -> Result<usize, String> {
    let mut run_count = 0;

    for case in CASES {
        for seed in 0..SEEDS {
            let follows_records = seed % 2 == 1;
            let mut cluster = Cluster::new(Rng::new(seed), follows_records, off);
            let figure = (case.play)(&mut cluster);

            if figure > case.at_most {
                return Err(format!("J18: {}: {figure:.1}, seed {seed}", case.figure));
            }
            run_count += 1;
        }
    }
    Ok(run_count)
}
