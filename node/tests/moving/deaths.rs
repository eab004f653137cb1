//! The target dies at every step of a move, the source while it is copied: the move ends, nothing
//! acknowledged is lost, and the partition takes records again.

use crate::client::{three_nodes, topic, with_client};
use crate::stage::{
    PARTITIONS, Plan, SLOW_BATCHES, SLOW_BYTES_PER_S, Steps, TOPIC, begin, begin_in, check_end,
    check_stored_once, choose, names, order, order_planned, partitions, prepare_target, produce,
    produce_at, throttle, wait_copied, wait_moved,
};
use crate::support::{Cluster, copy_dir, quick, wait_for};
use narad_wire::client::{Produced, Settings};
use std::collections::BTreeSet;

/// The target dies right before `step`, is started again, and the move ends all the same.
fn target_dies(step: &str) {
    let (mut cluster, addrs, plan, mut acked) = begin(&format!("target-dies-{step}"), 2);
    prepare_target(&mut cluster, &plan, "NARAD_DIE_BEFORE", step);
    order_planned(&addrs, &plan);
    let end = cluster.node(&plan.to).wait_end();
    assert!(!end.success(), "it died at {step}");
    // Meanwhile produce goes on, also into this very partition.
    let during = plan.clone();
    let more = with_client(addrs.clone(), async move |client| {
        let mut more = BTreeSet::new();
        produce(&client, during.partition, names("during", 50), &mut more).await;
        more
    });
    acked.extend(more);
    cluster.node(&plan.to).start_ready();
    check_end(&mut cluster, &addrs, &plan, acked);
}

#[test]
fn a_target_that_dies_while_it_copies_goes_on() {
    target_dies("pass");
}

#[test]
fn a_target_that_dies_under_the_freeze_leaves_no_freeze_behind() {
    target_dies("drain");
}

#[test]
fn a_target_that_dies_before_its_install_goes_on() {
    target_dies("install");
}

#[test]
fn a_target_that_dies_with_an_installed_copy_asks_what_became_of_it() {
    target_dies("flip");
}

#[test]
fn a_target_that_dies_after_the_flip_serves_when_it_is_back() {
    target_dies("serve");
}

#[test]
fn a_source_that_dies_while_it_is_copied_is_copied_on_when_it_is_back() {
    let (mut cluster, addrs, plan, acked) = begin("source-dies", SLOW_BATCHES);
    throttle(&addrs, SLOW_BYTES_PER_S);
    order_planned(&addrs, &plan);
    wait_copied(&mut cluster, &plan, 1);

    cluster.node(&plan.from).kill();
    cluster.node(&plan.from).start_ready();
    throttle(&addrs, 0);

    check_end(&mut cluster, &addrs, &plan, acked);
    check_stored_once(&addrs, &plan);
}

#[test]
fn never_opened_and_empty_partitions_move_there_and_back() {
    let (mut cluster, addrs) = three_nodes("empty-moves");
    let parts = with_client(addrs.clone(), async move |client| {
        topic(&client, TOPIC, PARTITIONS, Settings::default()).await;
        partitions(&client).await
    });
    let plan = choose(&mut cluster, &parts);
    let there = plan.clone();
    let index = plan.partition;
    with_client(addrs.clone(), async move |client| {
        order(&client, index, &there.to).await
    });
    wait_moved(&addrs, &plan);
    // It was opened by the flip and is empty now; and it goes back to where it came from.
    let back = Plan {
        from: plan.to.clone(),
        to: plan.from.clone(),
        epoch: plan.epoch + 1,
        ..plan
    };
    let home = back.to.clone();
    with_client(addrs.clone(), async move |client| {
        order(&client, index, &home).await
    });
    check_end(&mut cluster, &addrs, &back, BTreeSet::new());
}

/// Orders a move whose target inherits the partition if its source is forgotten.
fn move_to_the_heir(name: &str) -> (Cluster, Vec<String>, Plan, BTreeSet<String>, Steps) {
    // The source's death must end the handoff, however long the test takes to cause it.
    let lasting_freeze = ["--freeze-ttl-ms=120000", "--force-promote-after-ms=240000"];
    let (mut cluster, addrs, mut plan, acked) =
        begin_in(quick::founders(name, 3, &lasting_freeze), 1);
    // Of a forgotten owner's two partitions the second goes to its target.
    let parts = with_client(addrs.clone(), async |client| partitions(&client).await);
    plan.partition = parts
        .iter()
        .rfind(|part| part.owner == plan.from)
        .unwrap()
        .index;
    let steps = Steps::of_target(&mut cluster, &plan);
    order_planned(&addrs, &plan);
    (cluster, addrs, plan, acked, steps)
}

