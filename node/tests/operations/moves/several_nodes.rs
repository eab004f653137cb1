//! Drains of several nodes at once, and the copies of a drain that is cancelled.

use crate::support::{Node, quick, started, wait_for, wait_settled};
use crate::{fails, json, produce_everywhere, run, says, wait_consumed, wait_dead, words};
use serde_json::Value;

fn wait_members(node: &Node, field: &str, expected: [impl Into<Value>; 5]) {
    let expected = expected.map(Into::into);

    wait_for(&format!("{field} is {expected:?}"), || {
        let view = node.get("/v1/cluster/members")?;
        let found = view["members"]
            .as_array()?
            .iter()
            .map(|member| &member[field]);
        found.eq(&expected).then_some(())
    });
}

#[test]
fn two_nodes_drain_together_or_not_at_all_and_a_cancel_ends_their_copies() {
    let mut cluster = started("several-nodes", 5, &[]);
    cluster.leader();
    let node = &cluster.nodes[0];
    let server = node.addr();
    run(&server, "topic create t --partitions 10");
    wait_members(node, "owned", [2; 5]);

    let typo = fails(&server, &words("cluster decommission n4 n55"));
    says(&typo, &["there is no member n55"]);
    let too_many = fails(
        &server,
        &words("cluster decommission n3 n4 n5 --if-possible"),
    );
    says(&too_many, &["is needed as a voter"]);
    wait_members(node, "draining", [false; 5]);

    // Any node passes the dry run on to the leader.
    for asked in &cluster.nodes[..2] {
        let plan = json(
            &asked.addr(),
            &words("cluster decommission n4 n5 n4 --dry-run"),
        );
        let steps = plan["steps"].as_array().unwrap();
        assert_eq!(plan["total_steps"], 4);
        assert!(
            steps.iter().all(|step| step["to"].as_str() < Some("n4")),
            "{plan}"
        );
    }

    // At this rate a copy takes a quarter of an hour.
    let lines = produce_everywhere(&server, "t", 10, 10);
    for partition in 0..10 {
        run(
            &server,
            &format!("produce t --partition {partition} --count 32 --size 64KiB"),
        );
    }
    wait_settled(&server);
    run(&server, "cluster throttle 4KiB/s");
    for node in &cluster.nodes {
        let limit = "narad_copy_limit_bytes_per_second";
        wait_for(limit, || (node.metric(limit)? == 4_096).then_some(()));
    }

    run(&server, "cluster decommission n4 n5");
    wait_members(node, "outbound", [0, 0, 0, 2, 2]);
    run(&server, "cluster decommission n4 n5 --cancel");
    wait_members(node, "outbound", [0; 5]);
    wait_members(node, "owned", [2; 5]);

    run(&server, "cluster throttle unlimited");
    for _ in 0..2 {
        let said = run(&server, "cluster decommission n4 n5 --wait");
        says(
            &said,
            &["n4 is out of the cluster", "n5 is out of the cluster"],
        );
    }

    run(&server, "cluster decommission n3 --yes");
    let too_late = fails(&server, &words("cluster decommission n5 n3 --cancel"));
    says(&too_late, &["n3 stays", "n5 had left"]);
    wait_consumed(&server, "t", &lines);
}

#[test]
fn a_dry_run_passes_over_a_node_that_has_left_and_a_cancel_over_a_forgotten_one() {
    let mut cluster = quick::started("former-members", 5, &[]);
    cluster.leader();
    let server = cluster.nodes[0].addr();
    run(&server, "cluster decommission n5 --wait");

    for nodes in ["n5", "n5 n4"] {
        let command = format!("cluster decommission {nodes} --dry-run");
        let gone = ["n5 is out of the cluster already"];
        says(&run(&server, &command), &gone);
        says(&json(&server, &words(&command))["notes"].to_string(), &gone);
    }

    cluster.node("n4").kill();
    wait_dead(&mut cluster, 0, "n4");
    run(&server, "cluster forget n4 --accept-loss");
    let refused = fails(&server, &words("cluster decommission n4 n3 --dry-run"));
    says(&refused, &["keep its disk"]);

    // n3 is needed as a voter, so its drain lasts.
    run(&server, "cluster decommission n3 --yes");
    let told = fails(&server, &words("cluster decommission n4 n3 --cancel"));
    says(&told, &["n3 stays", "n4 has not left cleanly"]);
    wait_for("n3 drains no more", || {
        let view = cluster.nodes[0].get("/v1/cluster/members")?;
        (view["members"][2]["draining"] == false).then_some(())
    });
}
