//! Turns a producer's queue into batches: it waits for records and for room at their node, and
//! fails the records whose time has run out meanwhile.

use super::deliver::{PendingRecord, ProduceBatch, send_batch_with_retries};
use super::{Route, Shared};
use crate::client::owner_rotation::{STINT_WAIT, Stint};
use crate::error::{ErrorCode, WireFault};
use crate::runtime::{Runtime, others_first};
use futures::future::{Either, FutureExt, select};
use std::pin::pin;
use std::rc::Rc;
use tokio::sync::OwnedSemaphorePermit;

/// Sends the records that are queued for one destination in batches, until none is left.
pub(super) async fn pump<R: Runtime>(shared: Rc<Shared<R>>, route: Route) {
    let runtime = shared.locator.client().runtime().clone();
    loop {
        // `None` if the batch is to be sent at once.
        let full_signal = {
            let mut queues = shared.queues.borrow_mut();
            let Some(queue) = queues.get(&route) else {
                return;
            };
            if queue.waiting.is_empty() {
                queues.remove(&route);
                shared.settled.notify_waiters();
                return;
            }
            let is_full = queue.bytes >= shared.options.batch_bytes
                || queue.waiting.len() >= shared.options.batch_records
                || shared.flushing.get() > 0;
            (!is_full).then(|| queue.full.clone())
        };

        if full_signal.is_some() && shared.options.linger.is_zero() {
            others_first().await;
        } else if let Some(full_signal) = full_signal {
            let linger = runtime.sleep(shared.options.linger);
            let _ = select(pin!(full_signal.notified()), linger).await;
        }

        let Some((batch, flight_permit)) = next_batch(&shared, &route).await else {
            continue;
        };

        let producer = shared.clone();
        let task = async move {
            let report = |pending, outcome| producer.report(pending, outcome);
            send_batch_with_retries(&producer.locator, &producer.options, batch, report).await;
            drop(flight_permit);
            producer.settled.notify_waiters();
        };
        if route.is_serial {
            task.await;
        } else {
            runtime.spawn(task.boxed_local());
        }
    }
}

/// Chooses the node, and takes a batch once there is room for it. The batch grows until then.
async fn next_batch<R: Runtime>(
    shared: &Shared<R>,
    route: &Route,
) -> Option<(ProduceBatch, OwnedSemaphorePermit)> {
    let stint = next_stint(shared, route);
    let owner = match (&stint, route.partition) {
        (Some(stint), _) => Some(stint.owner.clone()),
        (None, Some(index)) if route.is_serial => {
            let table = shared.locator.cached_routing_table();
            table.owner_of_partition(index).cloned()
        }
        (None, _) => route.owner.clone(),
    };

    let flight_permit = match (&stint, &route.owner) {
        (Some(stint), _) => permit_within_stint(shared, stint).await,
        (None, Some(addr)) => Some(shared.permit_or_detour(addr).await),
        (None, None) => Some(shared.permit(owner.clone()).await),
    };
    fail_expired(shared, route);
    let flight_permit = flight_permit?;

    let batch = ProduceBatch {
        records: take_batch(shared, route),
        owner,
        stint,
        partition: route.partition,
    };
    batch.charge_stint(&shared.options);
    (!batch.records.is_empty()).then_some((batch, flight_permit))
}

fn next_stint<R: Runtime>(shared: &Shared<R>, route: &Route) -> Option<Rc<Stint>> {
    if !route.rotates_owners {
        return None;
    }

    let options = &shared.options;
    let queues = shared.queues.borrow();
    let queue = queues.get(route)?;
    let bytes = options.stint_share_bytes(queue.waiting.len(), queue.bytes);
    shared.locator.stint_for_unkeyed(bytes, options.batch_bytes)
}

/// `None` if the wait has used up the stint. An overloaded owner holds all its calls for seconds,
/// and the other owners must not stay idle until it answers one.
async fn permit_within_stint<R: Runtime>(
    shared: &Shared<R>,
    stint: &Stint,
) -> Option<OwnedSemaphorePermit> {
    let locator = &shared.locator;
    // This block runs only if no permit is free, so other batches need no timer.
    let stint_end = async {
        let began = locator.now();
        locator.client().runtime().sleep(STINT_WAIT).await;
        locator.note_wait(stint, began, false);
    };

    match select(pin!(shared.permit_or_detour(&stint.owner)), pin!(stint_end)).await {
        Either::Left((permit, _)) => Some(permit),
        Either::Right(_) => None,
    }
}

/// Fails the records that have waited in the queue for too long. The oldest are at its front.
fn fail_expired<R: Runtime>(shared: &Shared<R>, route: &Route) {
    let mut queues = shared.queues.borrow_mut();
    let Some(queue) = queues.get_mut(route) else {
        return;
    };

    // A program that turns retries off, or lingers for long, still wants its records sent.
    let options = &shared.options;
    let patience = options
        .give_up
        .max(options.attempt)
        .saturating_add(options.linger);
    let now = shared.locator.now();

    while let Some(pending) = queue
        .waiting
        .pop_front_if(|pending| pending.is_given_up(now, patience))
    {
        let message = format!(
            "the record was not sent: it waited for {} ms behind earlier ones",
            patience.as_millis()
        );
        let fault = WireFault::new(ErrorCode::Busy, message)
            .hint("the nodes are slow or away; send it again later");
        queue.bytes -= pending.record.bytes();
        shared.report(pending, Err(fault.into()));
    }
}

fn take_batch<R: Runtime>(shared: &Shared<R>, route: &Route) -> Vec<PendingRecord> {
    let mut queues = shared.queues.borrow_mut();
    let Some(queue) = queues.get_mut(route) else {
        return Vec::new();
    };
    let mut records = Vec::new();
    let mut bytes = 0;
    while let Some(next) = queue.waiting.front() {
        let size = next.record.bytes();
        let fits = records.len() < shared.options.batch_records
            && bytes + size <= shared.options.batch_bytes;
        if !fits && !records.is_empty() {
            break;
        }
        bytes += size;
        queue.bytes -= size;
        records.extend(queue.waiting.pop_front());
    }
    records
}
