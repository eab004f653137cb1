//! A shard's periodic tasks: expiring freezes and applying retention.

use crate::shard::Shard;
use crate::shard::limits::{RETENTION_TICK_MS, SOURCE_TICK_MS};
use crate::shard::upkeep::pause;
use narad_storage::StorageError;
use std::rc::Rc;

/// Ticks the source state machines of moving partitions, and the stall detector.
pub(crate) async fn tick_sources(shard: Rc<Shard>) {
    let mut share = narad_core::meta::Share::default();
    loop {
        shard.stall_detector.observe(crate::clock::mono_ms());
        pause(SOURCE_TICK_MS).await;
        shard.drop_unwanted_standbys();
        // Only a moving partition has deadlines.
        share.follow(&shard.ctx.id, &shard.ctx.state());
        for partition in share
            .outbound
            .iter()
            .filter_map(|key| shard.known_slot(*key)?.open())
        {
            partition.tick();
        }
    }
}

/// Applies retention to every open partition.
pub(crate) async fn retain(shard: Rc<Shard>) {
    loop {
        pause(RETENTION_TICK_MS).await;
        for partition in shard.open_partitions() {
            if shard.ctx.state().allows_extras {
                partition.note_room_for_delays();
            }
            match partition.retain().await {
                Ok(()) => {}
                // The log was closed, and perhaps reopened, while earlier partitions were
                // processed.
                Err(StorageError::Closed { reason, .. }) => {
                    tracing::debug!(copy = %partition.copy, reason, "no retention of a closed log");
                }
                Err(error) => {
                    tracing::warn!(copy = %partition.copy, %error, "retention failed; tried again");
                }
            }
        }
    }
}
