//! A consumer's polling tasks, one per partition owner, and the task that starts and stops them.
//!
//! Invariants: a poll in flight runs to its end. At most one batch per node is prefetched. If even
//! one record per node would exceed the prefetch limit, nodes are polled in turn, and only while
//! the application waits. Records that the application will not take are returned.

use super::{PollSize, Shared, Waiting, held, settle_all};
use crate::client::attempts::BACKOFF;
use crate::client::calls::{self, ConsumeRequest, ConsumeResponse};
use crate::client::failover::CallKind;
use crate::client::settling::SettleAction;
use crate::error::WireError;
use crate::limits;
use crate::runtime::Runtime;
use futures::FutureExt;
use futures::future::select;
use std::cell::Cell;
use std::collections::HashSet;
use std::pin::pin;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::sync::SemaphorePermit;

/// The placeholder address of the poller that uses any reachable node; no real address looks like
/// this.
const ANY_NODE: &str = "*";

/// Keeps one poller per partition owner, and one that polls any node while an owner is unreachable.
pub(super) async fn manage_pollers<R: Runtime>(shared: Rc<Shared<R>>) {
    let runtime = shared.locator.client().runtime().clone();
    while !shared.closing.get() {
        match shared.locator.get_or_refresh().await {
            Ok(placement) => arrange(&shared, placement.distinct_owner_addresses()),
            // The lookup of owners has failed for now, so the current pollers keep running.
            Err(error) if error.is_transient() => {
                if shared.pollers.borrow().is_empty() {
                    arrange(&shared, &[]);
                }
            }
            Err(error) => shared.fail(error),
        }

        let refresh_timer = runtime.sleep(Duration::from_millis(limits::CONSUMER_OWNER_REFRESH_MS));
        let _ = select(pin!(shared.look.notified()), refresh_timer).await;
        // Clients are not notified of partition moves, so look the owners up again; that is cheap
        // for a node.
        shared.locator.mark_stale();
    }

    for stop_flag in shared.pollers.borrow().values() {
        stop_flag.set(true);
    }
    // Return the records that were still prefetched when the consumer was dropped.
    for batch in shared.waiting.take() {
        settle_all(&shared, &held(&batch.records), SettleAction::Unread).await;
    }
}

/// Starts and stops polling tasks to match the topic's current partition owners.
fn arrange<R: Runtime>(shared: &Rc<Shared<R>>, owners: &[Rc<str>]) {
    let any_node: Rc<str> = Rc::from(ANY_NODE);
    let needs_detour = owners.is_empty()
        || owners
            .iter()
            .any(|owner| shared.unreachable.borrow().contains(owner));
    let wanted_nodes: HashSet<Rc<str>> = owners
        .iter()
        .cloned()
        .chain(needs_detour.then(|| any_node.clone()))
        .collect();

    shared
        .unreachable
        .borrow_mut()
        .retain(|node| owners.contains(node));

    let mut pollers = shared.pollers.borrow_mut();
    let mut new_pollers = Vec::new();
    for (node, stop_flag) in pollers.iter() {
        stop_flag.set(!wanted_nodes.contains(node));
    }
    for node in wanted_nodes {
        if !pollers.contains_key(&node) && pollers.len() < limits::CONSUMER_MAX_POLLERS {
            let stop_flag = Rc::new(Cell::new(false));
            pollers.insert(node.clone(), stop_flag.clone());
            new_pollers.push((node, stop_flag));
        }
    }
    drop(pollers);

    for (node, stop_flag) in new_pollers {
        let consumer = shared.clone();
        let task = async move {
            poll(&consumer, &node, &stop_flag).await;
            consumer.pollers.borrow_mut().remove(&node);
            consumer.look.notify_one();
        };
        let runtime = shared.locator.client().runtime();
        runtime.spawn(task.boxed_local());
    }
    shared.changed.notify_waiters();
}

/// Permission for one poll, with its record count and wait.
struct PollPermit<'a> {
    records: u32,
    /// The long-poll timeout, in ms.
    wait_ms: u32,
    guard: Option<SemaphorePermit<'a>>,
}

/// Waits until it makes sense to poll this node; `None` when there will be no more polls.
async fn wait_for_permit<'a, R: Runtime>(
    shared: &'a Shared<R>,
    node: &Rc<str>,
    stop_flag: &Cell<bool>,
    is_failing: bool,
) -> Option<PollPermit<'a>> {
    let long_poll = |records| PollPermit {
        records,
        wait_ms: shared.options.wait_ms,
        guard: None,
    };

    loop {
        if stop_flag.get() || shared.closing.get() {
            return None;
        }

        let has_prefetched = shared
            .waiting
            .borrow()
            .iter()
            .any(|batch| batch.from == *node);
        let is_starved = shared.is_short();
        // After an empty round over all nodes, every poller long-polls, so the first record on any
        // node arrives at once.
        let is_idle = shared.empty_sequential_polls.get() >= shared.pollers.borrow().len();

        match shared.ask() {
            _ if has_prefetched || shared.is_isolating() => shared.changed.notified().await,
            PollSize::Concurrent(records) => return Some(long_poll(records)),
            PollSize::Sequential(_) if !is_starved => shared.changed.notified().await,
            // A failing node is polled without waiting for the lock, so that it cannot block the
            // polls of other nodes.
            PollSize::Sequential(_) if is_idle || is_failing => return Some(long_poll(1)),
            PollSize::Sequential(records) => {
                let guard = shared.sequential_lock.acquire().await.ok()?;
                // Another node may have delivered records during the wait for the lock.
                if shared.is_short() && !stop_flag.get() {
                    return Some(PollPermit {
                        records,
                        wait_ms: 0,
                        guard: Some(guard),
                    });
                }
            }
        }
    }
}

