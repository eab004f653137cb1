//! Routes consumers to records: first this node's shards, then other owners, then a long poll of
//! all of them. While this node has a backlog, the other owners get turns to go first.
//!
//! Invariants: a [`LeaseGuard`] holds every lease until its consumer has the answer, and gives it
//! back on drop; a poll of another node is never cancelled while it may have leased records; a node
//! that hangs or cannot read does not hold back the records of other nodes.

pub(crate) mod guard;
mod hedge;
pub(crate) mod owners;
mod polls;
pub(crate) mod receipts;
mod turns;
mod unreadable;

use crate::clock::mono_ms;
use crate::consumers::guard::LeaseGuard;
use crate::consumers::hedge::first_nonempty_response;
use crate::consumers::polls::{RemotePollWaiter, SharedRemotePolls};
use crate::consumers::turns::{CONSUMES_PER_REMOTE_POLL, RemotePollSchedule};
use crate::consumers::unreadable::RemoteReadErrors;
use crate::messages::{DeliveredRecord, LeaseRequest, ReplySender, Settle, ShardConsumerRequest};
use crate::shard::Shard;
use crate::shard::limits::{
    PEER_CALL_TIMEOUT_MS, REMOTE_LONG_POLL_MS, REMOTE_POLL_HEDGE_MS, REMOTE_POLLS_MAX,
    REMOTE_SHORT_POLL_TIMEOUT_MS, RENEW_PREFETCHED_LEASES_AFTER_MS,
};
use crate::shard::partition::read_failures::is_unreadable_partition_error;
use crate::shard::{deliver, peers};
use crate::task;
use futures::future::Either;
use futures::stream::{FuturesUnordered, StreamExt};
use narad_core::ids::{NodeId, ShardIndex, TopicId};
use narad_core::meta::{Member, MemberStatus};
use narad_wire::error::WireFault;
use narad_wire::rpc::deliveries_message_bytes;
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// Routes one shard's consume requests. Holds the polls of other nodes, which all of the shard's connections share.
#[derive(Clone)]
pub(crate) struct ConsumeRouter {
    pub(crate) shard: Rc<Shard>,
    polls: Rc<RemotePolls>,
    turns: Rc<RefCell<RemotePollSchedule>>,
    unreadable: Rc<RefCell<RemoteReadErrors>>,
}

impl ConsumeRouter {
    pub(crate) fn new(shard: Rc<Shard>) -> Self {
        Self {
            shard,
            polls: Rc::default(),
            turns: Rc::default(),
            unreadable: Rc::default(),
        }
    }
}

/// Leased records, their topic's id, and the guard that releases the leases if the records are not delivered.
pub(crate) struct LeasedRecords {
    pub(crate) topic: TopicId,
    pub(crate) records: Vec<DeliveredRecord>,
    pub(crate) guard: LeaseGuard,
    /// The start time of the remote poll that returned these records.
    polled_at: Option<Instant>,
}

impl LeasedRecords {
    fn guarded(shard: &Rc<Shard>, topic: TopicId, records: Vec<DeliveredRecord>) -> Self {
        Self {
            topic,
            guard: LeaseGuard::new(shard, topic, &records, None),
            records,
            polled_at: None,
        }
    }

    fn nothing(shard: &Rc<Shard>, topic: TopicId) -> Self {
        Self::guarded(shard, topic, Vec::new())
    }

    /// Makes the leases last `visibility_ms` from the call that `began`. A remote poll started by an earlier call may
    /// return leases that have nearly expired, or have gone to another consumer.
    pub(crate) async fn renew_if_stale(
        self,
        shard: &Rc<Shard>,
        began: Instant,
        visibility_ms: u32,
    ) -> Self {
        let head_start = Duration::from_millis(RENEW_PREFETCHED_LEASES_AFTER_MS);
        if self.polled_at.is_none_or(|at| at + head_start >= began) {
            return self;
        }
        let Some(topic) = shard
            .ctx
            .applied_metadata()
            .topics
            .get(&self.topic)
            .cloned()
        else {
            return self;
        };
        let visibility_ms = topic.effective_lease_ms(visibility_ms);
        let leases: Vec<_> = self.records.iter().map(|one| one.lease).collect();
        let verdict = Settle::Extend { visibility_ms }.into();
        let results = Box::pin(owners::settle_following_moves(
            shard, &topic, &verdict, &leases,
        ))
        .await;
        match results.iter().all(Result::is_ok) {
            true => self,
            false => Self::nothing(shard, self.topic),
        }
    }

    fn join(&mut self, other: Self) {
        if self.records.is_empty() {
            return *self = other;
        }
        self.records.extend(other.records);
        self.guard.merge(other.guard);
    }

