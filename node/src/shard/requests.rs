//! Dispatches requests from other executors to a shard's produce, deliver, move and upkeep handlers.
//!
//! Invariants: requests begin in the order of their arrival, since a task runs at once up to its first wait. One that
//! waits delays no other.

use crate::messages::{MoveStepRequest, ShardAdminRequest, ShardConsumerRequest, ShardRequest};
use crate::shard::limits::SHARD_CONCURRENT_REQUESTS_MAX;
use crate::shard::{Shard, deliver, moves, produce, upkeep};
use crate::task;
use futures::future::select;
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
    // Serve in a separate task, so that each request does not poll the stop signal that all shards share.
    let serving = glommio::spawn_local(serve_all(shard, requests));
    select(serving, pin!(stop.wait_for(|stop| *stop))).await;
}

async fn serve_all(shard: Rc<Shard>, mut requests: mpsc::Receiver<ShardRequest>) {
    let (permits, mut queue) = (
        Arc::new(Semaphore::new(SHARD_CONCURRENT_REQUESTS_MAX)),
        VecDeque::new(),
    );
    while let Some(request) = requests.recv().await {
        queue.push_back(request);
        while let Some(request) = queue.pop_front() {
            let (permit, shard) = (permit_for(&permits, &request).await, shard.clone());
            match request {
                ShardRequest::Several(several, _room) => queue.extend(several),
                ShardRequest::Produce(one) => start(permit, || {
                    produce::append::handle_cross_shard_produce(shard, one)
                }),
                ShardRequest::Deliver(one) => {
                    start(permit, || deliver::handle_delivery_request(shard, one))
                }
                ShardRequest::Upkeep(one) => {
                    start(permit, || upkeep::handle_maintenance_request(shard, one))
                }
                ShardRequest::Move(one) if moves::dropped_by_failpoint(&one).await => {}
                ShardRequest::Move(one) => start(permit, || moves::handle_move_request(shard, one)),
            }
        }
    }
}

fn start<F: Future<Output = ()>>(
    permit: Option<OwnedSemaphorePermit>,
    work: impl FnOnce() -> F + 'static,
) {
    task::spawn("a shard request", async move {
        let _permit = permit;
        work().await;
    });
}

/// A long-polling consumer needs no permit, so that it never keeps an append or a move waiting; its caller's share of
/// the polls bounds those. Nor do heartbeats and the steps of a freeze, which are answered at once.
async fn permit_for(
    permits: &Arc<Semaphore>,
    request: &ShardRequest,
) -> Option<OwnedSemaphorePermit> {
    use MoveStepRequest::{CloseCopy, Freeze, Installed, RefreshCopy, RenewFreeze};
    match request {
        ShardRequest::Several(..)
        | ShardRequest::Deliver(ShardConsumerRequest::Park { .. })
        | ShardRequest::Upkeep(ShardAdminRequest::Summary { .. })
        | ShardRequest::Move(RefreshCopy { .. } | Freeze { .. } | RenewFreeze { .. })
        | ShardRequest::Move(CloseCopy { .. } | Installed { .. }) => None,
        _ => permits.clone().acquire_owned().await.ok(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use tokio::sync::oneshot;

    #[test]
    fn parked_consumers_take_no_permits_from_other_requests() {
        let permits = Arc::new(Semaphore::new(1));
        let acquire = |parks| {
            let ((request, until, caller), answer) = (Default::default(), oneshot::channel().0);
            let request = match parks {
                true => ShardConsumerRequest::Park {
                    request,
                    until,
                    answer,
                },
                false => ShardConsumerRequest::Lease {
                    request,
                    caller,
                    answer,
                },
            };
            permit_for(&permits, &request.into()).now_or_never()
        };
        let (_parked, work) = (acquire(true).unwrap(), acquire(false).unwrap());
        assert!(work.is_some() && acquire(false).is_none() && acquire(true).is_some());
    }
}
