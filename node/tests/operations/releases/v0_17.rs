//! Release 0.17.0 beside this one.

use super::{V0_17, assert_surface_listed, move_jobs_and_failures, program, upgrade_under_load};
use crate::recovery::{salvage, staged};

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn its_nodes_are_upgraded_one_by_one_under_load() {
    upgrade_under_load(V0_17, Some("salvage_points"));
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn running_and_failed_jobs_and_a_rate_move_both_ways() {
    for old in ["n1", "n2"] {
        move_jobs_and_failures(V0_17, old);
    }
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn its_surface_is_listed() {
    assert_surface_listed(V0_17);
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn a_salvage_into_its_cluster_tells_lost_topics_from_deleted_ones() {
    let program = program(V0_17);
    salvage::salvage_a_lost_topic(Some(&program));
    salvage::salvage_a_deleted_and_a_damaged_topic(Some(&program));
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn what_it_has_copied_from_a_dead_node_is_salvaged_after_an_upgrade() {
    staged::upgrade_the_target_before_forget(&program(V0_17));
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn new_jobs_go_around_an_old_node_that_is_paused() {
    crate::cluster::sick_peers::pause_an_owner(Some(&program(V0_17)));
}
