//! Release 0.19.0 beside this one. It is the oldest to which nodes can go back.

use super::going_back::{self, Finalized};
use super::{
    V0_19, assert_surface_listed, mixed_pair, move_compacted, program, recent, upgrade_under_load,
};
use crate::run;

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn its_nodes_are_upgraded_one_by_one_under_load() {
    upgrade_under_load(V0_19, Some("finalization"));
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn a_schedule_is_unsupported_while_one_of_its_nodes_is_a_member() {
    let cluster = mixed_pair("mixed-schedule", V0_19, "n1");
    run(&cluster.nodes[1].addr(), "topic create t");

    for node in &cluster.nodes {
        let set = crate::words("schedule set t s --every 1s --json");
        crate::says(&crate::fails(&node.addr(), &set), &["unsupported"]);
    }
    run(&cluster.nodes[0].addr(), "topic create still-works");
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn replacing_and_fairness_are_unsupported_while_one_of_its_nodes_is_a_member() {
    let cluster = mixed_pair("mixed-keys", V0_19, "n1");

    for (at, node) in cluster.nodes.iter().enumerate() {
        for flag in ["replace-waiting", "fair", "key-max-leases=2"] {
            let name = flag.replace('=', "-");
            let line = format!("topic create {name}-{at} --{flag} --json");
            crate::says(
                &crate::fails(&node.addr(), &crate::words(&line)),
                &["unsupported"],
            );
        }
        crate::says(&run(&node.addr(), "topic list"), &["no topics"]);
    }
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn running_and_failed_jobs_and_a_rate_move_both_ways() {
    for old in ["n1", "n2"] {
        recent::move_jobs_and_details(V0_19, old);
    }
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn compacted_segments_move_both_ways() {
    for old in ["n1", "n2"] {
        move_compacted(V0_19, old);
    }
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn a_new_owner_reads_nothing_again_for_the_ids_and_keys_of_an_old_source() {
    recent::take_over_ids_and_keys(V0_19);
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn its_surface_is_listed() {
    assert_surface_listed(V0_19);
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn a_salvage_into_its_cluster_tells_lost_topics_from_deleted_ones() {
    recent::salvage_lost_and_deleted_topics(V0_19);
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn new_jobs_go_around_an_old_node_that_is_paused() {
    crate::cluster::sick_peers::pause_an_owner(Some(&program(V0_19)));
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn a_backup_with_its_node_or_its_command_warns_of_nothing_and_restores() {
    recent::back_up_and_restore(V0_19);
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn can_stop_and_the_health_of_members_work_with_its_nodes() {
    recent::ask_whether_nodes_can_stop(V0_19);
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn its_nodes_and_its_restore_find_every_job_that_this_release_has_stored() {
    going_back::upgrade_and_go_back(V0_19, Finalized::Never);
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn its_node_holds_the_finalisation_back_and_its_program_is_refused_afterwards() {
    going_back::finalize_against(V0_19, "has format 2");
}
