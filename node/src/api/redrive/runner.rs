//! Runs the active redrives that fall to this node.
//!
//! A redrive is a consumer and a producer like any other, with the grants of its user. So it needs no state but its
//! count and where the partitions ended, and another node can go on with it at any time.
//!
//! Invariants: a record is acked only after it is durable in its new place; two nodes that both run a redrive for a
//! moment lease different records.

use crate::api::Api;
use crate::api::attributes::{ATTEMPTS_MAX, edit_command, has_lost};
use crate::api::records::{Consume, Produce};
use crate::caller::Caller;
use crate::clock::{mono_ms, wall_ms};
use crate::consumers::Router;
use crate::context::NodeContext;
use crate::faults;
use crate::memory::Memory;
use crate::messages::{Delivered, Settle};
use crate::shard::limits::RECONCILE_RETRY_MS;
use crate::shard::pause;
use crate::shard::placed::Placed;
use futures::StreamExt;
use futures::future::{Either, select};
use futures::stream::FuturesUnordered;
use narad_core::access::Principal;
use narad_core::ids::{PartitionIndex, TopicId};
use narad_core::meta::{MetaState, Redrive, RedriveStatus, Topic};
use narad_core::record::{Record, header};
use narad_wire::error::{ErrorCode, WireFault, code_is_transient};
use narad_wire::view::PartitionView;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;

/// Redrives that a node runs at once, each with a batch in memory. Further ones wait.
const RUNNING_MAX: usize = 16;
const BATCH_RECORDS: u32 = 100;
const BATCH_BYTES: usize = 1 << 20;
/// Longer than a produce takes. After a crash, a batch waits for so long.
const LEASE_MS: u32 = 30_000;
/// The pause after a round that has found nothing, and so how long a cancellation may take.
const IDLE_MS: u64 = 500;
/// The count goes into the metadata at most so often.
const REPORT_MS: u64 = 500;
/// Looking for redrives costs a pass over all topics.
const LOOK_MS: u64 = 100;
/// The longest redrive, as in SQS.
const LIFE_MAX_MS: u64 = 36 * 3_600_000;

/// The topic's active redrive, if this node is the first living owner of its partitions.
fn own_redrive<'a>(ctx: &NodeContext, state: &MetaState, topic: &'a Topic) -> Option<&'a Redrive> {
    let redrive = topic.queue.as_ref()?.active_redrive()?;
    let runner = topic
        .partitions
        .iter()
        .map(|one| &one.owner)
        .find(|owner| state.is_alive(owner));
    (runner == Some(&ctx.id)).then_some(redrive)
}

/// Runs on one shard, until it is cancelled.
pub(crate) async fn run_all(router: Router) {
    let ctx = router.shard.ctx.clone();
    let (mut meta, mut ids, mut running) =
        (ctx.meta.clone(), BTreeSet::new(), FuturesUnordered::new());
    if ctx
        .confirmed
        .clone()
        .wait_for(|confirmed| *confirmed)
        .await
        .is_err()
    {
        return;
    }
    loop {
        let state = meta.borrow_and_update().clone();
        for topic in state.topics.values() {
            if ids.len() < RUNNING_MAX
                && own_redrive(&ctx, &state, topic).is_some()
                && ids.insert(topic.id)
            {
                running.push(run(&router, topic.id));
            }
        }
        drop(state);
        let changed = async {
            pause(LOOK_MS).await;
            meta.changed().await
        };
        let ended = async {
            match running.next().await {
                Some(id) => id,
                None => std::future::pending().await,
            }
        };
        match select(pin!(changed), pin!(ended)).await {
            Either::Left((Err(_), _)) => return,
            Either::Left((Ok(()), _)) => {}
            Either::Right((id, _)) => drop(ids.remove(&id)),
        }
    }
}

struct Runner {
    api: Api,
    topic: Arc<Topic>,
    redrive: Redrive,
    /// The partitions that are still to be asked in this round.
    round: Vec<PartitionIndex>,
    /// The count when the round began.
    moved_before_round: Option<u64>,
}

/// Runs a topic's redrive for as long as it falls to this node, and returns the topic.
async fn run(router: &Router, id: TopicId) -> TopicId {
    let Some(mut runner) = Runner::new(router, id) else {
        return id;
    };
    let (mut reported_at, mut told) = (None, runner.redrive.moved);
    while let Some(status) = runner.status() {
        let (began, before) = (mono_ms(), runner.redrive.moved);
        let end = runner.step(&status).await;
        let is_due = reported_at.is_none_or(|at| mono_ms().since(at) >= REPORT_MS);
        if end.is_some() || (is_due && runner.redrive.moved > told) {
            (reported_at, told) = (Some(mono_ms()), runner.redrive.moved);
            runner.report(end.as_ref()).await;
        }
        if let Some(rate) = runner
            .redrive
            .records_per_s
            .filter(|_| runner.redrive.moved < runner.redrive.wanted)
        {
            let share_ms = (runner.redrive.moved - before) * 1_000 / u64::from(rate.max(1));
            pause(share_ms.saturating_sub(mono_ms().since(began))).await;
        }
    }
    if runner.redrive.moved > told {
        runner.report(None).await;
    }
    id
}

