//! Produce, consume, settle and replay.
//!
//! A waiting call is charged to its caller, in place of the message that it came in. A
//! batch goes into one log in one piece, or is placed in a task of its own, so a client that
//! disconnects never splits it.

use super::Api;
use super::gate::LargeAnswer;
use crate::clock::{mono_ms, wall_ms};
use crate::consumers::{
    self, ConsumeSpec, Leased,
    owners::{self, Settled},
};
use crate::context::NodeContext;
use crate::faults::{self, bounded};
use crate::lookup::lookup;
use crate::messages::{LeaseRef, ReplayBatch, ReplayRange, Settle, Verdict};
use crate::metrics::{ConsumeLabel, ConsumeOutcome};
use crate::shard::deliver::stall::STALE_WINDOW_MS;
use crate::shard::limits::{LEASES_OWED_MAX, RECORD_COST_BYTES, SETTLED_COST_BYTES};
use crate::shard::partition::read_failures::is_unreadable;
use crate::shard::placed::Placed;
use crate::shard::produce::{Terms, produce};
use crate::shard::produce::{fast_path, keyed, rounds};
use crate::task;
use futures::future::{Either, select};
use narad_core::access::Operation;
use narad_core::budget::poll_bytes;
use narad_core::consumers::Holder;
use narad_core::defaults::VISIBILITY_MAX_MS;
use narad_core::features::Feature;
use narad_core::ids::{MonoMs, Offset, PartitionIndex, WallMs};
use narad_core::meta::{MetaState, Refusal, TopicSettings};
use narad_core::record::{Fields, Sender};
use narad_storage::{Batch, Record, RecordRef};
use narad_wire::error::{ErrorCode, WireFault};
use narad_wire::limits::{
    BATCH_MAX_BYTES, BATCH_MAX_RECORDS, CALL_COST_BYTES, READ_MAX_BYTES, WAIT_MAX_MS,
};
use narad_wire::rpc::{Charge, Share};
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

enum Records {
    /// All records go into one partition, and need no check of their own.
    OnePartition(Batch),
    /// All records have keys, and need no check of their own.
    Keyed(Batch),
    /// The records' keys may lead to several partitions, or some may be refused or delayed.
    Each(Vec<Record>),
}

/// The part of a produce that runs in a task of its own.
enum Rest {
    Round(rounds::Joined),
    General(Vec<Record>),
}

/// A produce call, copied out of its message.
pub(crate) struct Produce {
    topic: String,
    records: Records,
    partition: Option<PartitionIndex>,
    /// The number of nodes that have forwarded the records.
    hops: u8,
    has_extras: bool,
    has_keys: bool,
    cost_bytes: usize,
}

impl Produce {
    /// Checks the bytes of a batch, and gives a time to records without one. The caller has bounded their number.
    pub(crate) fn new(
        ctx: &NodeContext,
        topic: String,
        mut records: Vec<RecordRef<'_>>,
        partition: Option<PartitionIndex>,
        hops: u8,
    ) -> Result<Self, WireFault> {
        let (count, now) = (records.len(), wall_ms());
        let (mut bytes, mut has_keys, mut has_extras, mut is_simple) = (0usize, false, false, true);
        for record in &mut records {
            bytes = bytes.saturating_add(record.bytes());
            bounded("bytes in a batch", bytes, BATCH_MAX_BYTES)?;
            has_keys |= record.key.is_some();
            if record.time == WallMs(0) {
                record.time = now;
            }
            if !record.extras.is_empty() {
                has_extras = true;
                is_simple &= record.extras.fields() == Fields::default()
                    && record.extras.check(Sender::Producer).is_ok();
            }
        }
        let filled = |mut batch: Batch| {
            records.iter().for_each(|record| batch.push(*record));
            batch
        };
        let records = if is_simple && (partition.is_some() || !has_keys || count == 1) {
            Records::OnePartition(filled(Batch::with_capacity(count, bytes)))
        } else if is_simple && hops == 0 && keyed::are_local(ctx, &topic, &records) {
            Records::Keyed(filled(Batch::unaligned(count, bytes)))
        } else {
            Records::Each(records.iter().map(RecordRef::to_record).collect())
        };
        Ok(Self {
            topic,
            records,
            partition,
            hops,
            has_extras,
            has_keys,
            cost_bytes: bytes + (count + 1) * RECORD_COST_BYTES,
        })
    }
}

