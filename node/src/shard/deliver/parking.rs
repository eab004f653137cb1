//! Long polls: consumers that are parked until records arrive.
//!
//! Consumers that would get the same records form a queue, and only the first watches the partitions. When it leaves, the
//! next one looks. So a record wakes two consumers, however many wait.
//!
//! Invariants: the first of a queue wakes for a new record, an expired lease and a newly opened partition.

use crate::clock::mono_ms;
use crate::messages::{DeliveredRecord, LeaseRequest, ReplySender};
use crate::shard::limits::{LONG_POLL_SLEEP_MAX_MS, LONG_POLL_SLEEP_MIN_MS};
use crate::shard::partition::read_failures::is_unreadable_partition_error;
use crate::shard::{Shard, sleep_ms};
use futures::FutureExt;
use narad_core::ids::{MonoMs, PartitionIndex, TopicId};
use narad_wire::error::WireFault;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use tokio::sync::Mutex;

type Outcome = Result<Vec<DeliveredRecord>, WireFault>;
/// The consume options that decide which records a long poll can get. Polls with equal options wait in one queue.
type Kind = (TopicId, Option<PartitionIndex>, [bool; 3]);

/// Queues of long-polling consumers, each a fair lock held by its first consumer. An empty queue has no entry.
#[derive(Default)]
pub(super) struct LongPollQueues(RefCell<BTreeMap<Kind, Rc<Mutex<()>>>>);

/// Leases records, and waits for them until the time is over or the consumer has left.
pub(super) async fn long_poll_for_records(
    shard: &Rc<Shard>,
    request: LeaseRequest,
    until: MonoMs,
    answer: &mut ReplySender<Outcome>,
) -> Outcome {
    let flags = [request.runs, request.redrive, request.local_only];
    let (kind, queues) = (
        (request.topic, request.partition, flags),
        &shard.deliver.parked.0,
    );
    let queue = queues.borrow_mut().entry(kind).or_default().clone();
    let _first = futures::select_biased! {
        first = queue.lock().fuse() => Some(first),
        () = answer.closed().fuse() => None,
        // On timeout, try once more, so that a read error is returned instead of an empty response.
        () = sleep_ms(until.since(mono_ms())).fuse() => None,
    };
    let outcome = watch(shard, request, until, answer).await;
    if Rc::strong_count(&queue) == 2 {
        queues.borrow_mut().remove(&kind);
    }
    outcome
}

async fn watch(
    shard: &Rc<Shard>,
    request: LeaseRequest,
    until: MonoMs,
    answer: &mut ReplySender<Outcome>,
) -> Outcome {
    let arrivals = shard.deliver.new_records_signal(request.topic);
    while !answer.is_closed() {
        let arrived = arrivals.notified();
        let got = shard.lease_records(request, &|| answer.is_closed()).await;
        let now = mono_ms();
        if now >= until
            || !got
                .as_ref()
                .map_or_else(is_unreadable_partition_error, Vec::is_empty)
        {
            return got;
        }
        let pause_ms = park_timeout_ms(shard, request.topic, now).min(until.since(now));
        futures::select_biased! {
            () = answer.closed().fuse() => {}
            () = arrived.fuse() => {
                if request.local_only {
                    glommio::executor().yield_now().await;
                }
            }
            () = sleep_ms(pause_ms).fuse() => {}
        }
    }
    Ok(Vec::new())
}

/// How long a long-polling consumer sleeps unless it is woken: until the next record is due, within bounds.
fn park_timeout_ms(shard: &Shard, topic: TopicId, now: MonoMs) -> u64 {
    shard
        .open_partitions_of_topic(topic)
        .iter()
        .filter_map(|partition| partition.leases.borrow().next_due_time())
        .map(|due| due.since(now))
        .min()
        .unwrap_or(LONG_POLL_SLEEP_MAX_MS)
        .clamp(LONG_POLL_SLEEP_MIN_MS, LONG_POLL_SLEEP_MAX_MS)
}
