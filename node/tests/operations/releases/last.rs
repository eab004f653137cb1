//! The last release beside this one. CI builds no other.

use super::going_back::{self, Finalized};
use super::{
    LAST, assert_surface_listed, mixed_pair, move_compacted, program, recent, upgrade_under_load,
};
use crate::moves::lending::move_large_partition;
use crate::old_data::{jobs, keys_and_schedules};
use crate::queue::key_commands::produce_keyed;
use narad_core::features::Feature;
use narad_wire::bulk::BulkStatus;

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn its_nodes_are_upgraded_one_by_one_under_load() {
    let lacked = Feature::unsupported_by_version("0.20.0").next();
    upgrade_under_load(LAST, lacked.map(|(_, name)| name));
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn running_and_failed_jobs_and_a_rate_move_from_an_old_node_to_a_new_one() {
    recent::move_jobs_and_details(LAST, "n1");
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn running_and_failed_jobs_and_a_rate_move_from_a_new_node_to_an_old_one() {
    recent::move_jobs_and_details(LAST, "n2");
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn compacted_segments_move_from_an_old_node_to_a_new_one() {
    move_compacted(LAST, "n1");
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn compacted_segments_move_from_a_new_node_to_an_old_one() {
    move_compacted(LAST, "n2");
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn keyed_jobs_and_a_schedule_move_from_an_old_node_to_a_new_one() {
    move_keyed_jobs("n1");
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn keyed_jobs_and_a_schedule_move_from_a_new_node_to_an_old_one() {
    move_keyed_jobs("n2");
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn a_large_partition_moves_from_an_old_node_to_a_new_one() {
    move_without_lending("n1");
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn a_large_partition_moves_from_a_new_node_to_an_old_one() {
    move_without_lending("n2");
}

fn move_without_lending(old: &str) {
    let cluster = mixed_pair("mixed-lending", LAST, old);
    let source = &cluster.nodes[0];
    crate::run(&source.addr(), "topic create t --partitions 1");
    crate::move_to(&source.addr(), "n1");

    move_large_partition(&cluster);
    assert_eq!(source.metric("narad_copy_lent_bytes_total").unwrap_or(0), 0);
    // An old source would have ended the stream at a receipt.
    let log = cluster.nodes[1].log();
    assert!(!log.contains(BulkStatus::Unsupported.explain()), "{log}");
}

fn move_keyed_jobs(old: &str) {
    let cluster = mixed_pair("mixed-keys", LAST, old);
    let source = &cluster.nodes[0];

    keys_and_schedules::leave(source);
    jobs::gather(source, &keys_and_schedules::TOPICS, "n2");
    keys_and_schedules::go_on(source);
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn a_new_owner_reads_nothing_again_for_the_ids_and_keys_of_an_old_source() {
    recent::take_over_ids_and_keys(LAST);
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn an_old_owner_of_a_fair_topic_is_served_and_never_purges_a_key() {
    let cluster = mixed_pair("mixed-purge-key", LAST, "n1");
    let [old, new] = [0, 1].map(|index| cluster.nodes[index].addr());
    crate::run(&new, "topic create t --partitions 1 --fair");
    crate::move_to(&new, "n1");
    produce_keyed(&old, "t", ["a:1", "b:2"].map(String::from).into_iter());

    for server in [&old, &new] {
        for line in ["topic purge t --key a", "topic keys t"] {
            let told = crate::fails(server, &crate::words(line));
            crate::says(&told, &["release 0.21.0"]);
        }
    }

    crate::wait_consumed(&new, "t", &["1".into(), "2".into()]);
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn an_old_node_alters_and_grows_a_topic_and_lists_all_schedules() {
    let cluster = mixed_pair("mixed-schedules", LAST, "n1");
    let old = cluster.nodes[0].addr();
    crate::run(&old, "topic create t --partitions 1");

    let altered = crate::run(&old, "topic alter t --delete-acked --partitions 2");
    let shrunk = crate::fails(&old, &crate::words("topic alter t --fair --partitions 1"));
    assert!(!shrunk.contains("finalised"), "{shrunk}");
    let set = crate::narad(&old, &crate::words("schedule set t s --every 1h")).output();

    crate::says(&altered, &["partitions  2"]);
    crate::says(&crate::text(&set.unwrap()), &["has finalised"]);
    crate::says(&crate::run(&old, "schedule list"), &["t/s"]);
    crate::says(
        &crate::run(&old, "cluster members"),
        &["back to release 0.20.0"],
    );
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn no_client_takes_a_refused_finalisation_to_an_old_node() {
    let mut cluster = mixed_pair("mixed-finalize", LAST, "n1");
    let new = cluster.nodes[1].addr();
    crate::run(&new, "topic create t --partitions 1");
    cluster.add("n3", &[&format!("--join={new}")]);
    cluster.node("n3").start_ready();
    cluster.node("n3").kill();

    // An election may come first, and a slow machine may mark the node dead.
    crate::support::wait_for("the node is named", || {
        let said = crate::fails(&new, &crate::words("schedule set t s --every 1h"));
        said.contains("n3").then_some(())
    });
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn its_surface_is_listed() {
    assert_surface_listed(LAST);
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn a_salvage_into_its_cluster_tells_lost_topics_from_deleted_ones() {
    recent::salvage_lost_and_deleted_topics(LAST);
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn new_jobs_go_around_an_old_node_that_is_paused() {
    crate::cluster::sick_peers::pause_an_owner(Some(&program(LAST)));
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn a_backup_with_its_node_or_its_command_warns_of_nothing_and_restores() {
    recent::back_up_and_restore(LAST);
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn can_stop_and_the_health_of_members_work_with_its_nodes() {
    recent::ask_whether_nodes_can_stop(LAST);
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn a_cluster_that_it_has_not_finalised_goes_back_with_every_job() {
    going_back::upgrade_and_go_back(LAST, Finalized::Never);
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn a_cluster_that_it_has_finalised_goes_back_with_every_job() {
    going_back::upgrade_and_go_back(LAST, Finalized::ByOldRelease);
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn the_first_use_of_its_features_leaves_the_way_back_to_it_open() {
    going_back::upgrade_and_go_back(LAST, Finalized::ByFirstUse);
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn its_node_holds_the_finalisation_back_and_its_program_is_refused_afterwards() {
    going_back::finalize_against(LAST, env!("CARGO_PKG_VERSION"));
}
