//! Moves of a partition that is being written, whose target follows its log.

use crate::stage::{
    RECORD_BYTES, check_end, filled, logged, order_planned, throttle, under_writes, wait_moved,
};
use crate::support::{no_nodes, wait_for};
use narad_launch::network::{Network, Shape};
use std::time::Duration;

#[test]
fn a_move_under_writes_converges_and_leaves_little_to_the_freeze_over_a_link() {
    narad_launch::skip_without!(Devices);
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

    // A target that does not follow lacks the writes of the three round trips before the freeze.
    // One that does lacks only the last calls, which on a slow machine are more than the writes of
    // a round trip.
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
