//! Routes consumers to records: this node's shards first, then other owners, then a parked wait at all of them.
//!
//! A [`Handed`] holds every lease until its consumer has the answer, and gives it back when dropped. A poll of another node
//! is never cut off while it may have leased something. A node that hangs does not hold back the others' records.

pub(crate) mod handed;
mod hedge;
pub(crate) mod owners;
mod polls;

use crate::consumers::handed::Handed;
use crate::consumers::hedge::first_of;
use crate::consumers::polls::{Poll, Polls};
use crate::messages::{Delivered, ShardRequest};
use crate::shard::Shard;
use crate::shard::limits::{
    PEER_CALL_MS, REMOTE_HURRY_MS, REMOTE_NOW_MS, REMOTE_PARK_MS, REMOTE_POLLS_MAX,
};
use crate::shard::peers::{self, RemoteConsume};
use crate::task;
use futures::future::Either;
use futures::stream::{FuturesUnordered, StreamExt};
use narad_core::ids::{NodeId, PartitionIndex, TopicId};
use narad_core::meta::{Member, MemberStatus};
use narad_wire::error::WireFault;
use narad_wire::rpc::deliveries_room;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// A shard with the polls of other nodes that all its connections share.
#[derive(Clone)]
pub(crate) struct Router {
    pub(crate) shard: Rc<Shard>,
    polls: Rc<RemotePolls>,
}

impl Router {
    pub(crate) fn new(shard: Rc<Shard>) -> Self {
        Self {
            shard,
            polls: Rc::default(),
        }
    }
}

/// What was leased, of which incarnation of the topic, and what gives it back.
pub(crate) struct Leased {
    pub(crate) topic: TopicId,
    pub(crate) records: Vec<Delivered>,
    pub(crate) handed: Handed,
}

impl Leased {
    fn nothing(shard: &Rc<Shard>, topic: TopicId) -> Self {
        Self {
            topic,
            records: Vec::new(),
            handed: Handed::new(shard, topic),
        }
    }

    fn join(&mut self, other: Self) {
        self.records.extend(other.records);
        self.handed.join(other.handed);
    }

    pub(crate) fn bytes(&self) -> usize {
        let sizes = self.records.iter();
        sizes.map(|one| one.record.bytes()).sum()
    }

    /// What they take in an answer, in bytes.
    pub(crate) fn room(&self) -> usize {
        deliveries_room(self.records.len(), self.bytes())
    }
}

/// What a call asks for.
#[derive(Clone, PartialEq)]
pub(crate) struct Want {
    pub(crate) name: String,
    pub(crate) topic: TopicId,
    pub(crate) max_records: usize,
    pub(crate) max_bytes: usize,
    pub(crate) visibility_ms: u32,
    pub(crate) partition: Option<PartitionIndex>,
}

/// A consume that waits at one shard of this node. Dropped early, it gives back what it holds.
struct Branch {
    shard: Rc<Shard>,
    topic: TopicId,
    at: usize,
    receiver: oneshot::Receiver<Result<Vec<Delivered>, WireFault>>,
}

impl Branch {
    async fn ask(
        shard: &Rc<Shard>,
        want: &Want,
        at: usize,
        (wait_ms, local_only): (u64, bool),
    ) -> Result<Self, WireFault> {
        let (answer, receiver) = oneshot::channel();
        shard.ctx.shards[at]
            .send(ShardRequest::Consume {
                topic: want.topic,
                max_records: want.max_records,
                partition: want.partition,
                max_bytes: want.max_bytes,
                visibility_ms: (want.visibility_ms != 0).then_some(u64::from(want.visibility_ms)),
                wait_ms,
                local_only,
                answer,
            })
            .await?;
        Ok(Self {
            shard: shard.clone(),
            topic: want.topic,
            at,
            receiver,
        })
    }

    async fn wait(mut self) -> Result<Leased, WireFault> {
        match (&mut self.receiver).await {
            Ok(Ok(records)) => Ok(self.got(records)),
            Ok(Err(fault)) => Err(fault),
            Err(_) => Err(crate::faults::shutting_down()),
        }
    }

    fn got(&self, records: Vec<Delivered>) -> Leased {
        Leased {
            topic: self.topic,
            handed: Handed::by_shard(&self.shard, self.topic, self.at, &records),
            records,
        }
    }
}

