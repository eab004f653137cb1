//! The throttles of two real nodes. `narad_core::throttle` tests what they then decide.

use crate::stage::{Steps, check_end, filled, order_planned};
use crate::support::{founders, wait_for};

#[test]
fn both_ends_of_a_move_invite_each_other_to_their_probe() {
    let mut cluster = founders("joint-probe", 3, &[]);
    for node in &mut cluster.nodes {
        let levels = "info,narad_control::pacing=debug";
        node.env.push(("NARAD_LOG".into(), levels.into()));
    }
    cluster.start_ready();
    let addrs = cluster.addrs();
    let (mut cluster, addrs, plan, acked) = filled(cluster, addrs, 20);

    // The move must outlast the window in which it has copied.
    let steps = Steps::of_target(&mut cluster, &plan);
    order_planned(&addrs, &plan);
    let held = steps.hold("begin");

    for (node, peer) in [(&plan.from, &plan.to), (&plan.to, &plan.from)] {
        let answer = format!("peer={peer} joins=Ok(");
        let node = cluster.node(node);
        wait_for(&answer, || node.log().contains(&answer).then_some(()));
    }

    drop((held, steps));
    check_end(&mut cluster, &addrs, &plan, acked);
}
