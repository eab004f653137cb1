//! Release 0.18.0 beside this one.

use super::{
    V0_18, assert_surface_listed, back_up_through_n2, mixed_pair, move_jobs_and_failures, program,
    upgrade_under_load,
};
use crate::recovery::salvage;

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn its_nodes_are_upgraded_one_by_one_under_load() {
    upgrade_under_load(V0_18, Some("load_spreading"));
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn running_and_failed_jobs_and_a_rate_move_both_ways() {
    for old in ["n1", "n2"] {
        move_jobs_and_failures(V0_18, old);
    }
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn its_surface_is_listed() {
    assert_surface_listed(V0_18);
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn a_salvage_into_its_cluster_tells_lost_topics_from_deleted_ones() {
    let program = program(V0_18);
    salvage::salvage_a_lost_topic(Some(&program));
    salvage::salvage_a_deleted_and_a_damaged_topic(Some(&program));
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn new_jobs_go_around_an_old_node_that_is_paused() {
    crate::cluster::sick_peers::pause_an_owner(Some(&program(V0_18)));
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn a_backup_with_its_node_or_its_command_says_what_it_cannot_promise() {
    let cluster = mixed_pair("mixed-backup", V0_18, "n1");

    for (name, program, warning) in [
        ("new", crate::support::program(), "n1: this node is older"),
        ("old", &program(V0_18), "n2: the command is older"),
    ] {
        let printed = back_up_through_n2(&cluster, program, name);
        crate::says(&printed, &[warning, "may lack jobs"]);
    }
}