    pub(crate) fn record_bytes(&self) -> usize {
        let sizes = self.records.iter();
        sizes.map(|one| one.record.bytes()).sum()
    }

    /// The bytes that these records take in an RPC answer.
    pub(crate) fn rpc_response_bytes(&self) -> usize {
        deliveries_message_bytes(self.records.len(), self.record_bytes())
    }
}

/// A pending consume at one shard of this node. Dropping it gives back any records that have
/// arrived.
struct ShardConsume {
    shard: Rc<Shard>,
    topic: TopicId,
    receiver: oneshot::Receiver<Result<Vec<DeliveredRecord>, WireFault>>,
}

impl ShardConsume {
    async fn ask(
        shard: &Rc<Shard>,
        at: ShardIndex,
        topic: TopicId,
        request: impl FnOnce(
            ReplySender<Result<Vec<DeliveredRecord>, WireFault>>,
        ) -> ShardConsumerRequest,
    ) -> Result<Self, WireFault> {
        let (answer, receiver) = oneshot::channel();
        match at == shard.index {
            true => task::spawn(
                "a consume",
                deliver::handle_delivery_request(shard.clone(), request(answer)),
            ),
            false => shard.shard_handle(at).send(request(answer).into()).await?,
        }
        Ok(Self {
            shard: shard.clone(),
            topic,
            receiver,
        })
    }

    async fn wait(mut self) -> Result<LeasedRecords, WireFault> {
        match (&mut self.receiver).await {
            Ok(Ok(records)) => Ok(LeasedRecords::guarded(&self.shard, self.topic, records)),
            Ok(Err(fault)) => Err(fault),
            Err(_) => Err(crate::faults::shutting_down()),
        }
    }
}

impl Drop for ShardConsume {
    fn drop(&mut self) {
        self.receiver.close();
        if let Ok(Ok(records)) = self.receiver.try_recv() {
            // Dropping the consume result releases the leases on its records.
            LeasedRecords::guarded(&self.shard, self.topic, records);
        }
    }
}

