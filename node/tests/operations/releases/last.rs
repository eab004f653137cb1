//! The last release beside this one. CI builds no other.

use super::{LAST, program, upgrade_under_load};
use crate::saved::jobs::{self, Jobs};
use crate::support::founders;
use std::path::Path;

#[test]
fn its_nodes_are_upgraded_one_by_one_under_load() {
    upgrade_under_load(LAST, "redrives");
}

#[test]
fn running_jobs_move_from_an_old_node_to_a_new_one() {
    move_jobs("n1");
}

#[test]
fn running_jobs_move_from_a_new_node_to_an_old_one() {
    move_jobs("n2");
}

/// The clients stay at the source, so that after the move each call passes from one release to the other.
fn move_jobs(old: &str) {
    let mut cluster = founders(&format!("mixed-jobs-{old}"), 2, &[]);
    cluster.node(old).program = program(LAST);
    cluster.start_ready();
    let source = &cluster.nodes[0];
    crate::ok(&source.addr(), &["cluster", "pause"]);
    jobs::create_topics(source);
    jobs::gather(source, "n1");
    let left = Jobs::leave(source);
    jobs::gather(source, "n2");
    left.go_on(source);
    // The old node could not read a redrive's entry.
    let new = cluster.node(if old == "n1" { "n2" } else { "n1" });
    crate::run(&new.addr(), "topic create letters --partitions 1");
    let (_, refusal) = new.http("POST", "/v1/topics/letters/redrive").unwrap();
    crate::says(&refusal, &["upgrade them first"]);
}

#[test]
fn job_control_waits_for_the_last_old_member() {
    let mut cluster = founders("mixed-job-control", 2, &[]);
    cluster.nodes[0].program = program(LAST);
    crate::with_topic(&mut cluster);
    crate::job_control::is_held_back(&cluster.nodes[1]);
}

/// So a removal cannot be hidden by taking it off the list.
#[test]
fn its_surface_is_listed() {
    let program = program(LAST);
    let source = Path::new(&program).with_file_name("source");
    let surface = crate::surface::of("surface-last", &program, &source);
    crate::surface::assert_listed(&surface.without_wording());
}
