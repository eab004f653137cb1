//! Leases records from this node's shards, and waits for them.
//!
//! Invariants: of the other shards, only flagged ones are asked; a lease that has begun runs to its
//! end, and its records are given back if their consumer has left.

use super::{LeasedRecords, found_nothing};
use crate::consumers::remote_schedule::CONSUMES_PER_REMOTE_POLL;
use crate::limits::{LONG_POLL_PAUSE_MS, LONG_POLL_TRIES_PER_PAUSE, REDRIVE_POLL_MS};
use crate::{Shard, sleep_ms};
use futures::FutureExt;
use futures::future::OptionFuture;
use narad_base::boards::PollRight;
use narad_base::messages::{LeaseRequest, ShardConsumerRequest};
use narad_base::task;
use narad_core::ids::{PartitionKey, ShardIndex};
use narad_core::waiters::{self, Waiter};
use narad_wire::error::WireFault;
use std::pin::pin;
use std::rc::Rc;
use std::sync::{Arc, Weak};
use std::task::Poll;
use std::time::Instant;

/// Leases the records that are ready now. `memory` is held until the reads end, even if the
/// consumer has gone.
pub async fn lease(
    shard: &Rc<Shard>,
    request: LeaseRequest,
    poll_right: Option<PollRight>,
    memory: impl Sized + 'static,
) -> Result<LeasedRecords, WireFault> {
    let shard = shard.clone();
    let leasing = async move |caller| lease_from_shards(&shard, request, poll_right, caller).await;
    finish_leasing(leasing, memory).await
}

/// As [`lease`], from one partition whose shard is known.
pub(super) async fn lease_from_partition(
    shard: &Rc<Shard>,
    request: LeaseRequest,
    at: waiters::PollRight,
    memory: impl Sized + 'static,
) -> Result<LeasedRecords, WireFault> {
    let shard = shard.clone();
    let request = LeaseRequest {
        partition: Some(at.partition),
        ..request
    };
    let leasing = async move |caller| lease_from_shard(&shard, at.owner, request, &caller).await;
    finish_leasing(leasing, memory).await
}

/// Runs `leasing` to its end. Its argument tells whether the consumer is still there.
async fn finish_leasing(
    leasing: impl AsyncFnOnce(Weak<()>) -> Result<LeasedRecords, WireFault> + 'static,
    memory: impl Sized + 'static,
) -> Result<LeasedRecords, WireFault> {
    let is_waiting = Arc::new(());
    let caller = Arc::downgrade(&is_waiting);
    task::finish_even_if_cancelled("a consume", async move {
        let _memory = memory;
        leasing(caller).await
    })
    .await
}

/// The other shards that may have records, in rotating order.
fn flagged_shards(shard: &Shard, request: &LeaseRequest) -> Vec<ShardIndex> {
    if shard.ctx.config.shards == 1 {
        return Vec::new();
    }
    let only = request.partition.map(|partition| {
        let topic = request.topic;
        shard.shard_of(PartitionKey { topic, partition })
    });
    let signals = shard.topic_signals(request.topic);
    let mut flagged: Vec<_> = signals
        .board
        .flagged_shards()
        .filter(|at| *at != shard.index && only.is_none_or(|only| only == *at))
        .collect();
    let first = shard.next_rotating_index(flagged.len());
    flagged.rotate_left(first);
    flagged
}

/// Leases from one of this node's shards after another, until the request is full. A fault is
/// returned only if no shard had records.
async fn lease_from_shards(
    shard: &Rc<Shard>,
    mut request: LeaseRequest,
    mut poll_right: Option<PollRight>,
    caller: Weak<()>,
) -> Result<LeasedRecords, WireFault> {
    let other_shards = flagged_shards(shard, &request);
    // Reading the current shard needs no message, but its backlog must not starve other shards.
    let occasional_other_shard = || {
        other_shards
            .first()
            .copied()
            .filter(|_| rand::random_ratio(1, CONSUMES_PER_REMOTE_POLL))
    };
    let first = poll_right
        .as_ref()
        .map(PollRight::owner)
        .or_else(occasional_other_shard);
    let rest = std::iter::once(shard.index)
        .chain(other_shards.iter().copied())
        .filter(|shard_index| Some(*shard_index) != first);

    let mut leased = LeasedRecords::nothing(shard, request.topic);
    let mut last_fault = None;
    for shard_index in first.into_iter().chain(rest) {
        let result = lease_from_shard(shard, shard_index, request, &caller).await;
        // The right is passed on after the first shard, so the next waiter need not wait longer.
        if let Some(poll_right) = poll_right.take() {
            let was_served = result.as_ref().is_ok_and(|batch| !batch.records.is_empty());
            poll_right.pass_on(was_served);
        }

        match result {
            Ok(batch) => {
                let wants_more = request.subtract_delivered_from_limits(&batch.records);
                leased.join(batch);
                if !wants_more {
                    break;
                }
            }
            Err(fault) => last_fault = Some(fault),
        }
    }

    match last_fault {
        Some(fault) if leased.records.is_empty() => Err(fault),
        _ => Ok(leased),
    }
}

async fn lease_from_shard(
    shard: &Rc<Shard>,
    at: ShardIndex,
    request: LeaseRequest,
    caller: &Weak<()>,
) -> Result<LeasedRecords, WireFault> {
    let records = if at == shard.index {
        let has_left = || caller.strong_count() == 0;
        shard.lease_records(request, &has_left).await?
    } else {
        let lease = |answer| ShardConsumerRequest::Lease {
            request,
            caller: caller.clone(),
            answer,
        };
        Box::pin(shard.shard_handle(at).send_and_await_reply(lease)).await??
    };
    Ok(LeasedRecords::guarded(shard, request.topic, records))
}

/// Waits for records `until` then. It ends with one more try, so that a read error is returned
/// instead of nothing. `reserve_memory` is called before each try.
pub(super) async fn long_poll<Memory: 'static>(
    shard: &Rc<Shard>,
    request: LeaseRequest,
    until: Instant,
    reserve_memory: impl AsyncFn() -> Memory,
) -> Result<LeasedRecords, WireFault> {
    let signals = shard.topic_signals(request.topic);
    let waiter = Waiter {
        is_local_only: request.local_only,
        partition: request.partition,
        shard: shard.index,
    };
    let time_left = until.saturating_duration_since(Instant::now());
    let mut timeout = pin!(glommio::timer::sleep(time_left).fuse());
    let mut empty_tries = 0;

    loop {
        // A redrive may take records that wake nobody, since `max_leases` holds them back from
        // other consumers.
        let redrive_timer =
            OptionFuture::from(request.redrive.then(|| sleep_ms(REDRIVE_POLL_MS).fuse()));
        let mut poll_right = futures::select_biased! {
            () = timeout => return lease(shard, request, None, reserve_memory().await).await,
            poll_right = signals.board.wait_for_poll_right(waiter).fuse() => poll_right,
            _ = pin!(redrive_timer) => None,
        };

        let mut reserving = pin!(reserve_memory());
        let memory = match futures::poll!(&mut reserving) {
            Poll::Ready(memory) => memory,
            // The next consumer may be another user's, who has room.
            Poll::Pending => {
                poll_right = None;
                reserving.await
            }
        };

        let leased = lease(shard, request, poll_right, memory).await;
        if !found_nothing(&leased) {
            return leased;
        }

        // A record that is ready but undeliverable would otherwise make this loop spin.
        empty_tries += 1;
        if empty_tries % LONG_POLL_TRIES_PER_PAUSE == 0 {
            sleep_ms(LONG_POLL_PAUSE_MS).await;
        }
    }
}
