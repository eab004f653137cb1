//! The last release beside this one.

use super::going_back::{self, Finalized};
use super::{
    LAST, assert_surface_listed, mixed_pair, move_compacted, program, recent, upgrade_under_load,
};
use crate::moves::lending::move_large_partition;
use crate::old_data::{jobs, keys_and_schedules, purged_key};
use crate::support::wait_for;
use narad_wire::limits::{BULK_STREAM_POOL_BYTES, REPLAY_EMPTY_INTERVAL_MS};

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn its_nodes_are_upgraded_one_by_one_under_load() {
    upgrade_under_load(LAST);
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
    move_with_lending("n1");
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn a_large_partition_moves_from_a_new_node_to_an_old_one() {
    move_with_lending("n2");
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn encrypted_copies_pass_between_an_old_node_and_a_new_one() {
    crate::security::encrypted_copies::move_there_and_back(Some(&program(LAST)));
}

fn move_with_lending(old: &str) {
    let cluster = mixed_pair("mixed-lending", LAST, old);
    let source = &cluster.nodes[0];
    crate::run(&source.addr(), "topic create t --partitions 1");
    crate::move_to(&source.addr(), "n1");

    move_large_partition(&cluster);
    // A source lends only to a target that offers receipts.
    wait_for("the lent bytes are counted", || {
        let lent_bytes = source.metric("narad_copy_lent_bytes_total")?;
        (lent_bytes >= BULK_STREAM_POOL_BYTES as u64).then_some(())
    });
}

fn move_keyed_jobs(old: &str) {
    let cluster = mixed_pair("mixed-keys", LAST, old);
    let source = &cluster.nodes[0];

    keys_and_schedules::leave(source);
    jobs::gather(source, &keys_and_schedules::TOPICS, "n2");
    keys_and_schedules::go_on(source);

    // The purge passes from one release to the other, and its result moves back.
    purged_key::leave(source, "n2");
    jobs::gather(source, &[purged_key::TOPIC], "n1");
    purged_key::go_on(source);
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn a_new_owner_reads_nothing_again_for_the_ids_and_keys_of_an_old_source() {
    recent::take_over_ids_and_keys(LAST);
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn the_command_guards_unfinished_jobs_where_its_node_does_not() {
    let cluster = mixed_pair("mixed-guard", LAST, "n1");
    let old = cluster.nodes[0].addr();
    crate::run(&old, "topic create t --partitions 1");
    crate::run(&old, "produce t --count 2 --size 1");
    crate::wait_appended(&old, 2);

    let refusal = crate::fails(&old, &crate::words("topic alter t --retention-ms 1ms"));

    crate::says(&refusal, &["2 stored", "--accept-loss"]);
    crate::run(&old, "topic alter t --retention-ms 7d");
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn a_follower_of_an_old_owner_gets_its_records_and_does_not_spin() {
    let cluster = mixed_pair("mixed-follow", LAST, "n1");
    let old = &cluster.nodes[0];
    crate::run(&old.addr(), "cluster pause");
    crate::run(&old.addr(), "topic create t --partitions 1");
    crate::move_to(&old.addr(), "n1");
    let replays = || old.metric("narad_calls_total{call=\"Replay\"").unwrap_or(0);

    let began = std::time::Instant::now();
    let mut reader = crate::queue::replays::Reader::start(&old.addr(), "replay t --follow");
    let waiting = "/v1/topics/t/records?partition=0&wait=1s";
    assert_eq!(
        cluster.nodes[1].http("GET", waiting),
        Some((200, String::new()))
    );
    wait_for("the follower has asked again", || {
        (replays() >= 50).then_some(())
    });

    // The request makes fewer than 30 calls in its second, since its pauses double up to 200 ms.
    // The follower begins with two calls. A slow machine only makes fewer.
    let count = replays();
    let follower_max = 2 + began.elapsed().as_millis() as u64 / REPLAY_EMPTY_INTERVAL_MS;
    assert!(count <= 29 + follower_max, "{count}");
    let lines = crate::numbered("new", 3);
    crate::produce(&old.addr(), "t", &lines);
    assert_eq!(reader.take(3), lines);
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
