//! A partition that is written faster than it is copied. Each pass is held and throttled, so the
//! test decides W/B.

use crate::client::{text, with_client};
use crate::stage::{
    Plan, Steps, TOPIC, begin, check_end, names, order_planned, partitions, produce, produce_at,
    throttle,
};
use crate::support::{Node, wait_for, wait_logged};
use narad_core::routing::partition_for_key;
use narad_wire::client::{Produced, Record};
use std::collections::BTreeSet;
use std::os::unix::net::UnixStream;

/// Orders the move, and writes a longer tail behind each pass until the catch-up stalls. Returns
/// the step after that.
fn stall(
    source: &Node,
    target: &Node,
    plan: &Plan,
    steps: &Steps,
    acked: &mut BTreeSet<String>,
    before_tail: impl Fn(),
) -> UnixStream {
    let addrs = vec![source.addr()];
    let partition = plan.partition;
    // The source goes on sending while a pass is held.
    throttle(&addrs, 256 << 10);
    order_planned(&addrs, plan);

    for records in [150, 220, 330, 500, 750] {
        // A pass or the preparation.
        let held = steps.hold("p");
        if target.log().contains("does not shrink") {
            throttle(&addrs, 0);
            return held;
        }

        before_tail();
        acked.extend(with_client(addrs.clone(), async move |client| {
            let tail = names(&format!("tail-{records}"), records);
            let mut acked = BTreeSet::new();
            produce(&client, partition, tail, &mut acked).await;
            acked
        }));
    }
    panic!("the catch-up has not stalled: {}", target.log())
}

fn source_and_target<'a>(nodes: &'a [Node], plan: &Plan) -> (&'a Node, &'a Node) {
    let find = |id: &str| nodes.iter().find(|node| node.id == id).unwrap();
    (find(&plan.from), find(&plan.to))
}

#[test]
fn a_stall_over_records_that_name_the_partition_freezes_without_more_passes() {
    let (mut cluster, addrs, plan, mut acked) = begin("unsteered", 1);
    let steps = Steps::of_target(&mut cluster, &plan);
    let (source, target) = source_and_target(&cluster.nodes, &plan);
    let held = stall(source, target, &plan, &steps, &mut acked, || {});
    wait_logged(target, "not converged: the copy failed to catch up");
    drop((steps, held));
    check_end(&mut cluster, &addrs, &plan, acked);
    assert!(!cluster.node(&plan.from).log().contains("its siblings"));
}

#[test]
fn a_catch_up_that_stalls_sends_records_to_siblings_and_converges() {
    let (mut cluster, addrs, plan, mut acked) = begin("steering", 1);
    let steps = Steps::of_target(&mut cluster, &plan);
    let at_source = vec![cluster.node(&plan.from).addr()];
    let moving = plan.partition;
    let third = cluster
        .nodes
        .iter()
        .find(|n| n.id != plan.from && n.id != plan.to)
        .unwrap();

    let hwm = || {
        with_client(at_source.clone(), async move |client| {
            partitions(&client).await[moving as usize].hwm
        })
    };

    let (source, target) = source_and_target(&cluster.nodes, &plan);
    let held = stall(source, target, &plan, &steps, &mut acked, || {
        let before = hwm();
        produce_at(third, &plan, "steerable").unwrap();
        wait_for("the dispatch", || (hwm() > before).then_some(()));
    });
    acked.insert("steerable".into());

    let before = hwm();
    assert_eq!(
        produce_at(third, &plan, "dispatched"),
        Some(Produced::Accepted)
    );
    acked.insert("dispatched".into());

    acked = with_client(at_source, async move |client| {
        // More than sticks to one partition, so both of this node have their turn.
        for batch in 0..3 {
            let names = names(&format!("free-{batch}"), 260);
            let records: Vec<Record> = names.iter().map(|name| text(name)).collect();
            for placed in client.produce_once(TOPIC, &records, None).await.unwrap() {
                assert!(
                    matches!(placed.as_ref().unwrap().place, Produced::Committed { partition, .. } if partition.0 != moving),
                    "{placed:?}"
                );
            }
            acked.extend(names);
        }

        let key = (0..=u8::MAX)
            .map(|byte| vec![byte])
            .find(|key| partition_for_key(key, 4).0 == moving);
        client
            .produce_once(
                TOPIC,
                &[Record {
                    key,
                    ..text("keyed")
                }],
                None,
            )
            .await
            .unwrap();
        acked.insert("keyed".into());
        produce(&client, moving, vec!["pinned".into()], &mut acked).await;
        // These two came in, and the dispatched one waits.
        assert_eq!(partitions(&client).await[moving as usize].hwm, before + 2);
        acked
    });

    drop((steps, held));
    check_end(&mut cluster, &addrs, &plan, acked);
    assert!(
        cluster
            .node(&plan.from)
            .log()
            .contains("fresh records go to its siblings")
    );
    assert!(!cluster.node(&plan.to).log().contains("not converged"));
}
