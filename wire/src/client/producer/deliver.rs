//! Sends one producer batch, and retries until each record is stored or has failed for good.
//!
//! Invariants: a record leaves the batch only with a result. The first attempt goes to the cached
//! owner, the second to the owner after a new lookup, and later ones to any node in turn, whose
//! ingress WAL takes records for other nodes. The backoff between attempts grows up to a limit.
//! After a refusal for overload the batch goes to an owner again, since a detour would only bring
//! the same records to the same disk.

use super::ProducerOptions;
use super::ticket::Ticket;
use crate::client::attempts::{BACKOFF, with_jitter};
use crate::client::calls;
use crate::client::failover::{CallKind, Route, not_sent};
use crate::client::handle::Client;
use crate::client::locator::PartitionOwnerCache;
use crate::client::model::{Produced, Stored};
use crate::client::owner_rotation::Stint;
use crate::client::records::has_transient_failure;
use crate::convert::Record;
use crate::error::{ErrorCode, Subcode, WireError};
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
    pub(in crate::client) record: Record,
    /// Its id is random, chooses its partition, and has never been sent.
    pub(in crate::client) may_redraw_id: bool,
    pub(in crate::client) queued: Instant,
    /// What its caller is told if no later attempt stores it.
    pub(in crate::client) error: Option<Rc<WireError>>,
    /// Set if its caller has a deadline of its own, at which it withdraws the record.
    pub(in crate::client) ticket: Option<Rc<Ticket>>,
    pub(in crate::client) done: oneshot::Sender<Result<Stored, WireError>>,
    /// The record's share of the producer's buffer, released with its result.
    pub(in crate::client) _room: OwnedSemaphorePermit,
}

impl PendingRecord {
    /// A later refusal says nothing about an attempt that may have stored the record.
    fn note_error(&mut self, error: Rc<WireError>) {
        let is_in_doubt = self
            .error
            .as_deref()
            .is_some_and(WireError::outcome_unknown);
        if error.outcome_unknown() || !is_in_doubt {
            self.error = Some(error);
        }

        if let Some(ticket) = &self.ticket {
            ticket.is_in_flight.set(false);
            ticket.error.replace(self.error.clone());
        }
    }

    pub(super) fn is_withdrawn(&self) -> bool {
        let ticket = self.ticket.as_ref();
        ticket.is_some_and(|ticket| ticket.is_withdrawn.get())
    }

    /// Whether its caller has gone, or it has no deadline of its own and has waited for `patience`.
    pub(super) fn is_given_up(&self, now: Instant, patience: Duration) -> bool {
        match &self.ticket {
            Some(ticket) => ticket.is_withdrawn.get(),
            None => now - self.queued >= patience,
        }
    }

    fn fail(mut self, report: impl Fn(Self, Result<Stored, WireError>)) {
        let error = self.error.take().expect("each failed attempt is noted");
        report(self, Err(Rc::unwrap_or_clone(error)));
    }
}

pub(in crate::client) struct ProduceBatch {
    pub(in crate::client) records: Vec<PendingRecord>,
    pub(in crate::client) owner: Option<Rc<str>>,
    /// The stint that chose the owner, if the records may go to any.
    pub(in crate::client) stint: Option<Rc<Stint>>,
    pub(in crate::client) partition: Option<PartitionIndex>,
}

impl ProduceBatch {
    pub(super) fn charge_stint(&self, options: &ProducerOptions) {
        if let Some(stint) = &self.stint {
            let sizes = self.records.iter().map(|pending| pending.record.bytes());
            stint.charge(options.stint_share_bytes(sizes.len(), sizes.sum()));
        }
    }
}

/// Sends a producer's batch, with retries. `report` is called exactly once per record, with its
/// result.
pub(in crate::client) async fn send_batch_with_retries<R: Runtime>(
    locator: &PartitionOwnerCache<R>,
    options: &ProducerOptions,
    mut batch: ProduceBatch,
    report: impl Fn(PendingRecord, Result<Stored, WireError>),
) {
    let has_id = |pending: &PendingRecord| pending.record.extras.dedup_id().is_some();
    let is_repeatable = locator
        .cached_routing_table()
        .allows_early_repeat(options.attempt)
        && batch.records.iter().all(has_id);
    let mut route = Route::new(CallKind::Produce { is_repeatable }, batch.owner.take());
    let rotates_owners = batch.stint.is_some();
    let mut retries = 0usize;

    while let Some(error) = attempt(locator, options, &mut route, &mut batch, &report).await {
        let left = &mut batch.records;

        // A permanent error of the whole call would be the same at every node.
        let is_permanent = !error.is_transient() && !matches!(*error, WireError::Protocol { .. });
        let now = locator.now();
        let is_over =
            |pending: &mut PendingRecord| is_permanent || pending.is_given_up(now, options.give_up);
        left.extract_if(.., is_over)
            .for_each(|pending| pending.fail(&report));
        if left.is_empty() {
            return;
        }

        // On a congested link, each further early repeat would slow the others down.
        if error.outcome_unknown() {
            route.kind = CallKind::Produce {
                is_repeatable: false,
            };
        }
        tracing::debug!(%error, retries, records = left.len(), "a batch is sent again");
        locator.mark_stale();
        retries += 1;
        pause(locator.client(), &error, retries).await;

        let is_overloaded = error.subcode() == Some(Subcode::DiskOverloaded);
        if retries == 1 || is_overloaded {
            route.first = relocate(locator, left, batch.partition).await;
        }
        if rotates_owners && is_overloaded {
            batch.stint = locator.stint_for_unkeyed(1, options.batch_bytes);
            batch.charge_stint(options);
            route.first = batch.stint.as_ref().map(|stint| stint.owner.clone());
        }
    }

    // This looks the owners up only if the cache is stale or has expired.
    let _ = locator.get_or_refresh().await;
}

