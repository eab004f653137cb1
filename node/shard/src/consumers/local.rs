//! Leases records from this node's shards, and waits for them.
//!
//! Invariants: of the other shards, only flagged ones are asked; a lease that has begun runs to its
//! end, and its records are given back if their consumer has left.

use super::{LeasedRecords, found_nothing};
use crate::consumers::turns::CONSUMES_PER_REMOTE_POLL;
use crate::limits::{LONG_POLL_PAUSE_MS, LONG_POLL_TRIES_PER_PAUSE, REDRIVE_POLL_MS};
use crate::{Shard, sleep_ms};
use futures::FutureExt;
use futures::future::OptionFuture;
use narad_base::boards::Turn;
use narad_base::messages::{LeaseRequest, ShardConsumerRequest};
use narad_base::task;
use narad_core::ids::{PartitionKey, ShardIndex};
use narad_core::waiters::Waiter;
use narad_wire::error::WireFault;
use std::pin::pin;
use std::rc::Rc;
use std::sync::{Arc, Weak};
use std::time::Instant;

/// Leases the records that are ready now. `memory` is held until the reads end, even if the
/// consumer has gone.
pub async fn lease(
    shard: &Rc<Shard>,
    request: LeaseRequest,
    turn: Option<Turn>,
    memory: impl Sized + 'static,
) -> Result<LeasedRecords, WireFault> {
    let shard = shard.clone();
    let is_waiting = Arc::new(());
    let caller = Arc::downgrade(&is_waiting);
    task::finish_even_if_cancelled("a consume", async move {
        let _memory = memory;
        lease_from_shards(&shard, request, turn, caller).await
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
        shard
            .ctx
            .shard_index_for_partition(PartitionKey { topic, partition })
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

async fn lease_from_shards(
    shard: &Rc<Shard>,
    mut request: LeaseRequest,
    mut turn: Option<Turn>,
    caller: Weak<()>,
) -> Result<LeasedRecords, WireFault> {
    let others = flagged_shards(shard, &request);
    // Reading the current shard needs no message, but its backlog must not starve other shards.
    let other = || {
        others
            .first()
            .copied()
            .filter(|_| rand::random_ratio(1, CONSUMES_PER_REMOTE_POLL))
    };
    let first = turn.as_ref().map(Turn::owner).or_else(other);
    let rest = std::iter::once(shard.index).chain(others.iter().copied());

    let mut all = LeasedRecords::nothing(shard, request.topic);
    let mut fault = None;
    for at in first
        .into_iter()
        .chain(rest.filter(|at| Some(*at) != first))
    {
        let got = lease_from_shard(shard, at, request, &caller).await;
        if let Some(turn) = turn.take() {
            turn.pass_on(got.as_ref().is_ok_and(|got| !got.records.is_empty()));
        }

        match got {
            Ok(got) => {
                let wants_more = request.subtract_delivered_from_limits(&got.records);
                all.join(got);
                if !wants_more {
                    break;
                }
            }
            Err(error) => fault = Some(error),
        }
    }

    match fault {
        Some(fault) if all.records.is_empty() => Err(fault),
        _ => Ok(all),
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
/// instead of nothing.
pub(super) async fn long_poll(
    shard: &Rc<Shard>,
    request: LeaseRequest,
    until: Instant,
) -> Result<LeasedRecords, WireFault> {
    let signals = shard.topic_signals(request.topic);
    let waiter = Waiter {
        is_local_only: request.local_only,
        partition: request.partition,
        shard: shard.index,
    };
    let left = until.saturating_duration_since(Instant::now());
    let mut timeout = pin!(glommio::timer::sleep(left).fuse());
    let mut tries = 0;

    loop {
        // A redrive may take records that wake nobody, since `max_leases` holds them back from
        // other consumers.
        let look_again =
            OptionFuture::from(request.redrive.then(|| sleep_ms(REDRIVE_POLL_MS).fuse()));
        let turn = futures::select_biased! {
            () = timeout => return lease(shard, request, None, ()).await,
            turn = signals.board.wait_for_turn(waiter).fuse() => turn,
            _ = pin!(look_again) => None,
        };

        let leased = lease(shard, request, turn, ()).await;
        if !found_nothing(&leased) {
            return leased;
        }

        tries += 1;
        if tries % LONG_POLL_TRIES_PER_PAUSE == 0 {
            sleep_ms(LONG_POLL_PAUSE_MS).await;
        }
    }
}
