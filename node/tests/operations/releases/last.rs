//! The last release beside this one. CI builds no other.

use super::{LAST, assert_surface_listed, move_compacted, move_jobs, upgrade_under_load};
use crate::old_data::{failures, jobs};
use crate::{fails, says, words};
use narad_core::features::Feature;

#[test]
fn its_nodes_are_upgraded_one_by_one_under_load() {
    let lacked = Feature::unsupported_by_version("0.16.0").next();
    upgrade_under_load(LAST, lacked.map(|(_, name)| name));
}

#[test]
fn running_and_failed_jobs_and_a_rate_move_from_an_old_node_to_a_new_one() {
    move_jobs_and_failures("n1");
}

#[test]
fn running_and_failed_jobs_and_a_rate_move_from_a_new_node_to_an_old_one() {
    move_jobs_and_failures("n2");
}

fn move_jobs_and_failures(old: &str) {
    let cluster = move_jobs(LAST, old);
    let source = &cluster.nodes[0];

    failures::create_topics(source);
    jobs::gather(source, &failures::TOPICS, "n1");
    failures::leave(source);
    jobs::gather(source, &failures::TOPICS, "n2");
    failures::go_on(source);

    for node in &cluster.nodes {
        let line = format!("peek {} --search x", failures::TOPICS[0]);
        says(
            &fails(&node.addr(), &words(&line)),
            &["needs release 0.17.0"],
        );
    }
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
fn its_surface_is_listed() {
    assert_surface_listed(LAST);
}