impl Drop for Branch {
    fn drop(&mut self) {
        self.receiver.close();
        if let Ok(Ok(records)) = self.receiver.try_recv() {
            // Dropped, and so given back.
            self.got(records);
        }
    }
}

/// Asks this node's shards in rotating order.
pub(crate) async fn local_now(shard: &Rc<Shard>, want: &Want) -> Result<Leased, WireFault> {
    let count = shard.ctx.shards.len();
    let first = shard.next_turn();
    let mut all = Leased::nothing(shard, want.topic);
    let (mut bytes, mut fault) = (0usize, None);
    for step in 0..count {
        let mut part = want.clone();
        part.max_records = want.max_records - all.records.len();
        part.max_bytes = want.max_bytes.saturating_sub(bytes);
        if part.max_records == 0 || part.max_bytes == 0 {
            break;
        }
        let at = first.wrapping_add(step) % count;
        match Branch::ask(shard, &part, at, (0, true)).await?.wait().await {
            Ok(got) => {
                bytes += got.bytes();
                all.join(got);
            }
            Err(error) => fault = Some(error),
        }
    }
    match fault {
        Some(fault) if all.records.is_empty() => Err(fault),
        _ => Ok(all),
    }
}

/// The other living owners of the topic's partitions, each time from another one on.
fn remote_owners(shard: &Rc<Shard>, want: &Want) -> Vec<Arc<Member>> {
    let state = shard.ctx.state();
    let Some(topic) = state.topics.get(&want.topic) else {
        return Vec::new();
    };
    let ids: BTreeSet<_> = (0..)
        .zip(topic.partitions.iter())
        .filter(|(index, _)| want.partition.is_none_or(|only| only.0 == *index))
        .map(|(_, a)| &a.owner)
        .collect();
    let mut members: Vec<_> = ids
        .into_iter()
        .filter(|id| **id != shard.ctx.id)
        .filter_map(|id| state.members.get(id))
        .filter(|member| member.status == MemberStatus::Alive)
        .cloned()
        .collect();
    if !members.is_empty() {
        let first = shard.next_turn() % members.len();
        members.rotate_left(first);
    }
    members
}

fn remote(want: &Want, wait_ms: u32) -> RemoteConsume {
    RemoteConsume {
        topic: want.name.clone(),
        max_records: want.max_records,
        partition: want.partition,
        max_bytes: want.max_bytes,
        wait_ms,
        visibility_ms: want.visibility_ms,
    }
}

/// What is asked of whom.
#[derive(Clone, PartialEq)]
pub(crate) struct PollKey {
    member: NodeId,
    want: Want,
}

/// Polls of other nodes, of one shard.
pub(crate) type RemotePolls = Polls<PollKey, Leased>;

fn key(member: &Member, want: &Want) -> PollKey {
    PollKey {
        member: member.id.clone(),
        want: want.clone(),
    }
}

/// Polls another node, in a task of its own.
fn poll(router: &Router, member: Arc<Member>, want: &Want, wait_ms: u32) -> Poll<PollKey, Leased> {
    let ends = Instant::now() + Duration::from_millis(u64::from(wait_ms));
    let (poll, asking) = router.polls.begin(key(&member, want), ends);
    let (shard, want) = (router.shard.clone(), want.clone());
    task::spawn("a poll of another node", async move {
        let deadline = Duration::from_millis(u64::from(wait_ms) + PEER_CALL_MS);
        let asked = remote(&want, wait_ms);
        match peers::consume(&shard.pool, &member, &asked, deadline).await {
            Ok((records, receipt)) if !records.is_empty() => {
                let from = (&member, want.name.as_str());
                asking.found(Leased {
                    topic: want.topic,
                    handed: Handed::by_node(&shard, want.topic, from, &records, receipt),
                    records,
                });
            }
            Ok(_) => {}
            Err(error) => {
                tracing::debug!(node = %member.id, %error, "another node could not be polled");
            }
        }
    });
    poll
}