/// Sends the batch once. If records remain in it, returns the error of one of them.
async fn attempt<R: Runtime>(
    locator: &PartitionOwnerCache<R>,
    options: &ProducerOptions,
    route: &mut Route,
    batch: &mut ProduceBatch,
    report: impl Fn(PendingRecord, Result<Stored, WireError>),
) -> Option<Rc<WireError>> {
    let began = locator.now();
    let response = send(locator, options, route, batch, &report).await;
    if let Some(stint) = batch.stint.take() {
        locator.note_wait(&stint, began, has_transient_failure(&response));
    }

    let error = match response {
        Ok(outcomes) => return report_final_results(&mut batch.records, outcomes, locator, report),
        Err(error) => Rc::new(error),
    };
    for pending in &mut batch.records {
        pending.note_error(error.clone());
    }
    Some(error)
}

async fn send<R: Runtime>(
    locator: &PartitionOwnerCache<R>,
    options: &ProducerOptions,
    route: &mut Route,
    batch: &mut ProduceBatch,
    report: impl Fn(PendingRecord, Result<Stored, WireError>),
) -> Result<Vec<Result<Stored, crate::error::WireFault>>, WireError> {
    let client = locator.client();
    let nodes = client.nodes();
    let owner = route.first.clone();
    let (node, addr) = nodes.connect(route, options.attempt).await?;
    route.tried.push(addr.clone());

    // Nothing is awaited from here to the call, so no caller can leave in between.
    let partition = batch.partition;
    let batch = &mut batch.records;
    for pending in batch.extract_if(.., |pending| pending.is_withdrawn()) {
        report(pending, Err(not_sent(&addr, "its caller has gone")));
    }
    if batch.is_empty() {
        return Ok(Vec::new());
    }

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
        if let Some(ticket) = &pending.ticket {
            ticket.is_in_flight.set(true);
        }
    }

    let records = batch.iter().map(|pending| pending.record.as_ref());
    let runtime = client.runtime();
    let topic = locator.topic();
    let hops = 0;
    let call = calls::produce_with_hops(
        runtime,
        &node,
        attempt_timeout(batch, options),
        topic,
        records,
        partition,
        hops,
    );

    let results = nodes.watch(&addr, route.kind, pin!(call)).await?;
    nodes.note_results(&addr, &results);
    Ok(results)
}

/// An overloaded node holds a call for most of its timeout, and then refuses it. If that timeout
/// outlasted the callers, they would get an unknown outcome instead of the refusal.
fn attempt_timeout(batch: &[PendingRecord], options: &ProducerOptions) -> Duration {
    let mut last_deadline = None;
    for pending in batch {
        let Some(ticket) = &pending.ticket else {
            return options.attempt;
        };
        last_deadline = last_deadline.max(Some(ticket.deadline));
    }

    let time_left = last_deadline.map_or(options.attempt, |deadline| {
        deadline.saturating_duration_since(Instant::now())
    });
    time_left
        .max(Duration::from_millis(limits::PRODUCER_LEAST_ATTEMPT_MS))
        .min(options.attempt)
}

/// Reports final results and keeps retryable records in `left`. Returns one of their errors.
fn report_final_results<R: Runtime>(
    left: &mut Vec<PendingRecord>,
    outcomes: Vec<Result<Stored, crate::error::WireFault>>,
    locator: &PartitionOwnerCache<R>,
    report: impl Fn(PendingRecord, Result<Stored, WireError>),
) -> Option<Rc<WireError>> {
    let mut retries = Vec::new();
    let mut retry_error = None;
    for (mut pending, outcome) in std::mem::take(left).into_iter().zip(outcomes) {
        match outcome {
            Ok(produced) => {
                // The record went through an ingress WAL, so the cached owners are probably stale.
                if produced.place == Produced::Accepted {
                    locator.mark_stale();
                }
                report(pending, Ok(produced));
            }
            Err(fault) => {
                let error = Rc::new(WireError::Fault(fault));
                pending.note_error(error.clone());
                if error.is_transient() {
                    retry_error = Some(error);
                    retries.push(pending);
                } else {
                    pending.fail(&report);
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
    let grown = BACKOFF.wait_ms(attempt as u32);
    let pause = u64::from(advised)
        .max(grown)
        .min(limits::CLIENT_PAUSE_MAX_MS);
    let pause = with_jitter(Duration::from_millis(pause), error);
    client.runtime().sleep(pause).await;
}
