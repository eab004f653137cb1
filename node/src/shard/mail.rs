//! Requests to other shards. Those of one turn leave as one message for each shard, so its thread is woken once.
//!
//! Invariants: requests to one shard keep their order, and a full queue there makes their senders wait.

use crate::context::{Handle, NodeContext};
use crate::limits::SHARD_QUEUE;
use crate::messages::ShardRequest;
use std::sync::Arc;

/// A handle for each shard, to be used on the calling one.
pub(super) fn start(ctx: &Arc<NodeContext>) -> Vec<Handle<ShardRequest>> {
    let for_shard = |index: usize| {
        let ((handle, mut queue), ctx) = (Handle::channel(SHARD_QUEUE), ctx.clone());
        // The first request wakes this task, which runs after the tasks that are ready by then.
        crate::task::spawn("sending to a shard", async move {
            let mut requests = Vec::new();
            while queue.recv_many(&mut requests, REQUESTS_MAX).await > 0 {
                ctx.metrics.work.messages.inc_by(1);
                let message = ShardRequest::Several(std::mem::take(&mut requests));
                if ctx.shards[index].send(message).await.is_err() {
                    return;
                }
            }
        });
        handle
    };
    (0..ctx.shards.len()).map(for_shard).collect()
}

/// Requests of one message. With the length of a shard's queue, it bounds what cancelled calls can leave there.
const REQUESTS_MAX: usize = 64;
