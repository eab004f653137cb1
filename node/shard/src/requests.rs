//! Dispatches requests from other executors to a shard's produce, deliver, move and upkeep
//! handlers.
//!
//! Invariants: requests begin in the order of their arrival, since a task runs at once up to its
//! first wait. One that waits delays no other.

use crate::limits::SHARD_CONCURRENT_REQUESTS_MAX;
use crate::{Shard, deliver, moves, produce, upkeep};
use futures::future::select;
use narad_base::messages::{MoveStepRequest, ShardAdminRequest, ShardRequest};
use narad_base::task;
use narad_wire::runtime::cold;
use std::collections::VecDeque;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

/// Answers requests until the senders are gone or the node stops.
pub(crate) async fn run_shard_request_loop(
    shard: Rc<Shard>,
    requests: mpsc::Receiver<ShardRequest>,
) {
    let mut stop = shard.ctx.stop.clone();
    // Serve in a separate task, so that each request does not poll the stop signal that all shards
    // share.
    let serving = cold::spawn(serve_all(shard, requests));
    select(serving, pin!(stop.wait_for(|stop| *stop))).await;
}

/// Starts a task for each request, in the order of arrival. A request that needs a permit waits for
/// it here.
async fn serve_all(shard: Rc<Shard>, mut requests: mpsc::Receiver<ShardRequest>) {
    let permits = Arc::new(Semaphore::new(SHARD_CONCURRENT_REQUESTS_MAX));
    let mut queue = VecDeque::new();

    while let Some(request) = requests.recv().await {
        queue.push_back(request);
        while let Some(request) = queue.pop_front() {
            let permit = permit_for(&permits, &request).await;
            let shard = shard.clone();
            match request {
                ShardRequest::Several(several, _room) => queue.extend(several),
                ShardRequest::Produce(request) => start(permit, || {
                    produce::append::handle_cross_shard_produce(shard, request)
                }),
                ShardRequest::Deliver(request) => {
                    start(permit, || deliver::handle_delivery_request(shard, request))
                }
                ShardRequest::Upkeep(request) => start(permit, || {
                    upkeep::handle_maintenance_request(shard, request)
                }),
                ShardRequest::Move(request) if moves::dropped_by_failpoint(&request).await => {}
                ShardRequest::Move(request) => {
                    start(permit, || moves::handle_move_request(shard, request))
                }
            }
        }
    }
}

fn start<F: Future<Output = ()>>(
    permit: Option<OwnedSemaphorePermit>,
    work: impl FnOnce() -> F + 'static,
) {
    task::spawn_unboxed("a shard request", async move {
        let _permit = permit;
        work().await;
    });
}

/// Heartbeats, probes and the steps of a freeze need no permit, since they are answered at once.
async fn permit_for(
    permits: &Arc<Semaphore>,
    request: &ShardRequest,
) -> Option<OwnedSemaphorePermit> {
    use MoveStepRequest::{CloseCopy, Freeze, Installed, RefreshCopy, RenewFreeze};
    match request {
        ShardRequest::Several(..)
        | ShardRequest::Upkeep(
            ShardAdminRequest::Summary { .. } | ShardAdminRequest::Health { .. },
        )
        | ShardRequest::Move(RefreshCopy { .. } | Freeze { .. } | RenewFreeze { .. })
        | ShardRequest::Move(CloseCopy { .. } | Installed { .. }) => None,
        _ => permits.clone().acquire_owned().await.ok(),
    }
}
