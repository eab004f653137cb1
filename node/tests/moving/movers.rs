//! Several movers on one node.

use crate::client::{drain, topic, with_client};
use crate::stage::{TOPIC, names, order, partitions, produce, wait_appended};
use crate::support::{started, wait_for};
use narad_wire::client::Settings;
use std::collections::BTreeSet;

#[test]
fn moves_at_the_same_time_get_a_mover_each_and_resume_after_a_crash() {
    let mut cluster = started("movers", 3, &["--movers=3"]);
    let addrs = cluster.addrs();
    let leader = cluster.leader();
    let to = cluster
        .nodes
        .iter()
        .find(|node| node.id != leader)
        .unwrap()
        .id
        .clone();

    let target = to.clone();
    let acked = with_client(addrs.clone(), async move |client| {
        topic(&client, TOPIC, 6, Settings::default()).await;
        // No move ends before the limit is lifted.
        client.throttle(Some(4 << 10)).await.unwrap();

        let mut acked = BTreeSet::new();
        let all = partitions(&client).await;
        for partition in all
            .iter()
            .filter(|partition| partition.owner != target)
            .take(3)
        {
            produce(
                &client,
                partition.index,
                names(&partition.index.to_string(), 600),
                &mut acked,
            )
            .await;
            wait_appended(&client, partition.index, 600).await;
            order(&client, partition.index, &target).await;
        }
        acked
    });

    let node = cluster.node(&to);
    for round in 1..=2 {
        wait_for("each mover has a move", || {
            let log = node.log();
            let begun = |mover| log.matches(&format!("mover={mover}")).count() == round;
            (0..3).all(begun).then_some(())
        });
        wait_for("the moves are shown", || {
            let moves = node.get("/v1/cluster/moves")?;
            (moves["moves"].as_array()?.len() == 3).then_some(())
        });
        if round == 1 {
            node.kill();
            node.start();
        }
    }

    with_client(addrs.clone(), async |client| {
        client.throttle(Some(0)).await.unwrap()
    });
    wait_for("the moves have ended", || {
        let moves = node.get("/v1/cluster/moves")?;
        let flipped = moves["finished"]
            .as_array()?
            .iter()
            .filter(|finished| finished["outcome"] == "flipped");
        (flipped.count() == 3).then_some(())
    });

    with_client(addrs, async move |client| {
        assert_eq!(drain(&client, TOPIC, &acked).await.len(), 1_800);
    });
    assert!(node.stop().success(), "{}", node.log());
}
