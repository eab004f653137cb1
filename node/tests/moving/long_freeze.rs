//! One partition that takes nothing for ten seconds: nobody else waits for it.
//!
//! Invariants: each step waits for its records while the freeze is held, so nothing is said about
//! how long anything takes.

use crate::client::{text, with_client};
use crate::stage::{
    Steps, TOPIC, begin, bystanders, check_end, order_planned, partitions, wait_appended,
};
use narad_core::ids::PartitionIndex;
use narad_wire::client::{Client, Produced};
use std::time::Duration;

/// The steps under the freeze, and the pause behind each: ten seconds at least.
const STEPS: u64 = 100;
const PAUSE: Duration = Duration::from_millis(100);

async fn produce_one(client: &Client, partition: u32, name: &str) -> Produced {
    let named = Some(PartitionIndex(partition));
    let results = client.produce_once(TOPIC, &[text(name)], named).await;
    let mut results = results.expect("a produce never fails because of a move");
    results.remove(0).expect("nor is a record refused").place
}

#[test]
fn a_partition_that_is_frozen_for_ten_seconds_delays_no_other() {
    let (mut cluster, addrs, plan, mut acked) = begin("frozen-ten-s", 1);
    let steps = Steps::of_target(&mut cluster, &plan);
    order_planned(&addrs, &plan);
    let held = steps.hold("flip");

    let third = bystanders(&cluster, &plan).remove(0);
    let source = plan.from.clone();
    let frozen = plan.partition;
    let acked = with_client(vec![cluster.node(&third).addr()], async move |client| {
        let before = partitions(&client).await;
        let other_of = |owner: &str| {
            let mut others = before.iter().filter(|part| part.index != frozen);
            others.find(|part| part.owner == owner).unwrap()
        };
        // Its records go through the same WAL to the same owner as those of the frozen partition.
        let beside = other_of(&source);
        let own = other_of(&third);

        for step in 1..=STEPS {
            for partition in [frozen, beside.index, own.index] {
                let name = format!("during-{partition}-{step}");
                match produce_one(&client, partition, &name).await {
                    Produced::Committed { partition: at, .. } => assert_eq!(at.0, partition),
                    Produced::Accepted => assert_ne!(partition, own.index),
                }
                acked.insert(name);
            }

            glommio::timer::sleep(PAUSE).await;
            wait_appended(&client, beside.index, beside.hwm + step).await;
        }

        let after = partitions(&client).await;
        let grown = |index: u32| after[index as usize].hwm - before[index as usize].hwm;
        assert_eq!(
            [frozen, beside.index, own.index].map(grown),
            [0, STEPS, STEPS]
        );
        acked
    });

    // The flip comes, and with it everything that waited.
    drop((steps, held));
    check_end(&mut cluster, &addrs, &plan, acked);
}