/// A consume call. Its sizes and its wait are clamped to their limits.
#[derive(Default)]
pub(crate) struct Consume {
    pub(crate) topic: String,
    pub(crate) max_records: usize,
    pub(crate) max_bytes: usize,
    /// 0 uses the topic's setting.
    pub(crate) visibility_ms: u32,
    pub(crate) wait_ms: u32,
    /// Restricts the call to one partition.
    pub(crate) partition: Option<PartitionIndex>,
    pub(crate) local_only: bool,
    /// What the caller calls itself.
    pub(crate) consumer: String,
    /// The consumer for which a node relays this call.
    pub(crate) holder: Option<Holder>,
    /// A key of a FIFO queue may give several records, which the caller runs in order.
    pub(crate) runs: bool,
    /// The caller only moves the records, so a low `max_leases` does not bound it.
    pub(crate) redrive: bool,
    /// Records from this offset on get no first delivery.
    pub(crate) below: Option<Offset>,
}

fn check_lease_time(name: &str, ms: u64, least_ms: u64) -> Result<(), WireFault> {
    if (least_ms..=VISIBILITY_MAX_MS).contains(&ms) {
        return Ok(());
    }
    Err(faults::invalid(
        format!("{name} must be {least_ms} to {VISIBILITY_MAX_MS}, not {ms}"),
        "name a length of time in ms; a record that is out longer is better left to come again",
    ))
}

fn check_quota(state: &MetaState, name: &str) -> Result<(), WireFault> {
    let id = state
        .names
        .get(name)
        .filter(|id| state.at_quota.contains(id));
    let Some(quota_bytes) = id.and_then(|id| state.topics.get(id)?.settings.quota_bytes) else {
        return Ok(());
    };
    let message = format!(
        "topic {name} has reached its quota of {}",
        crate::units::size(quota_bytes)
    );
    let hint = "let consumers finish and run narad topic trim, or ask an administrator for a larger --quota-bytes";
    Err(WireFault::new(ErrorCode::Refused, message)
        .hint(hint)
        .detail("quota_bytes"))
}

impl Api {
    fn charge_call(&self, bytes: usize) -> Charge {
        self.line
            .charge(Share::Requests, (bytes + CALL_COST_BYTES) as u64)
    }

    /// Stores records durably, and returns one outcome for each.
    pub(crate) async fn produce(&self, request: Produce) -> Result<Vec<Placed>, WireFault> {
        let mut placed = self
            .place(request)
            .await
            .map_err(|fault| self.screen_refusal(fault))?;
        self.advise_on_space(&mut placed).await;
        Ok(placed)
    }

    async fn place(&self, request: Produce) -> Result<Vec<Placed>, WireFault> {
        let Produce {
            topic,
            records,
            partition,
            hops,
            has_extras,
            has_keys,
            cost_bytes,
        } = request;
        // A delay child accepts forwarded records, so `hops` counts only from nodes and from users
        // who could detach the child anyway.
        let may_forward = || {
            self.caller.who.user().is_none()
                || self
                    .caller
                    .is_granted(self.ctx(), Operation::ChangeTopic, &topic)
        };
        // A redrive puts dead letters back at the end of their own topic, with their stories.
        let may_requeue = || {
            self.caller
                .is_granted(self.ctx(), Operation::Consume, &topic)
        };
        let sender = match hops > 0 && (may_forward() || may_requeue()) {
            true => Sender::Forwarder,
            false => Sender::Producer,
        };
        let hops = if hops > 0 && may_forward() { hops } else { 0 };
        let shard = self.shard().clone();
        if shard.ctx.closing.load(Ordering::Relaxed) {
            return Err(faults::shutting_down());
        }
        let reservation = (
            self.line.charge(Share::Requests, cost_bytes as u64),
            shard.producing.clone(),
        );
        let _permit = self.enter(Operation::Produce, &topic).await?;
        if partition.is_none() && self.gate.is_new_to(&topic) {
            shard.end_turn(&topic);
        }
        // What another node forwards was accepted there.
        if hops == 0 || self.caller.who.user().is_some() {
            check_quota(&shard.ctx.state(), &topic)?;
        }
        let no_extras = match has_extras {
            true => Box::pin(shard.allow_extras_in(&topic)).await?,
            false => None,
        };
        let is_allowed = no_extras.is_none();
        if has_keys && !(is_allowed && matches!(records, Records::Keyed(_))) {
            rounds::start(&shard, &topic);
        }
        let rest = match records {
            Records::Keyed(batch) if is_allowed => Rest::Round(rounds::join(&shard, &topic, batch)),
            Records::OnePartition(batch) if is_allowed => {
                match fast_path::try_append(&shard, &topic, batch, partition).await {
                    Ok(placed) => return Ok(placed),
                    Err(records) => Rest::General(records),
                }
            }
            Records::OnePartition(batch) | Records::Keyed(batch) => {
                Rest::General(batch.to_records())
            }
            Records::Each(records) => Rest::General(records),
        };
        let terms = Terms {
            named: partition,
            hops,
            sender,
            no_extras,
        };
        let placed = task::run("a produce", async move {
            let _reservation = reservation;
            match rest {
                Rest::Round(joined) => joined.outcome(&shard, &topic).await,
                Rest::General(records) => produce(&shard, &topic, records, terms).await,
            }
        });
        // Boxed, so that the future of a call on the fast path stays small.
        Box::pin(placed)
            .await
            .unwrap_or_else(|| Err(faults::internal("produce", "its task ended early")))
    }

