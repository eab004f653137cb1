//! Sends one producer batch, and retries until each record is stored or has failed for good.
//!
//! Invariants: a record leaves the batch only with a result. The first attempt goes to the cached
//! owner, the second to the owner after a new lookup, and later ones to any node in turn, whose
//! ingress WAL takes records for other nodes. The backoff between attempts grows up to a limit.

use super::ProducerOptions;
use crate::client::calls;
use crate::client::failover::{CallKind, Route};
use crate::client::handle::Client;
use crate::client::locator::PartitionOwnerCache;
use crate::client::model::{Produced, Stored};
use crate::convert::FullRecord;
use crate::error::{ErrorCode, WireError};
use crate::limits;
use crate::runtime::Runtime;
use futures::channel::oneshot;
use narad_core::ids::PartitionIndex;
use std::pin::pin;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::sync::OwnedSemaphorePermit;

/// A produced record that has no result yet.
pub(in crate::client) struct PendingRecord {
    pub(in crate::client) record: FullRecord,
    /// Its id is random, chooses its partition, and has never been sent.
    pub(in crate::client) may_redraw_id: bool,
    pub(in crate::client) done: oneshot::Sender<Result<Stored, WireError>>,
    /// The record's share of the producer's buffer, released with its result.
    pub(in crate::client) _room: OwnedSemaphorePermit,
}

pub(in crate::client) struct ProduceBatch {
    pub(in crate::client) records: Vec<PendingRecord>,
    pub(in crate::client) owner: Option<Rc<str>>,
    pub(in crate::client) partition: Option<PartitionIndex>,
}

/// Sends a producer's batch, with retries. `report` is called exactly once per record, with its
/// result.
pub(in crate::client) async fn send_batch_with_retries<R: Runtime>(
    locator: &PartitionOwnerCache<R>,
    options: &ProducerOptions,
    batch: ProduceBatch,
    report: impl Fn(PendingRecord, Result<Stored, WireError>),
) {
    let ProduceBatch {
        records: mut left,
        owner,
        partition,
    } = batch;
    let client = locator.client();
    let deadline = Instant::now() + options.give_up;
    let mut attempt = 0usize;
    let mut uncertain_error = None;

    let is_repeatable = locator
        .cached_routing_table()
        .allows_early_repeat(options.attempt)
        && left
            .iter()
            .all(|pending| pending.record.extras.dedup_id().is_some());
    let mut route = Route::new(CallKind::Produce { is_repeatable }, owner);

    loop {
        let response = send(locator, options, &mut route, &mut left, partition).await;
        let error = match response {
            Ok(outcomes) => match report_final_results(&mut left, outcomes, locator, &report) {
                Some(error) => error,
                None => {
                    // This looks the owners up only if the cache is stale or has expired.
                    let _ = locator.get_or_refresh().await;
                    return;
                }
            },
            Err(error) => error,
        };

        // An older node refuses the whole call if any record has headers, a delay or a dedup id.
        // Fail those records and resend the rest.
        if error.code() == Some(ErrorCode::Unsupported) {
            let with_extras =
                left.extract_if(.., |pending| !pending.record.extras.as_ref().is_empty());
            let mut has_failed_any = false;
            for pending in with_extras {
                report(pending, Err(error.clone()));
                has_failed_any = true;
            }
            if has_failed_any && !left.is_empty() {
                route.first = route.tried.pop();
                continue;
            }
        }

        // A permanent error of the whole call would be the same at every node, so it is not
        // retried.
        let is_permanent = !error.is_transient() && !matches!(error, WireError::Protocol { .. });
        if error.outcome_unknown() {
            uncertain_error = Some(error.clone());
            // On a congested link, each further early repeat would slow the others down.
            route.kind = CallKind::Produce {
                is_repeatable: false,
            };
        }
        if is_permanent || Instant::now() >= deadline {
            // A later refusal says nothing about an attempt that may have stored the records.
            let error = uncertain_error.unwrap_or(error);
            for pending in left {
                report(pending, Err(error.clone()));
            }
            return;
        }

        tracing::debug!(%error, attempt, records = left.len(), "a batch is sent again");
        locator.mark_stale();
        attempt += 1;
        pause(client, &error, attempt).await;
        // Only the first retry looks for the owner; later ones go to any node.
        if attempt == 1 {
            route.first = relocate(locator, &left, partition).await;
        }
    }
}

