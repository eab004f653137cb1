//! A shard's periodic tasks: flushing frontiers, expiring freezes and applying retention.
//!
//! Invariants: an idle shard writes nothing; a changed frontier is on the disk well within the
//! promised time; flushes run concurrently, so one partition's slow write does not delay the rest
//! of its round.

use crate::shard::Shard;
use crate::shard::limits::{FLUSHES_AT_ONCE, FRONTIER_FLUSH_MS, RETENTION_TICK_MS, SOURCE_TICK_MS};
use crate::shard::upkeep::pause;
use futures::stream::{self, StreamExt};
use narad_storage::StorageError;
use std::rc::Rc;

/// Writes frontiers that acks have moved.
pub(crate) async fn flush_frontiers(shard: Rc<Shard>) {
    loop {
        shard.flush.notified().await;
        pause(FRONTIER_FLUSH_MS).await;
        let dirty: Vec<_> = shard
            .open_partitions()
            .into_iter()
            .filter(|one| one.log.meta_dirty() || one.dirty_frontier.is_dirty())
            .filter(|one| one.log.failed().is_none())
            .collect();
        stream::iter(dirty)
            .for_each_concurrent(FLUSHES_AT_ONCE, |partition| {
                let flush = shard.flush.clone();
                async move {
                    let flushing = partition.dirty_frontier.begin_flush(); partition.update_acked_ranges();
                    match partition.log.persist_meta().await {
                        Ok(()) => flushing.durable(),
                        // Closing a log writes its frontier, if the disk allows.
                        Err(StorageError::Closed { reason, .. }) => {
                            tracing::debug!(copy = %partition.copy, reason, "the frontier of a closed log");
                        }
                        Err(error) => {
                            tracing::warn!(copy = %partition.copy, %error, "the frontier is not written; tried again");
                            flush.notify_one();
                        }
                    }
                }
            })
            .await;
    }
}

/// Ticks the source state machines of moving partitions, and the stall detector.
pub(crate) async fn tick_sources(shard: Rc<Shard>) {
    let mut share = narad_core::meta::Share::default();
    loop {
        shard.stall_detector.observe(crate::clock::mono_ms());
        pause(SOURCE_TICK_MS).await;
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