    /// Leases records. They are given back if the answer is dropped before the caller has it.
    pub(crate) async fn consume(&self, request: Consume) -> Result<Leased, WireFault> {
        let (began, arrived_at) = (Instant::now(), mono_ms());
        let leasing = async {
            let visibility_ms = request.visibility_ms;
            let leased = self.lease(request).await?;
            Ok(leased.renewed(self.shard(), began, visibility_ms).await)
        };
        // A parked poll would keep a stopping node from saying goodbye.
        let leased = match select(pin!(leasing), pin!(self.line.closing())).await {
            Either::Left((leased, _)) => leased,
            Either::Right(_) => Err(faults::shutting_down()),
        };
        let answer = leased.and_then(|leased| self.check_deliverable(leased, arrived_at));
        let outcome = match &answer {
            Ok(leased) if leased.records.is_empty() => ConsumeOutcome::Empty,
            Ok(_) => ConsumeOutcome::Delivered,
            Err(_) => ConsumeOutcome::Refused,
        };
        let seconds = &self.ctx().metrics.consume_seconds;
        seconds
            .get_or_create(&ConsumeLabel { outcome })
            .observe(began.elapsed().as_secs_f64());
        answer
    }

    /// Gives the leases back if their consumer is unlikely to get them.
    fn check_deliverable(&self, leased: Leased, arrived_at: MonoMs) -> Result<Leased, WireFault> {
        if leased.records.is_empty() {
            return Ok(leased);
        }
        if arrived_at < self.shard().stall_detector.observe(mono_ms()) {
            let fault = WireFault::new(
                ErrorCode::Busy,
                "this node stood still, and the call may be old",
            );
            return Err(fault.hint("ask again").retry_after_ms(STALE_WINDOW_MS));
        }
        // A parked consumer has reserved nothing.
        if self.line.owed() >= LEASES_OWED_MAX || self.line.try_take(Share::Answers, 0).is_none() {
            return Err(faults::busy("this connection's room for unread answers"));
        }
        Ok(leased)
    }

    async fn lease(&self, request: Consume) -> Result<Leased, WireFault> {
        check_lease_time("visibilityMs", request.visibility_ms.into(), 0)?;
        if self.ctx().closing.load(Ordering::Relaxed) {
            return Err(faults::shutting_down());
        }
        let reservation = self.charge_call(request.topic.len() + request.consumer.len());
        let permit = self.enter(Operation::Consume, &request.topic).await?;
        let topic = lookup(self.ctx(), &request.topic).await?;
        if let Some(partition) = request.partition {
            self.require(Feature::Access).await?;
            let assignment = topic.partitions.get(partition.0 as usize).ok_or_else(|| {
                faults::unknown_partition(&request.topic, partition, topic.partitions.len())
            })?;
            if !self.ctx().state().is_alive(&assignment.owner) {
                return Err(faults::refusal::fault(&Refusal::OwnerDead));
            }
        }
        if topic.settings.feed_only {
            let message = format!(
                "{} only feeds its children, and has no consumers",
                topic.name
            );
            return Err(WireFault::new(ErrorCode::Refused, message)
                .hint("consume a child, or alter the topic with --feed-only=false"));
        }
        // A parked poll would be woken for records that it does not take.
        if request.below.is_some() && request.wait_ms > 0 {
            return Err(faults::invalid(
                "a consume with `below` cannot wait",
                "set waitMs to 0",
            ));
        }
        let relayed = request
            .holder
            .filter(|_| !self.caller.is_denied(self.ctx(), Operation::Peer, ""));
        let spec = ConsumeSpec {
            holder: relayed
                .map_or_else(|| self.note_consumer(topic.id, &request.consumer, None), Ok)?,
            topic: topic.id,
            partition: request.partition,
            runs: request.runs,
            redrive: request.redrive,
            below: request.below,
            name: request.topic,
            max_records: request.max_records.clamp(1, BATCH_MAX_RECORDS),
            max_bytes: request.max_bytes.clamp(1, READ_MAX_BYTES),
            visibility_ms: request.visibility_ms,
        };
        if !request.local_only
            && let Some(leased) = consumers::remote_turn(&self.router, &spec).await
        {
            return Ok(leased);
        }
        let max_bytes = spec.max_bytes;
        let answer_permit = self
            .gate
            .reserve_answer(LargeAnswer::Leases { max_bytes }, &self.line)
            .await?;
        drop(reservation);
        let until = Instant::now() + Duration::from_millis(request.wait_ms.min(WAIT_MAX_MS).into());
        let waits = request.wait_ms > 0;
        // The permit ends with the read, which goes on when its caller has gone. Other nodes may be
        // slow, and they bound their own answers.
        let (shard, is_waiting) = (self.shard().clone(), std::sync::Arc::new(()));
        let caller = std::sync::Arc::downgrade(&is_waiting);
        let (spec, mut leased) = task::to_the_end("a consume", async move {
            let _permit = answer_permit;
            let leased = consumers::local_now(&shard, &spec, caller).await;
            (spec, leased)
        })
        .await;
        // Records that cannot be read are an error only where no others come.
        if !(leased.as_ref()).map_or_else(is_unreadable, |got| got.records.is_empty()) {
            return leased;
        }
        if !request.local_only
            && let Some(got) = Box::pin(consumers::remote_now(&self.router, &spec, waits)).await
        {
            return Ok(got);
        }
        if waits {
            drop(permit);
            let _parked = self
                .gate
                .park(&self.line, poll_bytes(self.ctx().config.shards))?;
            let parked = consumers::parked(&self.router, &spec, until, request.local_only);
            leased = Box::pin(self.while_allowed(&spec.name, parked)).await;
        }
        match request.local_only {
            true => leased,
            false => consumers::unless_unreadable(&self.router, &spec, leased?),
        }
    }