async fn send<R: Runtime>(
    locator: &PartitionOwnerCache<R>,
    options: &ProducerOptions,
    route: &mut Route,
    batch: &mut [PendingRecord],
    partition: Option<PartitionIndex>,
) -> Result<Vec<Result<Stored, crate::error::WireFault>>, WireError> {
    let client = locator.client();
    let nodes = client.nodes();
    let owner = route.first.clone();
    let (node, addr) = nodes.connect(route, options.attempt).await?;
    route.tried.push(addr.clone());

    // A batch that reaches its owner keeps its ids, since that node may be cut off from the others.
    let is_detour = owner.as_ref() != Some(&addr);
    let mut unsent = batch
        .iter_mut()
        .filter(|pending| is_detour && pending.may_redraw_id)
        .map(|pending| &mut pending.record);
    locator
        .cached_routing_table()
        .redraw_ids(nodes, &mut unsent);
    for pending in batch.iter_mut() {
        pending.may_redraw_id = false;
    }

    let records = batch.iter().map(|pending| pending.record.as_ref());
    let runtime = client.runtime();
    let topic = locator.topic();
    let hops = 0;
    let call = calls::produce_with_hops(
        runtime,
        &node,
        options.attempt,
        topic,
        records,
        partition,
        hops,
    );

    let results = nodes.watch(&addr, route.kind, pin!(call)).await?;
    nodes.note_results(&addr, &results);
    Ok(results)
}

/// Reports final results and keeps retryable records in `left`. Returns one of their errors.
fn report_final_results<R: Runtime>(
    left: &mut Vec<PendingRecord>,
    outcomes: Vec<Result<Stored, crate::error::WireFault>>,
    locator: &PartitionOwnerCache<R>,
    report: impl Fn(PendingRecord, Result<Stored, WireError>),
) -> Option<WireError> {
    let mut retries = Vec::new();
    let mut retry_error = None;
    for (pending, outcome) in std::mem::take(left).into_iter().zip(outcomes) {
        match outcome {
            Ok(produced) => {
                // The record went through an ingress WAL, so the cached owners are probably stale.
                if produced.place == Produced::Accepted {
                    locator.mark_stale();
                }
                report(pending, Ok(produced));
            }
            Err(fault) => {
                let error = WireError::Fault(fault);
                if error.is_transient() {
                    retry_error = Some(error);
                    retries.push(pending);
                } else {
                    report(pending, Err(error));
                }
            }
        }
    }
    *left = retries;
    retry_error
}

/// Refreshes the owners, and returns the node that owns the partitions of all remaining records, if
/// there is one.
async fn relocate<R: Runtime>(
    locator: &PartitionOwnerCache<R>,
    left: &[PendingRecord],
    partition: Option<PartitionIndex>,
) -> Option<Rc<str>> {
    let placement = locator.get_or_refresh().await.ok()?;
    if let Some(partition) = partition {
        return placement.owner_of_partition(partition).cloned();
    }
    let mut owners = left
        .iter()
        .map(|pending| placement.owner_of_key(pending.record.as_ref().routing_key()?));
    let first = owners.next()??;
    owners
        .all(|owner| owner == Some(first))
        .then(|| first.clone())
}

async fn pause<R: Runtime>(client: &Client<R>, error: &WireError, attempt: usize) {
    let code = error.code();
    // After these errors another node can take the batch, so the first retry needs no backoff.
    let elsewhere = matches!(
        code,
        Some(ErrorCode::NotOwner | ErrorCode::Frozen | ErrorCode::ShuttingDown)
    ) || matches!(
        error,
        WireError::Disconnected { .. } | WireError::Connect { .. }
    );
    if attempt == 1 && elsewhere {
        return;
    }
    let advised = error.fault().map_or(0, |fault| fault.retry_after_ms);
    let grown = limits::CLIENT_PAUSE_MS << attempt.min(8);
    let pause = u64::from(advised)
        .max(grown)
        .min(limits::CLIENT_PAUSE_MAX_MS);
    client.runtime().sleep(Duration::from_millis(pause)).await;
}
