//! Short tails and small partitions.

use crate::client::{drain, eventually, only_if, topic, with_client};
use crate::stage::{
    Steps, TOPIC, begin, check_end, forget_write_rate, names, order_planned, partitions,
    plan_single, produce, wait_appended,
};
use crate::support::{founders, rebalancing, wait_settled};
use narad_core::defaults::MAX_IN_FLIGHT_MOVES;
use narad_wire::client::Settings;
use std::collections::BTreeSet;

#[test]
fn a_short_tail_comes_with_the_capture_and_outlives_a_crash() {
    let (mut cluster, addrs, plan, mut acked) = begin("short-tail", 1);
    forget_write_rate(&mut cluster, &plan);
    let steps = Steps::of_target(&mut cluster, &plan);
    order_planned(&addrs, &plan);
    let held = steps.hold("begin");
    let source = cluster.node(&plan.from).addr();
    let partition = plan.partition;
    let acked = with_client(vec![source], async move |client| {
        produce(&client, partition, names("tail", 3), &mut acked).await;
        wait_appended(&client, partition, 103).await;
        acked
    });
    drop(held);
    let held = steps.hold("serve");
    let tails = cluster
        .nodes
        .iter()
        .filter_map(|node| node.metric("narad_tails_from_memory_total"));
    assert_eq!(tails.sum::<u64>(), 1);
    cluster.node(&plan.to).kill();
    drop((steps, held));
    cluster.node(&plan.to).start_ready();
    check_end(&mut cluster, &addrs, &plan, acked);
}

#[test]
fn small_partitions_pass_more_stalled_moves_than_there_are_slots() {
    const SHARE: usize = 3 * MAX_IN_FLIGHT_MOVES;
    const STALLED: usize = MAX_IN_FLIGHT_MOVES + 1;
    let mut cluster = rebalancing(founders("small-together", 1, &[]));
    cluster.start_ready();
    let addrs = cluster.addrs();
    let (acked, first) = with_client(addrs.clone(), async |client| {
        // No move may begin before the test holds the steps.
        client.pause_rebalance(Some(true)).await.unwrap();
        topic(&client, TOPIC, 2 * SHARE as u32, Settings::default()).await;

        let mut acked = BTreeSet::new();
        for index in 0..2 * SHARE as u32 {
            produce(&client, index, names(&index.to_string(), 1), &mut acked).await;
        }
        (acked, partitions(&client).await.remove(0))
    });

    wait_settled(&addrs[0]);

    cluster.add("n2", &[&format!("--join={}", addrs[0])]);
    cluster.node("n2").start_ready();
    let steps = Steps::of_target(&mut cluster, &plan_single(first));
    with_client(addrs.clone(), async |client| {
        eventually(async || client.pause_rebalance(Some(false)).await).await;
    });

    // These have their handoff permits.
    let stalled: Vec<_> = (0..STALLED).map(|_| steps.hold("install")).collect();
    drop(steps);

    with_client(addrs, async move |client| {
        let moved = async || {
            partitions(&client)
                .await
                .iter()
                .filter(|partition| partition.owner == "n2")
                .count()
        };
        eventually(async || only_if(moved().await, |count| *count == SHARE - STALLED)).await;
        drop(stalled);
        eventually(async || only_if(moved().await, |count| *count == SHARE)).await;
        assert_eq!(drain(&client, TOPIC, &acked).await.len(), acked.len());
    });
}
