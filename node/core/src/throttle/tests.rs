//! The throttles of a modelled cluster, judged by what copies and clients get.

use super::*;
use model::{Cluster, Disk, Outcome};

mod coupled;
mod disks;
mod model;
mod rates;

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;
const MINUTE: u64 = 60;
const HOUR: u64 = 60 * MINUTE;

/// Node 0 has clients and this disk, and copies to an idle node with a far faster one.
fn one_busy_source(disk: Disk) -> Cluster {
    let mut cluster = Cluster::new(&[disk, Disk::single(100_000, 0)]);
    cluster.nodes[1].has_clients = false;
    cluster.run(5);
    cluster.begin(0, 1);
    cluster
}

/// Copies keep the promise, and take little more from clients that suffer.
#[track_caller]
fn assert_at_floor(outcome: &Outcome) {
    assert!((0.5..0.62).contains(&outcome.share()), "{outcome:?}");
}
