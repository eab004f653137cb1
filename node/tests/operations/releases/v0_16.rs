//! Release 0.16.0 beside this one.

use super::{
    V0_16, assert_surface_listed, move_compacted, move_jobs_and_failures, upgrade_under_load,
};
use crate::old_data::failures;
use crate::{fails, says};

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn its_nodes_are_upgraded_one_by_one_under_load() {
    upgrade_under_load(V0_16, Some("heirs_by_room"));
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn running_and_failed_jobs_and_a_rate_move_both_ways_and_a_search_is_refused() {
    for old in ["n1", "n2"] {
        let cluster = move_jobs_and_failures(V0_16, old);
        for node in &cluster.nodes {
            let search = ["peek", failures::TOPICS[0], "--search", "x"];
            says(&fails(&node.addr(), &search), &["needs release 0.17.0"]);
        }
    }
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn compacted_segments_move_both_ways() {
    for old in ["n1", "n2"] {
        move_compacted(V0_16, old);
    }
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn its_surface_is_listed() {
    assert_surface_listed(V0_16);
}
