//! Clusters for tests that need a failure to be noticed: a death, an election, an expired freeze
//! or a peer that does not answer.
//!
//! Their nodes have the real lateness and short timeouts, so a busy machine may cause any of those
//! too. A test that only restarts a node is better off with a steady cluster.

use super::{Cluster, HOLD};

/// Short enough that a death shows in a test, long enough for a busy machine.
pub const TIMEOUTS: [&str; 7] = [
    "--election-min-ms=800",
    "--election-max-ms=1600",
    "--move-lease-ms=3000",
    "--clock-drift-ms=200",
    "--dead-after-ms=4000",
    "--force-promote-after-ms=8000",
    "--freeze-ttl-ms=2000",
];

/// As [`super::no_nodes`].
pub fn no_nodes(name: &str) -> Cluster {
    let mut cluster = super::no_nodes(name);
    cluster.defaults.extend(TIMEOUTS);
    cluster.env.retain(|(variable, _)| variable == HOLD);
    cluster
}

/// As [`super::founders`].
pub fn founders(name: &str, count: usize, more: &[&str]) -> Cluster {
    let mut cluster = no_nodes(name);
    cluster.try_add_founders("n", count, more).unwrap();
    cluster
}

/// As [`super::started`].
pub fn started(name: &str, count: usize, more: &[&str]) -> Cluster {
    let mut cluster = founders(name, count, more);
    cluster.start_ready();
    cluster
}