    /// The topic's settings, for a consumer that leaves a time to them.
    pub(crate) async fn lease_settings(&self, topic: &str) -> Result<TopicSettings, WireFault> {
        let _permit = self.enter(Operation::Consume, topic).await?;
        Ok(lookup(self.ctx(), topic).await?.settings.clone())
    }

    /// Acks, nacks or extends leases. `consumer` is the name that the caller of an extension has given.
    pub(crate) async fn settle(
        &self,
        topic: &str,
        verdict: Verdict,
        leases: Vec<LeaseRef>,
        local_only: bool,
        consumer: &str,
    ) -> Result<Settled, WireFault> {
        match verdict.how {
            Settle::Nack { delay_ms } => check_lease_time("delayMs", delay_ms, 0)?,
            Settle::Extend { visibility_ms } => check_lease_time("visibilityMs", visibility_ms, 1)?,
            Settle::Ack | Settle::AckInTime | Settle::Undeliver | Settle::Abandon => {}
        }
        let _reservation = self.charge_call(topic.len() + size_of_val(leases.as_slice()));
        let _permit = self.enter(Operation::Consume, topic).await?;
        let _answer = self
            .line
            .take(Share::Answers, leases.len() as u64 * SETTLED_COST_BYTES)
            .await;
        let settled = owners::settle(self.shard(), topic, &verdict, &leases, local_only).await?;
        if let (Settle::Extend { .. }, Some(lease)) = (verdict.how, leases.first()) {
            self.note_extension(topic, consumer, lease);
        }
        Ok(settled)
    }

    /// Reads without leases.
    pub(crate) async fn replay(
        &self,
        topic: &str,
        mut range: ReplayRange,
        local_only: bool,
    ) -> Result<ReplayBatch, WireFault> {
        range.max_records = range.max_records.clamp(1, BATCH_MAX_RECORDS);
        range.max_bytes = range.max_bytes.clamp(1, READ_MAX_BYTES);
        let _reservation = self.charge_call(topic.len());
        let _permit = self.enter(Operation::Consume, topic).await?;
        let max_bytes = range.max_bytes;
        let answer_permit = self
            .gate
            .reserve_answer(LargeAnswer::Replay { max_bytes }, &self.line)
            .await?;
        let (shard, topic) = (self.shard().clone(), topic.to_owned());
        task::to_the_end("a replay", async move {
            let _permit = answer_permit;
            super::following::replay(&shard, &topic, range, local_only).await
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lease_times_are_bounded_at_both_ends() {
        for (ms, least_ms) in [(0, 0), (1, 1), (VISIBILITY_MAX_MS, 1)] {
            assert_eq!(check_lease_time("t", ms, least_ms), Ok(()));
        }
        for (ms, least_ms) in [(0, 1), (VISIBILITY_MAX_MS + 1, 0), (u32::MAX.into(), 0)] {
            let fault = check_lease_time("delayMs", ms, least_ms).unwrap_err();
            assert_eq!(fault.code, ErrorCode::Invalid);
            assert!(fault.message.contains("delayMs") && fault.message.contains("43200000"));
        }
    }
}