/// Leases ready records from each of this node's shards in turn. The future must not be dropped, but it begins no read
/// once `caller` has gone.
pub(crate) async fn lease_from_local_shards(
    shard: &Rc<Shard>,
    mut request: LeaseRequest,
    caller: Weak<()>,
) -> Result<LeasedRecords, WireFault> {
    let (count, topic) = (shard.ctx.config.shards, request.topic);
    // Reading the current shard needs no cross-thread message, but its backlog must not starve other shards.
    let skipped = match count > 1 && rand::random_ratio(1, CONSUMES_PER_REMOTE_POLL) {
        true => rand::random_range(1..count),
        false => 0,
    };
    let (mut all, mut fault) = (LeasedRecords::nothing(shard, topic), None);
    for at in (0..count).map(|step| ShardIndex((shard.index.0 + skipped + step) % count)) {
        let got = if at == shard.index {
            let records = shard
                .lease_records(request, &|| caller.strong_count() == 0)
                .await;
            records.map(|records| LeasedRecords::guarded(shard, topic, records))
        } else {
            let caller = caller.clone();
            let lease = |answer| ShardConsumerRequest::Lease {
                request,
                caller,
                answer,
            };
            Box::pin(ShardConsume::ask(shard, at, topic, lease))
                .await?
                .wait()
                .await
        };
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

/// The other living owners of the topic's partitions, in rotating order.
fn remote_owners(shard: &Rc<Shard>, spec: &LeaseRequest) -> Vec<Arc<Member>> {
    let state = shard.applied_metadata();
    let Some(topic) = state.topics.get(&spec.topic) else {
        return Vec::new();
    };
    let ids: BTreeSet<_> = (0..)
        .zip(topic.partitions.iter())
        .filter(|(index, _)| spec.partition.is_none_or(|only| only.0 == *index))
        .map(|(_, a)| &a.owner)
        .collect();
    let mut members: Vec<_> = ids
        .into_iter()
        .filter(|id| **id != shard.ctx.id)
        .filter_map(|id| state.members.get(id))
        .filter(|member| member.status == MemberStatus::Alive)
        .cloned()
        .collect();
    let first = shard.next_rotating_index(members.len());
    members.rotate_left(first);
    members
}

/// Identifies interchangeable polls: the same request to the same node.
#[derive(Clone, PartialEq)]
pub(crate) struct RemotePollKey {
    member: NodeId,
    spec: LeaseRequest,
}

/// The consume requests that one shard has outstanding at other nodes.
pub(crate) type RemotePolls = SharedRemotePolls<RemotePollKey, LeasedRecords>;

fn key(member: &Member, spec: &LeaseRequest) -> RemotePollKey {
    RemotePollKey {
        member: member.id.clone(),
        spec: *spec,
    }
}

/// Polls another node, in a task of its own.
fn poll(
    router: &ConsumeRouter,
    member: Arc<Member>,
    spec: &LeaseRequest,
    wait_ms: u32,
) -> RemotePollWaiter<RemotePollKey, LeasedRecords> {
    let began = Instant::now();
    let deadline = began + Duration::from_millis(u64::from(wait_ms));
    let (poll, completer) = router.polls.register_poll(key(&member, spec), deadline);
    let (shard, spec) = (router.shard.clone(), *spec);
    let unreadable = router.unreadable.clone();
    task::spawn("a poll of another node", async move {
        let timeout = Duration::from_millis(u64::from(wait_ms) + PEER_CALL_TIMEOUT_MS);
        let Some(topic) = shard.applied_metadata().topics.get(&spec.topic).cloned() else {
            return;
        };
        match peers::forward_consume(
            &shard.pool,
            &member,
            (topic.name.as_str(), &spec),
            wait_ms,
            timeout,
        )
        .await
        {
            Ok((records, receipt)) if !records.is_empty() => {
                completer.complete(LeasedRecords {
                    topic: spec.topic,
                    guard: LeaseGuard::new(&shard, spec.topic, &records, receipt),
                    records,
                    polled_at: Some(began),
                });
            }
            Ok(_) => unreadable
                .borrow_mut()
                .set_or_clear(&member.id, &spec, None),
            Err(error) => {
                let fault = error
                    .fault()
                    .filter(|fault| is_unreadable_partition_error(fault));
                unreadable
                    .borrow_mut()
                    .set_or_clear(&member.id, &spec, fault);
                tracing::debug!(node = %member.id, %error, "another node could not be polled");
            }
        }
    });
    poll
}

/// Replaces an empty consume result with the read error that a remote partition owner recently returned, if any.
pub(crate) fn fail_if_empty_and_unreadable(
    router: &ConsumeRouter,
    spec: &LeaseRequest,
    leased: LeasedRecords,
) -> Result<LeasedRecords, WireFault> {
    let unreadable = router.unreadable.borrow();
    if !leased.records.is_empty() || unreadable.is_empty() {
        return Ok(leased);
    }
    let owners = remote_owners(&router.shard, spec);
    let fault = owners
        .iter()
        .find_map(|one| unreadable.recent_error(&one.id, spec));
    fault.map_or(Ok(leased), Err)
}

/// Polls the topic's other owners before the local shards if it is their turn, so their records are not starved.
pub(crate) async fn poll_remote_owners_if_due(
    router: &ConsumeRouter,
    spec: &LeaseRequest,
) -> Option<LeasedRecords> {
    if spec.partition.is_some()
        || !router
            .turns
            .borrow_mut()
            .count_and_check_due(spec.topic, mono_ms)
    {
        return None;
    }
    let got = Box::pin(short_poll_remote_owners(router, spec, true)).await;
    if got.is_none() {
        router
            .turns
            .borrow_mut()
            .pause_remote_first_polls(spec.topic, mono_ms());
    }
    got
}

/// Short-polls the topic's other owners. A caller that will long-poll next (`waits`) waits only briefly, and skips
/// owners that have a standby poll. For any other caller, every owner is polled before an empty result is returned.
pub(crate) async fn short_poll_remote_owners(
    router: &ConsumeRouter,
    spec: &LeaseRequest,
    waits: bool,
) -> Option<LeasedRecords> {
    router.turns.borrow_mut().reset(spec.topic);
    let owners = remote_owners(&router.shard, spec);
    let mut cached = owners
        .iter()
        .map(|member| router.polls.take_cached_result(&key(member, spec)));
    if let Some(got) = cached.find_map(|got| got) {
        return Some(got);
    }
    let polls = owners
        .into_iter()
        .filter(|member| !(waits && router.polls.has_unclaimed_poll(&key(member, spec))))
        .take(if waits { REMOTE_POLLS_MAX } else { usize::MAX })
        .map(|member| async move { poll(router, member, spec, 0).await });
    let hedge_delay = Duration::from_millis(REMOTE_POLL_HEDGE_MS);
    let timeout = match waits {
        true => hedge_delay,
        false => Duration::from_millis(REMOTE_SHORT_POLL_TIMEOUT_MS),
    };
    first_nonempty_response(polls, hedge_delay, timeout).await
}

/// Long-polls this node's shards and, unless `local_only`, the other owners, until the first records arrive.
pub(crate) async fn long_poll_owners(
    router: &ConsumeRouter,
    spec: &LeaseRequest,
    until: Instant,
) -> Result<LeasedRecords, WireFault> {
    let shard = &router.shard;
    let left = until.saturating_duration_since(Instant::now());
    let wait_ms = u64::try_from(left.as_millis()).unwrap_or(0).max(1);
    let mut consumes = FuturesUnordered::new();
    for at in (0..shard.ctx.config.shards).map(ShardIndex) {
        let (request, until) = (*spec, mono_ms().plus_ms(wait_ms));
        let park = |answer| ShardConsumerRequest::Park {
            request,
            until,
            answer,
        };
        let consume = ShardConsume::ask(shard, at, request.topic, park).await?;
        consumes.push(consume.wait());
    }
    let local = async {
        let mut fault = None;
        while let Some(result) = consumes.next().await {
            match result {
                Ok(got) if !got.records.is_empty() => return Ok(got),
                Ok(_) => {}
                Err(error) => fault = Some(error),
            }
        }
        fault.map_or_else(|| Ok(LeasedRecords::nothing(shard, spec.topic)), Err)
    };
    if spec.local_only {
        return local.await;
    }
    let elsewhere = parked_elsewhere(router, spec, until);
    match futures::future::select(std::pin::pin!(local), std::pin::pin!(elsewhere)).await {
        Either::Left((Ok(got), _)) => Ok(got),
        Either::Left((Err(fault), elsewhere)) => elsewhere.await.ok_or(fault),
        Either::Right((Some(got), _)) => Ok(got),
        Either::Right((None, local)) => local.await,
    }
}

/// Polls the other owners repeatedly. Polls are short and the owners are looked up each time,
/// because partitions move. Each owner is polled again as soon as its own poll ends, independently
/// of the others.
async fn parked_elsewhere(
    router: &ConsumeRouter,
    spec: &LeaseRequest,
    until: Instant,
) -> Option<LeasedRecords> {
    let mut polls = FuturesUnordered::new();
    let mut asked = BTreeSet::new();
    loop {
        let left = until.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return None;
        }
        let park_ms = crate::failpoint::long_poll_override_ms().unwrap_or(REMOTE_LONG_POLL_MS);
        let slice = left.min(Duration::from_millis(park_ms.into()));
        let mut meta = router.shard.ctx.meta.clone();
        // If the topic was deleted, the poll of this node's own shards reports the error.
        let known = router
            .shard
            .ctx
            .applied_metadata()
            .topics
            .get(&spec.topic)?
            .clone();
        for member in remote_owners(&router.shard, spec) {
            if asked.len() < REMOTE_POLLS_MAX && asked.insert(member.id.clone()) {
                polls.push(parked_poll(router, member, spec, slice));
            }
        }
        // A node that has just become a partition owner is polled at once.
        let changed = meta.wait_for(|state| {
            state.topics.get(&spec.topic).map(Arc::as_ptr) != Some(Arc::as_ptr(&known))
        });
        let sleep = Box::pin(async {
            let changed = async {
                if changed.await.is_err() {
                    std::future::pending::<()>().await;
                }
            };
            futures::future::select(
                std::pin::pin!(glommio::timer::sleep(slice)),
                std::pin::pin!(changed),
            )
            .await;
        });
        match futures::future::select(polls.next(), sleep).await {
            Either::Left((Some((_, Some(got))), _)) => return Some(got),
            Either::Left((Some((id, None)), _)) => drop(asked.remove(&id)),
            // No other node owns a partition at present, but a move may change that.
            Either::Left((None, sleep)) => sleep.await,
            Either::Right(_) => {}
        }
    }
}

/// Polls one owner, through a standby poll if there is one. An early empty answer still waits for
/// the poll's deadline, to avoid a busy loop.
async fn parked_poll(
    router: &ConsumeRouter,
    member: Arc<Member>,
    spec: &LeaseRequest,
    slice: Duration,
) -> (NodeId, Option<LeasedRecords>) {
    let (id, key) = (member.id.clone(), key(&member, spec));
    // A result may have been cached since the last check.
    if let Some(got) = router.polls.take_cached_result(&key) {
        return (id, Some(got));
    }
    let wait_ms = u32::try_from(slice.as_millis())
        .unwrap_or(REMOTE_LONG_POLL_MS)
        .max(1);
    let standby = router.polls.adopt_unclaimed_poll(&key);
    let poll = standby.unwrap_or_else(|| poll(router, member, spec, wait_ms));
    let deadline = poll.deadline();
    let got = poll.await;
    if got.is_none() {
        glommio::timer::sleep(deadline.saturating_duration_since(Instant::now())).await;
    }
    (id, got)
}
