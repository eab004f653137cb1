//! The last release beside this one. CI builds no other.

mod going_back;

use super::{
    LAST, assert_surface_listed, move_compacted, move_jobs_and_failures, upgrade_under_load,
};
use crate::old_data::{details, jobs};
use crate::recovery::salvage;
use crate::support::commands::run;
use crate::support::wait_for;
use narad_core::features::Feature;

#[test]
fn its_nodes_are_upgraded_one_by_one_under_load() {
    let lacked = Feature::unsupported_by_version("0.19.0").next();
    upgrade_under_load(LAST, lacked.map(|(_, name)| name));
}

#[test]
fn a_schedule_is_unsupported_while_one_of_its_nodes_is_a_member() {
    let cluster = super::mixed_pair("mixed-schedule", LAST, "n1");
    run(&cluster.nodes[1].addr(), "topic create t");

    for node in &cluster.nodes {
        let set = crate::words("schedule set t s --every 1s --json");
        crate::says(&crate::fails(&node.addr(), &set), &["unsupported"]);
    }
    run(&cluster.nodes[0].addr(), "topic create still-works");
}

#[test]
fn replacing_and_fairness_are_unsupported_while_one_of_its_nodes_is_a_member() {
    let cluster = super::mixed_pair("mixed-keys", LAST, "n1");

    for (at, node) in cluster.nodes.iter().enumerate() {
        for flag in ["replace-waiting", "fair", "key-max-leases=2"] {
            let name = flag.replace('=', "-");
            let line = format!("topic create {name}-{at} --{flag} --json");
            crate::says(
                &crate::fails(&node.addr(), &crate::words(&line)),
                &["unsupported"],
            );
        }
    }
}

#[test]
fn running_and_failed_jobs_and_a_rate_move_from_an_old_node_to_a_new_one() {
    move_jobs_and_details("n1");
}

#[test]
fn running_and_failed_jobs_and_a_rate_move_from_a_new_node_to_an_old_one() {
    move_jobs_and_details("n2");
}

fn move_jobs_and_details(old: &str) {
    let cluster = move_jobs_and_failures(LAST, old);
    let source = &cluster.nodes[0];

    details::leave(source);
    jobs::gather(source, &[details::TOPIC], "n2");
    cluster.nodes.iter().for_each(details::assert_found);
}

#[test]
fn compacted_segments_move_from_an_old_node_to_a_new_one() {
    move_compacted(LAST, "n1");
}

#[test]
fn compacted_segments_move_from_a_new_node_to_an_old_one() {
    move_compacted(LAST, "n2");
}

#[test]
fn a_new_owner_reads_nothing_again_for_the_ids_and_keys_of_an_old_source() {
    let cluster = super::mixed_pair("mixed-takeover", LAST, "n1");
    let target = &cluster.nodes[1];
    let server = target.addr();
    let with_old_id = "produce steps --count 1 --size 20 --key k --dedup-id old";

    run(&server, "topic create steps --partitions 1 --ordered");
    jobs::gather(target, &["steps"], "n1");
    run(&server, with_old_id);
    run(
        &server,
        "produce steps --count 500 --size 10000 --key k --auto-dedup",
    );

    jobs::gather(target, &["steps"], "n2");
    let reread_bytes = wait_for("a ready owner", || {
        let moves = target.get("/v1/cluster/moves")?;
        let mut finished = moves["finished"].as_array()?.iter();
        let ready = finished.find(|view| view["target"] == "n2" && view["ready_us"] != 0)?;
        ready["reread_bytes"].as_u64()
    });
    run(&server, with_old_id);

    assert_eq!(reread_bytes, 0);
    let topic = target.get("/v1/topics/steps").unwrap();
    assert_eq!(topic["partitions"][0]["hwm"], 501);
}

#[test]
fn its_surface_is_listed() {
    assert_surface_listed(LAST);
}

#[test]
fn a_salvage_into_its_cluster_tells_lost_topics_from_deleted_ones() {
    let program = super::program(LAST);
    salvage::salvage_a_lost_topic(Some(&program));
    salvage::salvage_a_deleted_and_a_damaged_topic(Some(&program));
}

#[test]
fn new_jobs_go_around_an_old_node_that_is_paused() {
    crate::cluster::sick_peers::pause_an_owner(Some(&super::program(LAST)));
}

#[test]
fn a_backup_with_its_node_or_its_command_warns_of_nothing_and_restores() {
    let cluster = super::mixed_pair("mixed-backup", LAST, "n1");

    for (name, program) in [
        ("new", crate::support::program()),
        ("old", &super::program(LAST)),
    ] {
        let printed = super::back_up_through_n2(&cluster, program, name);
        assert!(!printed.contains("may lack jobs"), "{printed}");

        for node in &cluster.nodes {
            let backup = cluster.dir.join(name).join(&node.id);
            let restored = backup.with_extension("restored");
            let [backup, restored] = [&backup, &restored].map(|dir| dir.to_str().unwrap());
            crate::ok("", &["restore", backup, "--data-dir", restored]);
            crate::ok("", &["verify", restored]);
        }
    }
}