impl Runner {
    fn new(router: &Router, id: TopicId) -> Option<Self> {
        let (ctx, state) = (&router.shard.ctx, router.shard.ctx.state());
        let topic = state.topics.get(&id)?.clone();
        let redrive = own_redrive(ctx, &state, &topic)?.clone();
        let who = redrive
            .user
            .clone()
            .map_or(Principal::Node(ctx.id.clone()), |name| Principal::User {
                secret: state
                    .access
                    .users
                    .get(&name)
                    .map(|user| user.secret_changed),
                name,
            });
        let caller = Caller {
            from: SocketAddr::from((Ipv4Addr::LOCALHOST, 0)),
            encrypted: true,
            who,
        };
        let api = Api::new(router.clone(), caller, Memory::here(ctx).seat());
        Some(Self {
            api,
            topic,
            redrive,
            round: Vec::new(),
            moved_before_round: None,
        })
    }

    /// `None` once the redrive has ended, or is another node's.
    fn status(&self) -> Option<RedriveStatus> {
        let state = self.api.ctx().state();
        let now = own_redrive(self.api.ctx(), &state, state.topics.get(&self.topic.id)?)?;
        (now.id == self.redrive.id).then(|| now.status.clone())
    }

    /// Moves a batch. Returns how the redrive has ended, if it has.
    async fn step(&mut self, status: &RedriveStatus) -> Option<RedriveStatus> {
        if *status == RedriveStatus::Cancelling {
            return Some(RedriveStatus::Cancelled);
        } else if wall_ms().0.saturating_sub(self.redrive.started.0) > LIFE_MAX_MS {
            return Some(RedriveStatus::Failed(
                "it has not ended within 36 hours; start another".into(),
            ));
        }
        let has_more = match self.round.pop() {
            Some(partition) => self.move_batch(partition).await.map(|()| true),
            None => self.begin_round().await,
        };
        match has_more {
            Ok(has_more) => (!has_more).then_some(RedriveStatus::Completed),
            Err(fault) if code_is_transient(fault.code) || fault.code == ErrorCode::Dead => {
                tracing::debug!(topic = %self.topic.name, %fault, "a redrive waits");
                pause(RECONCILE_RETRY_MS).await;
                None
            }
            Err(fault) => Some(RedriveStatus::Failed(format!(
                "{}; {}",
                fault.message, fault.hint
            ))),
        }
    }

    /// Finds the partitions that have records from before the start. Returns whether any may have.
    async fn begin_round(&mut self) -> Result<bool, WireFault> {
        let (counts, ends) = (self.api.count(&self.topic).await?, &self.redrive.ends);
        let is_open = |one: &&PartitionView| {
            ends.get(one.index as usize)
                .is_some_and(|end| one.frontier < end.0)
        };
        let open: Vec<_> = counts.partitions.iter().filter(is_open).collect();
        if open.is_empty() && counts.is_whole {
            return Ok(false);
        }
        self.round = open.iter().map(|one| PartitionIndex(one.index)).collect();
        if self.moved_before_round.replace(self.redrive.moved) == Some(self.redrive.moved) {
            self.check_stall(open.iter().any(|one| one.backlog.spent > 0))?;
            pause(IDLE_MS).await;
        }
        Ok(true)
    }

    /// Fails where waiting does not help. Leases and delays end by themselves.
    fn check_stall(&self, has_spent: bool) -> Result<(), WireFault> {
        let (state, name) = (self.api.ctx().state(), &self.topic.name);
        let topic = state.topics.get(&self.topic.id).unwrap_or(&self.topic);
        let next = topic.settings.dead_letter.as_ref();
        if topic.settings.paused {
            Err(faults::invalid(
                format!("{name} is paused"),
                "run narad topic resume, and start another task",
            ))
        } else if has_spent && next.is_none_or(|next| !state.names.contains_key(next)) {
            Err(faults::invalid(
                format!(
                    "messages have used up the receives of {name}, whose own dead-letter queue is gone"
                ),
                "remove its RedrivePolicy, and start another task",
            ))
        } else {
            Ok(())
        }
    }