/// Asks the other owners for what they have now. A caller that parks next waits only briefly, and skips owners that
/// a standby poll is asking already.
pub(crate) async fn remote_now(router: &Router, want: &Want, waits: bool) -> Option<Leased> {
    let owners = remote_owners(&router.shard, want);
    let mut kept = owners
        .iter()
        .map(|member| router.polls.kept(&key(member, want)));
    if let Some(got) = kept.find_map(|got| got) {
        return Some(got);
    }
    let polls = owners
        .into_iter()
        .filter(|member| !(waits && router.polls.stands_by(&key(member, want))))
        .take(REMOTE_POLLS_MAX)
        .map(|member| async move { poll(router, member, want, 0).await });
    let hurry = Duration::from_millis(REMOTE_HURRY_MS);
    let patience = match waits {
        true => hurry,
        false => Duration::from_millis(REMOTE_NOW_MS),
    };
    first_of(polls, hurry, patience).await
}

/// Waits for the first record anywhere.
pub(crate) async fn parked(
    router: &Router,
    want: &Want,
    until: Instant,
    local_only: bool,
) -> Result<Leased, WireFault> {
    let shard = &router.shard;
    let left = until.saturating_duration_since(Instant::now());
    let wait_ms = u64::try_from(left.as_millis()).unwrap_or(0).max(1);
    let mut branches = FuturesUnordered::new();
    for at in 0..shard.ctx.shards.len() {
        let branch = Branch::ask(shard, want, at, (wait_ms, local_only)).await?;
        branches.push(branch.wait());
    }
    let local = async {
        let mut fault = None;
        while let Some(result) = branches.next().await {
            match result {
                Ok(got) if !got.records.is_empty() => return Ok(got),
                Ok(_) => {}
                Err(error) => fault = Some(error),
            }
        }
        fault.map_or_else(|| Ok(Leased::nothing(shard, want.topic)), Err)
    };
    if local_only {
        return local.await;
    }
    let elsewhere = parked_elsewhere(router, want, until);
    match futures::future::select(std::pin::pin!(local), std::pin::pin!(elsewhere)).await {
        Either::Left((Ok(got), _)) => Ok(got),
        Either::Left((Err(fault), elsewhere)) => elsewhere.await.ok_or(fault),
        Either::Right((Some(got), _)) => Ok(got),
        Either::Right((None, local)) => local.await,
    }
}

/// Short polls of the other owners, who are looked up anew each time: partitions move. Each is asked
/// again when its own poll has ended, however long another one's takes.
async fn parked_elsewhere(router: &Router, want: &Want, until: Instant) -> Option<Leased> {
    let mut polls = FuturesUnordered::new();
    let mut asked = BTreeSet::new();
    loop {
        let left = until.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return None;
        }
        let slice = left.min(Duration::from_millis(u64::from(REMOTE_PARK_MS)));
        for member in remote_owners(&router.shard, want) {
            if asked.len() < REMOTE_POLLS_MAX && asked.insert(member.id.clone()) {
                polls.push(parked_poll(router, member, want, slice));
            }
        }
        let sleep = Box::pin(glommio::timer::sleep(slice));
        match futures::future::select(polls.next(), sleep).await {
            Either::Left((Some((_, Some(got))), _)) => return Some(got),
            Either::Left((Some((id, None)), _)) => drop(asked.remove(&id)),
            // Nobody to ask; somebody may be soon.
            Either::Left((None, sleep)) => sleep.await,
            Either::Right(_) => {}
        }
    }
}

/// Polls one owner, through a standby poll if there is one. An early empty answer still takes its time, to avoid a busy loop.
async fn parked_poll(
    router: &Router,
    member: Arc<Member>,
    want: &Want,
    slice: Duration,
) -> (NodeId, Option<Leased>) {
    let (id, key) = (member.id.clone(), key(&member, want));
    // What came since they were last looked for.
    if let Some(got) = router.polls.kept(&key) {
        return (id, Some(got));
    }
    let wait_ms = u32::try_from(slice.as_millis())
        .unwrap_or(REMOTE_PARK_MS)
        .max(1);
    let standing_by = router.polls.take_over(&key);
    let poll = standing_by.unwrap_or_else(|| poll(router, member, want, wait_ms));
    let ends = poll.ends();
    let got = poll.await;
    if got.is_none() {
        glommio::timer::sleep(ends.saturating_duration_since(Instant::now())).await;
    }
    (id, got)
}
