//! Moves of a partition that is being written, whose target follows its log.

use crate::client::with_client;
use crate::stage::{
    Plan, RECORD_BYTES, Steps, addrs_without, begin, check_end, filled, logged, names,
    order_planned, partitions, produce, throttle, wait_moved,
};
use crate::support::{Node, no_nodes, wait_for};
use narad_launch::network::{Network, Shape};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Runs `work` while the source gets `records` at a time, with a short pause between the calls.
fn under_writes<T>(
    source: String,
    plan: &Plan,
    records: usize,
    acked: &mut BTreeSet<String>,
    work: impl FnOnce() -> T,
) -> T {
    let halt = Arc::new(AtomicBool::new(false));
    let (stop, partition) = (halt.clone(), plan.partition);
    let (started, has_started) = std::sync::mpsc::channel();
    let writer = std::thread::spawn(move || {
        with_client(vec![source], async move |client| {
            let mut acked = BTreeSet::new();
            while !stop.load(Ordering::SeqCst) {
                let batch = names(&format!("busy-{}", acked.len()), records);
                produce(&client, partition, batch, &mut acked).await;
                started.send(()).unwrap();
                glommio::timer::sleep(Duration::from_millis(10)).await;
            }
            acked
        })
    });
    has_started.recv().unwrap();
    let result = work();
    halt.store(true, Ordering::SeqCst);
    acked.extend(writer.join().expect("the writes go through"));
    result
}

fn sent_bytes(source: &Node) -> u64 {
    let sent = source.metric(r#"narad_copied_bytes_total{direction="Out"}"#);
    sent.unwrap_or(0)
}

#[test]
fn records_are_sent_without_a_further_pass_and_stay_hidden_in_a_promotion() {
    let (mut cluster, addrs, plan, mut acked) = begin("followed", 3);
    let steps = Steps::of_target(&mut cluster, &plan);
    let (source, partition) = (cluster.node(&plan.from).addr(), plan.partition);
    let held = under_writes(source.clone(), &plan, 1, &mut acked, || {
        order_planned(&addrs, &plan);
        steps.hold("begin")
    });
    let (acked, log_bytes) = with_client(vec![source], async move |client| {
        produce(&client, partition, names("followed", 5), &mut acked).await;
        (acked, partitions(&client).await[partition as usize].bytes)
    });
    let source = cluster.node(&plan.from);
    wait_for("the records are sent", || {
        (sent_bytes(source) >= log_bytes).then_some(())
    });
    source.kill();
    let target = cluster.node(&plan.to);
    wait_for("the source is dead", || {
        (target.member(&plan.from)?["status"] == "dead").then_some(())
    });
    drop((steps, held));
    wait_moved(&addrs_without(&cluster, &plan.from), &plan);
    let log = cluster.node(&plan.to).log();
    let [staged_end, told_hwm] =
        ["staged_end", "told_hwm"].map(|field| logged(&log, "promoting", field)[0]);
    assert!(staged_end > told_hwm, "{log}");
    cluster.node(&plan.from).start_ready();
    check_end(&mut cluster, &addrs, &plan, acked);
}

#[test]
fn a_move_under_writes_converges_and_leaves_little_to_the_freeze_over_a_link() {
    const RECORDS: usize = 4;
    const ROUND_TRIP_MS: u64 = 40;
    let mut cluster = no_nodes("wide-link");
    let shape = Shape::with_rtt(Duration::from_millis(ROUND_TRIP_MS));
    let network = Network::new(3, Shape::default());
    cluster.network = Some(network.clone());
    cluster.try_add_founders("n", 3, &[]).unwrap();
    cluster.start_ready();
    let addrs = cluster.addrs();
    let (mut cluster, addrs, plan, mut acked) = filled(cluster, addrs, 3);
    // The writer cannot pass 100 calls a second, so W/B is at most 0.5.
    let most_bytes_per_s = (100 * RECORDS * RECORD_BYTES) as u64;
    throttle(&addrs, 2 * most_bytes_per_s);
    network.shape(shape);
    let source = cluster.node(&plan.from).addr();
    under_writes(source, &plan, RECORDS, &mut acked, || {
        order_planned(&addrs, &plan);
        wait_moved(&addrs, &plan);
    });
    let target = cluster.node(&plan.to);
    let log = wait_for("the move's end is logged", || {
        Some(target.log()).filter(|log| log.contains("move ended"))
    });
    assert!(
        !log.contains("does not shrink") && !log.contains("not converged"),
        "{log}"
    );
    // A target that does not follow lacks the writes of the three round trips before the freeze. One that does
    // lacks only the last calls, which on a slow machine are more than the writes of a round trip.
    let last_calls = 4 * (RECORDS * RECORD_BYTES) as u64;
    let written = logged(&log, "move ended", "write_bytes_per_s")[0] * ROUND_TRIP_MS / 1_000;
    let drained = logged(&log, "move ended", "drained_bytes")[0];
    assert!(
        drained < written + last_calls,
        "{drained} bytes drained, {written} written in a round trip"
    );
    network.shape(Shape::default());
    check_end(&mut cluster, &addrs, &plan, acked);
}