    async fn move_batch(&mut self, partition: PartitionIndex) -> Result<(), WireFault> {
        let (name, rate) = (self.topic.name.0.clone(), self.redrive.records_per_s);
        let request = Consume {
            topic: name.clone(),
            max_records: BATCH_RECORDS.min(rate.unwrap_or(u32::MAX)) as usize,
            max_bytes: BATCH_BYTES,
            visibility_ms: LEASE_MS,
            partition: Some(partition),
            below: Some(self.redrive.ends[partition.0 as usize]),
            consumer: "SQS move task".into(),
            // With several records of a group in a batch, those after a refused one would overtake it.
            runs: false,
            redrive: true,
            ..Consume::default()
        };
        // Dropping them gives back those that are not acked.
        let leased = self.api.consume(request).await?;
        if leased.topic != self.topic.id {
            return Err(faults::topic_id_gone(self.topic.id));
        } else if !leased.records.is_empty() {
            self.round.push(partition);
        }
        let mut by_target: BTreeMap<&str, Vec<&Delivered>> = BTreeMap::new();
        let chosen = self.redrive.to.clone();
        for one in &leased.records {
            let origin = || str::from_utf8(one.record.get().extras.header(header::TOPIC)?).ok();
            let target = chosen.as_ref().map(|to| to.as_str()).or_else(origin);
            by_target
                .entry(target.unwrap_or_default())
                .or_default()
                .push(one);
        }
        // Those without a target come last.
        for (target, records) in by_target.into_iter().rev() {
            self.send(&name, target, &records).await?;
        }
        leased.guard.disarm();
        Ok(())
    }

    async fn send(
        &mut self,
        source: &str,
        target: &str,
        leased: &[&Delivered],
    ) -> Result<(), WireFault> {
        let hops = self.check_target(target)?;
        let records: Vec<Record> = leased.iter().map(|one| self.moved(one)).collect();
        let request = Produce::new(
            self.api.ctx(),
            target.into(),
            records.iter().map(Record::as_ref).collect(),
            None,
            hops,
        )?;
        drop(records);
        let (mut stored, mut refusal) = (Vec::new(), None);
        for (one, placed) in leased.iter().zip(self.api.produce(request).await?) {
            match placed {
                Placed::Refused(fault) => drop(refusal.get_or_insert(*fault)),
                Placed::Committed { .. } | Placed::Accepted => stored.push(one.lease),
            }
        }
        let acked = self
            .api
            .settle(source, Settle::Ack.into(), stored, false, "")
            .await?;
        self.redrive.moved += acked.iter().flatten().count() as u64;
        refusal.map_or(Ok(()), Err)
    }

    /// Returns the hops to produce with: 1 lets a delay child take its own dead letters, which have had their delay.
    fn check_target(&self, name: &str) -> Result<u8, WireFault> {
        let (state, source) = (self.api.ctx().state(), &self.topic.name);
        let target = state.names.get(name).and_then(|id| state.topics.get(id));
        let origin = target.filter(|target| target.settings.dead_letter.as_ref() == Some(source));
        // A consumer of the dead letters could forge a story, to have a record sent with this user's grants.
        if origin.is_none() && self.redrive.to.is_none() {
            let message = match target {
                _ if name.is_empty() => format!("a message was sent to {source} directly"),
                None => format!(
                    "a message came from {}, which does not exist any more",
                    faults::shown(name)
                ),
                Some(_) => format!(
                    "a message came from {name}, whose dead letters no longer go to {source}"
                ),
            };
            return Err(faults::invalid(
                message,
                "start a task with a DestinationArn",
            ));
        }
        let feed = origin.and_then(|origin| state.feeding(origin));
        Ok(feed.is_some_and(|(_, child)| child.delay_ms > 0).into())
    }

    /// A FIFO queue gets a record once, also if it is moved again after a crash.
    fn moved(&self, one: &Delivered) -> Record {
        let record = narad_sqs::message::moved(one.record.to_record());
        match self.topic.settings.ordered {
            true => record.dedup_id(format!(
                "{}-{}-{}",
                self.topic.id, one.lease.partition, one.lease.offset
            )),
            false => record,
        }
    }

    /// Puts the count, and the end if there is one, into the metadata. What fails is reported with the next step.
    async fn report(&self, end: Option<&RedriveStatus>) {
        let ctx = self.api.ctx();
        for _ in 0..ATTEMPTS_MAX {
            let Some(topic) = ctx.state().topics.get(&self.topic.id).cloned() else {
                return;
            };
            let mut queue = topic.queue.as_deref().cloned().unwrap_or_default();
            if queue
                .active_redrive()
                .is_none_or(|active| active.id != self.redrive.id)
            {
                return;
            }
            let stored = &mut queue.redrives[0];
            stored.moved = stored.moved.max(self.redrive.moved);
            stored.status = end.unwrap_or(&stored.status).clone();
            if end.is_some() {
                stored.ends.clear();
            }
            match ctx
                .propose(edit_command(&topic, queue, &topic.settings))
                .await
            {
                Ok((_, reply)) if has_lost(&reply) => {}
                Ok((_, narad_core::meta::Reply::Done { .. })) => {
                    if let Some(end) = end {
                        tracing::info!(topic = %topic.name, moved = self.redrive.moved, ?end, "a move task of SQS has ended");
                    }
                    return;
                }
                _ => break,
            }
        }
        pause(RECONCILE_RETRY_MS).await;
    }
}
