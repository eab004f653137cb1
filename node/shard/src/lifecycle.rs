//! Starts and stops one shard executor.
//!
//! Invariants: the disk is prepared before any other use; clients are served from the start
//! (produce goes to the ingress WAL until ownership is confirmed); a stopping shard takes no new
//! work, lets running work finish, and closes its logs before its WALs.

use crate::deliver::saving;
use crate::limits::{CONCURRENT_LEASE_SAVES_MAX, SHARD_SHUTDOWN_TIMEOUT_MS};
use crate::partition::deadlines;
use crate::produce::wals::IngressWalDispatchers;
use crate::requests;
use crate::upkeep::{idle_logs, reconcile, retention, scrub, standby_logs, timers, trim};
use crate::{Shard, ShardError};
use futures::future::LocalBoxFuture;
use futures::stream::{self, StreamExt};
use narad_base::context::NodeContext;
use narad_base::messages::ShardRequest;
use narad_core::ids::ShardIndex;
use narad_storage::Options;
use narad_wire::runtime::cold;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;

/// The storage settings of this node's partitions.
fn options(ctx: &NodeContext) -> Options {
    let settings = &ctx.config.storage;
    let mut options = Options {
        segment_bytes: settings.segment_bytes,
        max_record_bytes: narad_core::defaults::STORED_RECORD_MAX_BYTES,
        ..Options::default()
    };
    if let Some(bytes) = settings.cache_bytes {
        options.cache_bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
    }
    options.bounded()
}

/// Opens a shard's ingress WALs.
pub fn open_shard(
    ctx: Arc<NodeContext>,
    index: ShardIndex,
) -> LocalBoxFuture<'static, Result<Rc<Shard>, ShardError>> {
    Box::pin(async move {
        narad_storage::prepare_executor(&ctx.config.data_dir).await?;
        let options = options(&ctx);
        let dispatchers = IngressWalDispatchers::open(&ctx, index).await?;
        Ok(Rc::new(Shard::new(ctx, index, options, dispatchers)))
    })
}

/// Answers requests and runs the background tasks until the node stops.
pub fn run_shard(
    shard: Rc<Shard>,
    requests: mpsc::Receiver<ShardRequest>,
) -> futures::future::LocalBoxFuture<'static, ()> {
    // A future without a box would be compiled in the crate that awaits it.
    Box::pin(run_until_stopped(shard, requests))
}

async fn run_until_stopped(shard: Rc<Shard>, requests: mpsc::Receiver<ShardRequest>) {
    // Cancelling a lease table's save would lose the changes being written, so the saving task runs
    // until the executor ends.
    cold::spawn(saving::run_lease_save_loop(shard.clone())).detach();
    let background = [
        cold::spawn(reconcile::run_partition_reconcile_loop(shard.clone())),
        cold::spawn(deadlines::run_lease_expiry_loop(shard.clone())),
        cold::spawn(timers::run_move_source_timers(shard.clone())),
        cold::spawn(retention::run_retention_loop(shard.clone())),
        cold::spawn(trim::run_delete_acked_loop(shard.clone())),
        cold::spawn(crate::upkeep::compaction::run_compaction_loop(
            shard.clone(),
        )),
        cold::spawn(idle_logs::release_idle_log_resources(shard.clone())),
        cold::spawn(idle_logs::limit_open_files(shard.clone())),
        cold::spawn(scrub::run_segment_scrub_loop(shard.clone())),
        cold::spawn(standby_logs::create_standby_logs(shard.clone())),
        cold::spawn(follow_suspects(shard.clone())),
    ];
    shard.dispatchers.start(&shard);
    requests::run_shard_request_loop(shard.clone(), requests).await;
    for task in background {
        task.cancel().await;
    }
}

async fn follow_suspects(shard: Rc<Shard>) {
    let mut published = shard.ctx.suspects.subscribe();
    published.mark_changed();

    while published.changed().await.is_ok() {
        let suspects = published.borrow_and_update().clone();
        shard.pool.set_suspects(suspects);
        shard.dispatchers.notify_metadata_changed();
    }
}

/// Closes the logs and WALs, after running appends have finished.
pub fn close_shard(shard: &Rc<Shard>) -> LocalBoxFuture<'_, ()> {
    Box::pin(async move {
        let closing = async {
            stream::iter(shard.all_open_partitions())
                .for_each_concurrent(CONCURRENT_LEASE_SAVES_MAX, async |partition| {
                    let slot = shard.get_or_create_slot(partition.key());
                    if partition.log.failed().is_some() {
                        // The disk may work again, and only a recovered log saves the leases. So
                        // this last attempt does not wait for the pause between attempts.
                        slot.failed_at.take();
                        let _ = shard.open_partition_in_slot(&slot).await;
                    }
                    shard.close_partition(&slot, partition.copy).await;
                })
                .await;
            shard.dispatchers.close(&shard.ctx).await;
            Ok::<(), glommio::GlommioError<()>>(())
        };
        let grace = Duration::from_millis(SHARD_SHUTDOWN_TIMEOUT_MS);
        if glommio::timer::timeout(grace, closing).await.is_err() {
            tracing::warn!(
                shard = %shard.index,
                "failed to close all logs before the shutdown timeout; the next start recovers them"
            );
        }
        tracing::info!(shard = %shard.index, "shard stopped");
    })
}