/// Polls one node until `stop_flag` is set or the consumer closes.
async fn poll<R: Runtime>(shared: &Shared<R>, node: &Rc<str>, stop_flag: &Cell<bool>) {
    let client = shared.locator.client();
    let runtime = client.runtime();
    let mut failures = 0u32;
    while let Some(permit) = wait_for_permit(shared, node, stop_flag, failures > 0).await {
        let began = Instant::now();
        let is_sequential = permit.guard.is_some();
        let response = fetch(shared, node, permit.records, permit.wait_ms).await;
        match response {
            Ok(batch) if batch.records.is_empty() => {
                failures = 0;
                reached(shared, node);
                shared
                    .empty_sequential_polls
                    .set(shared.empty_sequential_polls.get() + usize::from(is_sequential));
                drop(permit);

                // A node that answers an empty poll at once must not be asked in a tight loop.
                let min_duration = Duration::from_millis(limits::CLIENT_PAUSE_MS);
                if let Some(pause_left) = min_duration.checked_sub(began.elapsed()) {
                    runtime.sleep(pause_left).await;
                }
            }
            Ok(batch) => {
                failures = 0;
                reached(shared, node);
                shared.empty_sequential_polls.set(0);
                keep(shared, node, batch).await;
            }
            Err(error) if error.is_transient() || error.outcome_unknown() => {
                tracing::debug!(%error, node = %node, "a poll failed");
                failures = failures.saturating_add(1);
                if failures == limits::CONSUMER_UNREACHABLE_FAILURES {
                    let topic = shared.locator.topic();
                    tracing::warn!("failed to consume {topic} at {node}; retrying: {error}");
                }

                if failures >= limits::CONSUMER_UNREACHABLE_FAILURES && **node != *ANY_NODE {
                    shared.unreachable.borrow_mut().insert(node.clone());
                }
                drop(permit);

                shared.locator.mark_stale();
                shared.look.notify_one();
                runtime.sleep(BACKOFF.wait(failures)).await;
            }
            Err(error) => {
                drop(permit);
                shared.fail(error);
                let pause = Duration::from_millis(limits::CLIENT_PAUSE_MAX_MS);
                runtime.sleep(pause).await;
            }
        }
    }
}

/// Queues a fetched batch for the application, or returns it to the node if the consumer is
/// closing. If one record must run alone, all other prefetched records are returned.
async fn keep<R: Runtime>(
    shared: &Shared<R>,
    node: &Rc<str>,
    ConsumeResponse { records, alone, .. }: ConsumeResponse,
) {
    if shared.closing.get() || shared.is_isolating() {
        settle_all(shared, &held(&records), SettleAction::Unread).await;
        return;
    }

    if alone {
        let others = shared.waiting.take();
        let others: Vec<_> = others
            .iter()
            .flat_map(|batch| held(&batch.records))
            .collect();
        shared.clearing.set(true);
        settle_all(shared, &others, SettleAction::Unread).await;
        shared.clearing.set(false);
    }

    shared.waiting.borrow_mut().push_back(Waiting {
        records,
        from: node.clone(),
        at: shared.now(),
        alone,
    });
    shared.came.notify_one();
}

fn reached<R: Runtime>(shared: &Shared<R>, node: &Rc<str>) {
    shared.unreachable.borrow_mut().remove(node);
}

/// Polls a node for the records of its own partitions, or any node for all records.
async fn fetch<R: Runtime>(
    shared: &Shared<R>,
    node: &Rc<str>,
    max_records: u32,
    wait_ms: u32,
) -> Result<ConsumeResponse, WireError> {
    let client = shared.locator.client();
    let topic = shared.locator.topic();
    let mut request = ConsumeRequest {
        max_records,
        max_bytes: shared.options.max_bytes,
        wait_ms,
        visibility_ms: shared.options.visibility_ms,
        local_only: true,
    };

    if **node == *ANY_NODE {
        request.local_only = false;
        return client.consume_via_any_node(topic, request).await;
    }

    let attempt = async |connection, timeout| {
        calls::consume_with_acks(
            client.runtime(),
            &connection,
            node,
            timeout,
            topic,
            request,
            &[],
        )
        .await
    };
    client
        .call_at(node, CallKind::Poll { wait_ms }, attempt)
        .await
}
