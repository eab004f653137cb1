//! A shard's periodic task that times out the write freezes of stalled moves.

use crate::shard::limits::SOURCE_TICK_MS;
use crate::shard::{Shard, pause};
use std::rc::Rc;

/// Periodically checks the timeouts of outgoing partition moves, and whether the process has stalled.
pub(crate) async fn tick_sources(shard: Rc<Shard>) {
    let mut share = narad_core::meta::NodePartitions::default();
    loop {
        shard
            .deliver
            .deadlines
            .stalls
            .observe(crate::clock::mono_ms());
        pause(SOURCE_TICK_MS).await;
        shard.drop_unwanted_standbys();
        // Only a moving partition has deadlines.
        share.update_from_metadata(&shard.ctx.id, &shard.ctx.state());
        for partition in share
            .outbound
            .iter()
            .filter_map(|key| shard.existing_slot(*key)?.open())
        {
            partition.tick_move_source();
        }
    }
}
