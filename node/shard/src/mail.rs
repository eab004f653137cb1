//! Batches requests to other shards: one message per shard and event loop turn, so its thread is
//! woken only once.
//!
//! Invariants: requests to one shard keep their order, and a full queue there makes their senders
//! wait. That queue counts messages, so permits bound the requests in them.

use narad_base::context::{ExecutorRequestSender, NodeContext};
use narad_base::limits::SHARD_CHANNEL_CAPACITY;
use narad_base::messages::ShardRequest;
use narad_core::ids::ShardIndex;
use std::sync::Arc;
use tokio::sync::Semaphore;

/// Creates the calling shard's batching handle to another shard.
pub(super) fn start_batcher(
    ctx: Arc<NodeContext>,
    to: ShardIndex,
) -> ExecutorRequestSender<ShardRequest> {
    let (handle, mut queue) = ExecutorRequestSender::channel(SHARD_CHANNEL_CAPACITY);
    // The first request wakes this task, which runs after the tasks that are ready by then.
    narad_base::task::spawn_unboxed("sending to a shard", async move {
        let mut requests = Vec::new();
        let room = Arc::new(Semaphore::new(SHARD_CHANNEL_CAPACITY));
        while queue.recv_many(&mut requests, REQUESTS_MAX).await > 0 {
            ctx.metrics.work.messages.inc_by(1);
            let permit = room.clone().acquire_many_owned(requests.len() as u32).await;
            let permit = permit.expect("the semaphore is never closed");
            let message = ShardRequest::Several(std::mem::take(&mut requests), permit);
            if ctx.shards[to.0 as usize].send(message).await.is_err() {
                return;
            }
        }
    });
    handle
}

/// Most requests in one message between shards: as many as one user's calls in a scheduling round.
const REQUESTS_MAX: usize = 64;
