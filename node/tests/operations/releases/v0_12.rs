//! Release 0.12.0 beside this one.

use super::{
    V0_12, assert_surface_listed, mixed_pair, move_compacted, move_jobs, upgrade_under_load,
};
use crate::cluster::leaders::hand_lead_to;

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn its_nodes_are_upgraded_one_by_one_under_load() {
    upgrade_under_load(V0_12, Some("max_rate"));
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn running_jobs_move_from_an_old_node_to_a_new_one() {
    move_jobs(V0_12, "n1");
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn running_jobs_move_from_a_new_node_to_an_old_one() {
    move_jobs(V0_12, "n2");
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn compacted_segments_move_from_an_old_node_to_a_new_one() {
    move_compacted(V0_12, "n1");
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn compacted_segments_move_from_a_new_node_to_an_old_one() {
    move_compacted(V0_12, "n2");
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn a_rate_is_refused_or_reported_as_missing_at_either_node() {
    let cluster = mixed_pair("mixed-rate", V0_12, "n1");
    for (node, refusal) in cluster
        .nodes
        .iter()
        .zip(["without its max_rate", "held back by n1"])
    {
        let server = node.addr();
        let name = node.id.as_str();
        let refused = |verb, name| crate::fails(&server, &["topic", verb, name, "--max-rate=5/s"]);
        crate::says(&refused("create", name), &[refusal]);
        crate::says(&refused("alter", "n1"), &["upgrade"]);
    }
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn a_new_node_warns_of_its_disk_under_an_old_leader() {
    let mut cluster = mixed_pair("mixed-warning", V0_12, "n1");
    hand_lead_to(&mut cluster, "n1");
    let new = &cluster.nodes[1];
    let shown = new.member("n2").unwrap()["disk_warning"].take();
    let expected = narad::data_dir::disk_warning(&new.dir);
    assert_eq!(shown.as_str(), expected.as_deref());
}

#[test]
#[ignore = "needs an earlier release: scripts/releases.sh runs it"]
fn its_surface_is_listed() {
    assert_surface_listed(V0_12);
}
