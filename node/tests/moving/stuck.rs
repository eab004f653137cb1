//! What operators see of moves and drains that get no further.
//!
//! Either counts as stuck after `--dead-after-ms`, so those tests need quick nodes.

use crate::stage::{Steps, TOPIC, begin, begin_quick, check_end, order_planned};
use crate::support::commands::{ok, run};
use crate::support::{Node, quick, wait_for};

fn wait_metric(node: &Node, name: &str, value: Option<u64>) {
    wait_for(name, || (node.metric(name) == value).then_some(()));
}

fn stuck_moves(reason: &str) -> String {
    format!(r#"narad_stuck_moves{{reason="{reason}"}}"#)
}

#[test]
fn a_stuck_move_names_its_reason_and_shows_no_hundred_percent_until_it_goes_on() {
    let (mut cluster, addrs, plan, acked) = begin_quick("stuck-move", 20);
    let steps = Steps::of_target(&mut cluster, &plan);
    order_planned(&addrs, &plan);

    // All bytes are copied at both steps.
    for (step, reason) in [("refresh", "transfer"), ("begin", "leader")] {
        let _held = steps.hold(step);
        let target = cluster.node(&plan.to);
        wait_metric(target, &stuck_moves(reason), Some(1));

        wait_for("the move shows an error and no percentage", || {
            let view = &target.get("/v1/cluster/moves")?["moves"][0];
            let is_shown = view["last_error"] != "" && view["percent"].is_null();
            (view["bytes_done"].as_u64()? > 0 && is_shown).then_some(())
        });
    }
    drop(steps);

    check_end(&mut cluster, &addrs, &plan, acked);
    for reason in ["transfer", "leader"] {
        wait_metric(cluster.node(&plan.to), &stuck_moves(reason), Some(0));
    }
}

#[test]
fn the_leader_names_why_a_drain_cannot_finish_until_it_is_cancelled() {
    let cluster = quick::started("stuck-drain", 3, &[]);
    let addrs = cluster.addrs();
    let name = r#"narad_stuck_drains{node="n2",reason="voters"}"#;

    ok(&addrs[0], &["cluster", "decommission", "n2", "--yes"]);
    wait_for(name, || {
        cluster.nodes.iter().find_map(|node| node.metric(name))
    });

    ok(&addrs[0], &["cluster", "decommission", "n2", "--cancel"]);
    for node in &cluster.nodes {
        wait_metric(node, name, None);
    }
}

#[test]
fn a_repeated_order_leaves_its_move_running() {
    let (mut cluster, addrs, plan, acked) = begin("repeated-order", 1);
    let steps = Steps::of_target(&mut cluster, &plan);
    order_planned(&addrs, &plan);
    let held = steps.hold("pass");

    let line = format!("cluster move {TOPIC}/{} --to {}", plan.partition, plan.to);
    assert_eq!(run(&addrs[0], &line), run(&addrs[1], &line));

    drop((held, steps));
    check_end(&mut cluster, &addrs, &plan, acked);
}
