//! A voter that stays dead lends its vote to a learner.

use super::leaders::hand_lead_to;
use crate::support::{Cluster, quick, votes, wait_for};
use crate::{ok, produce_everywhere, wait_consumed};

const THREE_VOTERS: &str = "--max-voters=3";

/// The voters as n5 lists them.
fn voters(cluster: &mut Cluster) -> Option<Vec<String>> {
    let view = cluster.node("n5").get("/v1/cluster/members")?;
    let voters = view["members"]
        .as_array()?
        .iter()
        .filter(|member| votes(member));
    voters
        .map(|member| member["id"].as_str().map(String::from))
        .collect()
}

fn wait_voters(cluster: &mut Cluster, ids: [&str; 3]) {
    wait_for(&format!("{ids:?} vote"), || {
        voters(cluster).filter(|voters| *voters == ids)
    });
}

fn three_voters_and_two_learners(name: &str) -> Cluster {
    let mut cluster = quick::started(name, 3, &[THREE_VOTERS]);
    let join = format!("--join={}", cluster.addrs().join(","));
    for id in ["n4", "n5"] {
        cluster.add(id, &[THREE_VOTERS, &join]);
        cluster.node(id).start_ready();
    }
    cluster
}

#[test]
fn losses_in_a_row_leave_a_leader_and_the_dead_return_as_learners_with_their_records() {
    let mut cluster = three_voters_and_two_learners("votes-move-on");
    let server = cluster.node("n5").addr();
    ok(&server, &["topic", "create", "t", "--partitions", "5"]);
    let lines = produce_everywhere(&server, "t", 5, 10);

    // A draining node that dropped out of Raft would never hear of its moves.
    ok(&server, &["cluster", "pause"]);
    ok(&server, &["cluster", "decommission", "n1"]);
    cluster.node("n1").kill();
    wait_voters(&mut cluster, ["n2", "n3", "n4"]);
    assert_eq!(cluster.node("n5").member("n1").unwrap()["role"], "learner");

    // None of the first three voters is left.
    cluster.node("n2").kill();
    wait_voters(&mut cluster, ["n3", "n4", "n5"]);
    cluster.node("n3").kill();
    cluster.node("n2").start_ready();
    ok(&server, &["topic", "create", "later", "--partitions", "1"]);

    cluster.node("n3").start_ready();
    cluster.node("n1").start_ready();
    assert_eq!(cluster.node("n5").member("n1").unwrap()["role"], "learner");
    ok(&server, &["cluster", "resume"]);
    assert!(cluster.node("n1").wait_end().success());
    wait_consumed(&server, "t", &lines);
}

#[test]
fn a_voter_gets_its_vote_back_from_a_second_stand_in_that_leads_and_after_a_restore() {
    let mut cluster = three_voters_and_two_learners("votes-return");
    cluster.node("n1").kill();
    wait_voters(&mut cluster, ["n2", "n3", "n4"]);
    cluster.node("n4").kill();
    wait_voters(&mut cluster, ["n2", "n3", "n5"]);

    cluster.node("n4").start_ready();
    hand_lead_to(&mut cluster, "n5");
    cluster.node("n1").start_ready();
    wait_voters(&mut cluster, ["n1", "n2", "n3"]);

    let restored = cluster.node("n2");
    restored
        .next_env
        .push(("NARAD_RESTORED".into(), "true".into()));
    restored.restart();
    wait_voters(&mut cluster, ["n1", "n2", "n3"]);
}

#[test]
fn a_change_of_voters_that_was_left_half_made_holds_no_later_one_up() {
    let mut cluster = three_voters_and_two_learners("half-voter");
    for id in ["n2", "n3"] {
        let node = cluster.node(id);
        node.next_env
            .push(("NARAD_LOSE_REPLY".into(), "replace".into()));
        node.restart();
    }
    wait_voters(&mut cluster, ["n1", "n2", "n3"]);

    cluster.node("n1").kill();
    wait_voters(&mut cluster, ["n2", "n3", "n4"]);
    let logs: String = cluster.nodes.iter().map(|node| node.log()).collect();
    assert!(
        logs.contains("nobody waits for it"),
        "it was left half made"
    );

    cluster.node("n2").kill();
    wait_voters(&mut cluster, ["n3", "n4", "n5"]);
}
