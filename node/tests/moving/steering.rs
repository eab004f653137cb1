//! A partition that is written faster than it is copied. Each pass is held, so the test decides W/B.

use crate::client::{text, with_client};
use crate::stage::{
    TOPIC, begin, check_end, names, order_planned, partitions, produce, produce_at,
};
use crate::support::wait_for;
use narad_core::routing::partition_for_key;
use narad_wire::client::{Produced, Record};
use std::collections::BTreeSet;

/// Writes a tail behind a held pass. Tails are too short to measure B, so the lag bound is fixed.
fn tail(
    source: &[String],
    partition: u32,
    records: usize,
    mut acked: BTreeSet<String>,
) -> BTreeSet<String> {
    with_client(source.to_vec(), async move |client| {
        produce(
            &client,
            partition,
            names(&format!("tail-{records}"), records),
            &mut acked,
        )
        .await;
        acked
    })
}

#[test]
fn a_stall_over_records_that_name_the_partition_freezes_without_more_passes() {
    let (mut cluster, addrs, plan, mut acked) = begin("unsteered", 1);
    let steps = crate::stage::Steps::of_target(&mut cluster, &plan);
    order_planned(&addrs, &plan);
    for records in [150, 220] {
        let _held = steps.hold("pass");
        acked = tail(
            &[cluster.node(&plan.from).addr()],
            plan.partition,
            records,
            acked,
        );
    }
    drop(steps);
    check_end(&mut cluster, &addrs, &plan, acked);
    assert!(!cluster.node(&plan.from).log().contains("its siblings"));
}

#[test]
fn a_catch_up_that_stalls_sends_records_to_siblings_and_converges() {
    let (mut cluster, addrs, plan, mut acked) = begin("steering", 1);
    let steps = crate::stage::Steps::of_target(&mut cluster, &plan);
    order_planned(&addrs, &plan);
    let (source, moving) = (vec![cluster.node(&plan.from).addr()], plan.partition);
    let third = cluster
        .nodes
        .iter()
        .find(|n| n.id != plan.from && n.id != plan.to)
        .unwrap();
    let hwm = || {
        with_client(source.clone(), async move |client| {
            partitions(&client).await[moving as usize].hwm
        })
    };
    for records in [150, 220] {
        let (_held, before) = (steps.hold("pass"), hwm());
        produce_at(third, &plan, "steerable").unwrap();
        wait_for("the dispatch", || (hwm() > before).then_some(()));
        acked = tail(&source, moving, records, acked);
    }
    acked.insert("steerable".into());
    let (held, before) = (steps.hold("pass"), hwm());
    assert_eq!(
        produce_at(third, &plan, "dispatched"),
        Some(Produced::Accepted)
    );
    acked.insert("dispatched".into());
    acked = with_client(source, async move |client| {
        // More than sticks to one partition, so both of this node have their turn.
        for batch in 0..3 {
            let names = names(&format!("free-{batch}"), 260);
            let records: Vec<Record> = names.iter().map(|name| text(name)).collect();
            for placed in client.produce_once(TOPIC, &records, None).await.unwrap() {
                assert!(
                    matches!(placed, Ok(Produced::Committed { partition, .. }) if partition.0 != moving),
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