/// Forgets the dead source, and waits until the target knows that it is the heir.
fn forget_source(cluster: &mut Cluster, addrs: &[String], plan: &Plan) {
    wait_for("the source is given up", || {
        let source = plan.from.clone();
        with_client(addrs.to_vec(), async move |client| {
            let _ = client.forget(&source, true, 0).await;
            client
                .members()
                .await
                .ok()
                .filter(|view| view.members.len() == 2)
        })
    });
    wait_moved(&[cluster.node(&plan.to).addr()], plan);
}

#[test]
fn an_heir_does_not_open_its_copy_before_that_has_a_capture() {
    let (mut cluster, addrs, plan, _, steps) = move_to_the_heir("heir");
    let held = steps.hold("freeze");
    cluster.node(&plan.from).kill();
    forget_source(&mut cluster, &addrs, &plan);
    assert_eq!(
        produce_at(cluster.node(&plan.to), &plan, "early"),
        Some(Produced::Accepted)
    );
    drop((steps, held));
    check_end(&mut cluster, &addrs, &plan, ["early".into()].into());
}

#[test]
fn an_heir_keeps_a_whole_copy_that_it_was_about_to_roll_back() {
    let (mut cluster, addrs, plan, mut acked, steps) = move_to_the_heir("heir-rollback");
    let flip = steps.hold("flip");
    cluster.node(&plan.from).kill();
    // The controller cancels a dead owner's handoff, so the flip is refused.
    wait_for("the handoff is cancelled", || {
        let mut logs = cluster.nodes.iter().map(|node| node.log());
        logs.find(|log| log.contains("taken back"))
    });
    drop(flip);
    let rollback = steps.hold("roll_back");
    forget_source(&mut cluster, &addrs, &plan);
    drop((steps, rollback));
    // A produce would open the copy before the rollback gets to it.
    wait_for("the move has ended", || {
        let moves = cluster.node(&plan.to).get("/v1/cluster/moves")?;
        moves["finished"].get(0).map(drop)
    });
    acked.retain(|name| name.starts_with(&format!("first-{}-", plan.partition)));
    check_end(&mut cluster, &addrs, &plan, acked);
}

#[test]
fn a_snapshot_from_before_the_capture_is_not_served_while_the_old_owner_has_the_tail() {
    let (mut cluster, addrs, plan, mut acked) = begin("snapshot", 1);
    let steps = Steps::of_target(&mut cluster, &plan);
    // The flip must not wait for an election.
    if cluster.leader() == plan.from {
        let source = cluster.node(&plan.from);
        source.restart();
    }

    order_planned(&addrs, &plan);
    let held = steps.hold("begin");
    let tail = produce_at(cluster.node(&plan.from), &plan, "tail");
    assert!(matches!(tail, Some(Produced::Committed { .. })));
    acked.insert("tail".into());
    drop(held);

    let dir = cluster.node(&plan.to).dir.clone();
    let live = dir.join("partitions");
    let early = dir.with_extension("early");
    let whole = dir.with_extension("whole");
    let held = steps.hold("freeze");
    copy_dir(&live, &early);
    drop(held);

    let held = steps.hold("flip");
    cluster.node(&plan.from).kill();
    drop((steps, held));
    let target = cluster.node(&plan.to);
    wait_moved(&[target.addr()], &plan);

    let swap = |target: &mut crate::support::Node, out, back| {
        target.kill();
        std::fs::rename(&live, out).unwrap();
        std::fs::rename(back, &live).unwrap();
        target.start();
    };

    swap(target, &whole, &early);
    wait_for("the refusal", || {
        target
            .log()
            .contains("from before the end of its move")
            .then_some(())
    });

    swap(target, &early, &whole);
    cluster.node(&plan.from).start();
    check_end(&mut cluster, &addrs, &plan, acked);
}
