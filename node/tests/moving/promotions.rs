//! Forced promotions: what they wait for, and what they keep.

use crate::client::{content, with_client};
use crate::stage::{
    Plan, RECORD_BYTES, Steps, TOPIC, addrs_without, begin_quick, check_end, forget_write_rate,
    logged, names, order_planned, partitions, produce, sent_bytes, throttle, under_writes,
    wait_appended, wait_moved,
};
use crate::support::{Cluster, wait_for};
use std::collections::BTreeSet;

/// Appends records at the source. Returns its high-watermark and the bytes of its log.
fn append(
    cluster: &mut Cluster,
    plan: &Plan,
    records: Vec<String>,
    acked: &mut BTreeSet<String>,
) -> (u64, u64) {
    let partition = plan.partition;
    acked.extend(records.clone());

    with_client(vec![cluster.node(&plan.from).addr()], async move |client| {
        let before = partitions(&client).await[partition as usize].hwm;
        let count = records.len() as u64;
        produce(&client, partition, records, &mut BTreeSet::new()).await;
        wait_appended(&client, partition, before + count).await;

        let after = partitions(&client).await.remove(partition as usize);
        (after.hwm, after.bytes)
    })
}

/// Kills the source, and waits until no handoff can be recorded for it any more.
pub(crate) fn kill_source(cluster: &mut Cluster, plan: &Plan) {
    cluster.node(&plan.from).kill();

    let target = cluster.node(&plan.to);
    wait_for("the source is dead", || {
        (target.member(&plan.from)?["status"] == "dead").then_some(())
    });
}

/// Waits for the promotion, and returns its high-watermark.
fn promoted_hwm(cluster: &mut Cluster, plan: &Plan) -> u64 {
    wait_moved(&addrs_without(cluster, &plan.from), plan);
    logged(&cluster.node(&plan.to).log(), "promoting", "told_hwm")[0]
}

#[test]
fn a_report_that_came_during_a_pass_keeps_a_shorter_copy_from_being_promoted() {
    let (mut cluster, addrs, plan, mut acked) = begin_quick("pass-report", 1);
    forget_write_rate(&mut cluster, &plan);
    let steps = Steps::of_target(&mut cluster, &plan);
    throttle(&addrs, 4 << 10);
    order_planned(&addrs, &plan);
    drop(steps.hold("pass"));

    append(&mut cluster, &plan, names("late", 100), &mut acked);
    let target = cluster.node(&plan.to);
    wait_for("the target has heard of the late records", || {
        let view = target.get("/v1/cluster/moves")?;
        let bytes = |field| view["moves"][0][field].as_u64();
        (bytes("bytes_done")? + bytes("bytes_left")? > 200 * RECORD_BYTES as u64).then_some(())
    });
    throttle(&addrs, 0);
    let held = steps.hold("refresh");
    cluster.node(&plan.from).kill();
    drop(held);

    // A restart does not make it forget.
    let held = steps.hold("open_source");
    let target = cluster.node(&plan.to);
    target.kill();
    drop((steps, held));
    target.start();
    let log = wait_for("the owner's death is waited out", || {
        let log = target.log();
        (log.contains("promoting") || log.contains("does not reach")).then_some(log)
    });
    assert!(log.contains("the high-watermark 200 that"), "{log}");

    cluster.node(&plan.from).start_ready();
    check_end(&mut cluster, &addrs, &plan, acked);
}

#[test]
fn a_copy_that_has_caught_up_is_promoted_although_its_last_report_had_more() {
    let (mut cluster, addrs, plan, mut acked) = begin_quick("steady-writes", 1);
    forget_write_rate(&mut cluster, &plan);
    let steps = Steps::of_target(&mut cluster, &plan);
    order_planned(&addrs, &plan);

    // Too few to be followed, or to be worth a pass.
    let held = steps.hold("refresh");
    let (hwm, _) = append(&mut cluster, &plan, names("steady", 2), &mut acked);
    drop(held);
    let held = steps.hold("begin");
    kill_source(&mut cluster, &plan);
    drop((steps, held));

    assert_eq!(promoted_hwm(&mut cluster, &plan), hwm);

    let target = cluster.node(&plan.to);
    let ended = wait_for("the move is told", || {
        target.get("/v1/cluster/moves")?["finished"].get(0).cloned()
    });
    assert_eq!(ended["outcome"], "promoted", "{ended}");
    assert_eq!(ended["freeze_us"], 0, "nobody was frozen: {ended}");

    let stored = with_client(vec![target.addr()], async move |client| {
        content(&client, TOPIC, plan.partition).await
    });
    assert_eq!(stored.len() as u64, hwm);
    assert!(stored.iter().all(|name| acked.contains(name)));
}

/// The source sends more records after the preparation, and dies before the target takes `step`.
fn followed_records_are_promoted_and_stored_once(step: &str) {
    let (mut cluster, addrs, plan, mut acked) = begin_quick(&format!("followed-to-{step}"), 3);
    let steps = Steps::of_target(&mut cluster, &plan);
    let source = cluster.node(&plan.from).addr();
    let mut held = under_writes(source, &plan, 1, &mut acked, || {
        order_planned(&addrs, &plan);
        steps.hold("begin")
    });

    let (hwm, log_bytes) = append(&mut cluster, &plan, names("followed", 5), &mut acked);
    let source = cluster.node(&plan.from);
    wait_for("the records are sent", || {
        (sent_bytes(source) >= log_bytes).then_some(())
    });
    if step != "begin" {
        drop(held);
        held = steps.hold(step);
    }
    kill_source(&mut cluster, &plan);
    drop((steps, held));
    let promoted = promoted_hwm(&mut cluster, &plan);
    assert!(promoted >= hwm, "promoted at {promoted} of {hwm}");

    let source = cluster.node(&plan.from);
    source.start_ready();
    let old_copy = format!("-p{}-e{}", plan.partition, plan.epoch);
    wait_for("the old copy is salvaged and reclaimed", || {
        let copies = std::fs::read_dir(source.dir.join("partitions")).ok()?;
        let mut names = copies.filter_map(|copy| copy.ok()?.file_name().into_string().ok());
        (!names.any(|name| name.ends_with(&old_copy))).then_some(())
    });
    check_end(&mut cluster, &addrs, &plan, acked);

    let stored = with_client(addrs, async move |client| {
        content(&client, TOPIC, plan.partition).await
    });
    let followed = stored.iter().filter(|name| name.starts_with("followed"));
    assert_eq!(followed.count(), 5);
}

#[test]
fn records_that_are_followed_without_a_further_pass_are_promoted_and_stored_once() {
    followed_records_are_promoted_and_stored_once("begin");
}

#[test]
fn records_that_are_followed_into_an_install_outlive_its_rollback() {
    followed_records_are_promoted_and_stored_once("freeze");
}
