//! A shard's periodic task that times out the write freezes of stalled moves, and looks after
//! waiting consumers.

use crate::limits::{MOVE_SOURCE_TICK_MS, WAITER_SWEEP_MS};
use crate::{Shard, sleep_ms};
use std::rc::Rc;

/// Periodically checks the timeouts of outgoing partition moves, and whether the process has
/// stalled.
pub(crate) async fn run_move_source_timers(shard: Rc<Shard>) {
    // `tick` returns to 0 once every `WAITER_SWEEP_MS`.
    for tick in (0..WAITER_SWEEP_MS / MOVE_SOURCE_TICK_MS).cycle() {
        shard
            .deliver
            .deadlines
            .stalls
            .observe(narad_base::clock::mono_ms());
        sleep_ms(MOVE_SOURCE_TICK_MS).await;

        shard.follow_wall_clock();
        if tick == 0 {
            shard.sweep_waiting_topics();
        }
        shard.drop_stale_standbys();

        // Only a moving partition has deadlines.
        let state = shard.ctx.applied_metadata();
        let moving = state.moving_partitions().into_iter();
        let outbound = moving.filter(|(_, assignment)| shard.node_owns_partition(assignment));
        for partition in
            outbound.filter_map(|(key, _)| shard.existing_partition_slot(key)?.partition_if_open())
        {
            partition.tick_move_source();
        }
    }
}
