//! Produce, consume and settle.
//!
//! While a call waits, its memory is charged to the caller instead of the request message's.

use super::Api;
use super::disk_wait::Patience;
use super::gate::LargeResponseKind;
use crate::limits::{SETTLE_RESULT_MEMORY_BYTES, STOP_LEASING_AT_UNSENT_BYTES};
use futures::future::{Either, select};
use narad_base::clock::mono_ms;
use narad_base::disk_gate::DiskPermit;
use narad_base::faults;
use narad_base::lookup::resolve_topic;
use narad_base::messages::{LeaseRef, LeaseRequest, Settle, SettleAction};
use narad_base::metrics::ConsumeOutcome;
use narad_core::access::Operation;
use narad_core::consumers::LeaseHolderHash;
use narad_core::defaults::{AHEAD_MAX, VISIBILITY_MAX_MS};
use narad_core::ids::{MonoMs, NodeId, TopicId};
use narad_core::meta::{MetaState, Refusal, TopicSettings};
use narad_core::overload::CallTimeout;
use narad_core::record::Sender;
use narad_shard::consumers::owners::{self, SettleResults};
use narad_shard::consumers::{LeasedRecords, found_nothing, local};
use narad_shard::partition::stall::POST_STALL_WINDOW_MS;
use narad_shard::placed::ProducedRecordOutcome;
pub(crate) use narad_shard::produce::ParsedProduceRequest;
use narad_shard::produce::validate_and_store_records;
use narad_wire::error::{ErrorCode, WireFault};
use narad_wire::limits::{BATCH_MAX_RECORDS, CALL_COST_BYTES, READ_MAX_BYTES, WAIT_MAX_MS};
use narad_wire::rpc::{MemoryReservation, MemoryShare};
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// A consume call. Its sizes and its wait are clamped to their limits.
pub(crate) struct ConsumeCallParams {
    pub(crate) topic: String,
    /// The consumer name that the client chose.
    pub(crate) consumer: String,
    pub(crate) wait_ms: u32,
    /// Whether the wait also ends when an owner is out of this node's reach.
    pub(crate) until_unreached: bool,
    /// The lease request. This node fills in the topic id, and the lease holder unless another node
    /// relays the call.
    pub(crate) options: LeaseRequest,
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

fn check_quota(state: &MetaState, id: Option<TopicId>) -> Result<(), WireFault> {
    let full = id.filter(|id| state.at_quota.contains(id));
    let topic = full.and_then(|id| state.topics.get(&id));
    topic
        .and_then(|topic| faults::quota::topic_at_quota(topic))
        .map_or(Ok(()), Err)
}

impl Api {
    pub(super) fn charge_call_memory(&self, bytes: usize) -> MemoryReservation {
        self.connection
            .charge(MemoryShare::Requests, (bytes + CALL_COST_BYTES) as u64)
    }

    /// Stores records durably, and returns one outcome for each. Without a `patience` the call
    /// skips the line at the disk, because it finishes work that was accepted earlier.
    pub(crate) async fn produce(
        &self,
        request: ParsedProduceRequest,
        patience: Option<Patience<'_>>,
    ) -> Result<Vec<ProducedRecordOutcome>, WireFault> {
        let mut placed = self
            .place(request, patience)
            .await
            .map_err(|fault| self.redact_refusal(fault))?;
        self.add_disk_full_hints(&mut placed).await;
        Ok(placed)
    }

    /// Believes a call that it is forwarded only if its caller may forward.
    fn check_sender(&self, request: &mut ParsedProduceRequest) {
        let topic = &request.topic;
        let options = &mut request.options;

        // A delay child accepts forwarded records, so `hops` counts only from nodes and from users
        // who could detach the child anyway.
        let may_forward = || {
            self.caller.who.user().is_none()
                || self
                    .caller
                    .is_granted(self.ctx(), Operation::ChangeTopic, topic)
        };
        // A redrive puts dead letters back at the end of their own topic, with their dead-letter
        // headers.
        let may_requeue = || {
            self.caller
                .is_granted(self.ctx(), Operation::Consume, topic)
        };

        if options.hops > 0 && (may_forward() || may_requeue()) {
            options.sender = Sender::Forwarder;
        }
        if options.hops > 0 && !may_forward() {
            options.hops = 0;
        }
    }

    /// Checks a produce against its caller and the quota, and stores its records in their turn.
    async fn place(
        &self,
        mut request: ParsedProduceRequest,
        patience: Option<Patience<'_>>,
    ) -> Result<Vec<ProducedRecordOutcome>, WireFault> {
        self.check_sender(&mut request);
        let topic = &request.topic;
        let options = request.options;

        let shard = self.shard();
        if shard.ctx.closing.load(Ordering::Relaxed) {
            return Err(faults::shutting_down());
        }
        // This comes before the permit, since calls that wait for the disk may hold them all.
        shard.ctx.refuse_if_disk_hangs()?;

        let request_memory = self
            .connection
            .charge(MemoryShare::Requests, request.cost_bytes);
        let produce_guard = shard.track_produce();
        let call_permit = self.enter(Operation::Produce, topic).await?;

        // A connection that has moved here from another shard is no new producer.
        if options.named.is_none()
            && !self.placement.has_moved()
            && self.gate.is_first_produce_to(topic)
        {
            shard.rotate_sticky_partition(topic);
        }

        // A topic that is unknown here is refused below, unless it was created a moment ago.
        let state = shard.applied_metadata();
        let topic_id = state.names.get(topic.as_str()).copied();

        // Records that another node forwards have passed the quota check there.
        if options.hops == 0 || self.caller.who.user().is_some() {
            check_quota(&state, topic_id)?;
        }
        drop(state);

        let mut disk_permit = DiskPermit::default();
        if let Some((topic_id, patience)) = topic_id.zip(patience) {
            if let CallTimeout::Stated(timeout_ms) = patience.timeout {
                request.options.timeout_ms = Some(timeout_ms);
            }

            let admitted = match self.try_admit_to_disk(topic_id, &request, patience) {
                Some(permit) => Ok(permit),
                None => {
                    drop(call_permit);
                    Box::pin(self.wait_for_disk(topic_id, &mut request, patience)).await
                }
            };
            match admitted {
                Ok(permit) => disk_permit = permit,
                Err(refusal) => {
                    drop((request, request_memory, produce_guard));
                    return Err(Box::pin(self.delay_refusal(refusal)).await);
                }
            }
        }

        let unsynced_guard = self
            .memory_slot
            .credit
            .track_unsynced_bytes(request.cost_bytes);
        let guards = (request_memory, unsynced_guard, produce_guard);
        let outcomes = validate_and_store_records(shard, request, guards, disk_permit).await?;

        if let Some(topic_id) = topic_id.filter(|_| shard.ctx.config.move_connections) {
            let partition = match outcomes.first() {
                Some(ProducedRecordOutcome::Committed { partition, .. }) => Some(*partition),
                _ => None,
            };
            self.note_produce(topic_id, partition);
        }
        Ok(outcomes)
    }

    /// Leases records. They are given back if the answer is dropped before the caller has it.
    pub(crate) async fn consume(
        &self,
        params: ConsumeCallParams,
    ) -> Result<LeasedRecords, WireFault> {
        let started_at = Instant::now();
        let arrived_at = mono_ms();

        let leasing = async {
            let visibility_ms = params.options.visibility_ms;
            let leased = self.lease(params, started_at).await?;
            Ok(leased
                .renew_if_stale(self.shard(), started_at, visibility_ms)
                .await)
        };
        // A long poll must not delay closing the connection at shutdown.
        let leased = match select(pin!(leasing), pin!(self.connection.closing())).await {
            Either::Left((leased, _)) => leased,
            Either::Right(_) => Err(faults::shutting_down()),
        };

        let response = leased.and_then(|leased| self.check_deliverable(leased, arrived_at));
        if let Ok(leased) = &response {
            let first = leased.records.first();
            self.note_call(leased.topic, first.map(|record| record.lease.partition));
        }

        let outcome = match &response {
            Ok(leased) if leased.records.is_empty() => ConsumeOutcome::Empty,
            Ok(_) => ConsumeOutcome::Delivered,
            Err(_) => ConsumeOutcome::Refused,
        };
        self.ctx()
            .metrics
            .observe_consume_latency(outcome, started_at.elapsed());
        response
    }

    /// The owners whose records a consume with these options has missed.
    pub(crate) fn unreached_owners(&self, topic: TopicId, options: LeaseRequest) -> Vec<NodeId> {
        self.frontend
            .router
            .unreached_owners(&LeaseRequest { topic, ..options })
    }

    /// Gives the leases back if their consumer is unlikely to get them.
    fn check_deliverable(
        &self,
        leased: LeasedRecords,
        arrived_at: MonoMs,
    ) -> Result<LeasedRecords, WireFault> {
        if leased.records.is_empty() {
            return Ok(leased);
        }

        if self.shard().may_have_lost_caller(arrived_at) {
            let fault = WireFault::new(
                ErrorCode::Busy,
                "this node stood still, and the call may be old",
            );
            return Err(fault.hint("ask again").retry_after_ms(POST_STALL_WINDOW_MS));
        }

        // No memory was reserved for the records of other nodes.
        if self.connection.unsent_bytes() >= STOP_LEASING_AT_UNSENT_BYTES
            || self
                .connection
                .try_reserve_memory(MemoryShare::Answers, 0)
                .is_none()
        {
            return Err(faults::node_overloaded(
                "this connection's room for unread answers",
            ));
        }

        Ok(leased)
    }

    /// Leases from the local shards, then from other owners, and then waits for records if the
    /// caller allows it.
    async fn lease(
        &self,
        params: ConsumeCallParams,
        started_at: Instant,
    ) -> Result<LeasedRecords, WireFault> {
        check_lease_time("visibilityMs", params.options.visibility_ms.into(), 0)?;
        if self.ctx().closing.load(Ordering::Relaxed) {
            return Err(faults::shutting_down());
        }

        let call_memory = self.charge_call_memory(params.topic.len() + params.consumer.len());
        let permit = self.enter(Operation::Consume, &params.topic).await?;
        let (request, is_fair) = self.check_consume(&params).await?;

        // Response memory is reserved only for local leases: other nodes may be slow, and bound
        // their own responses.
        let max_bytes = request.max_bytes;
        let reserve_memory = async || {
            let kind = LargeResponseKind::Leases { max_bytes };
            let permit = self.reserve_response_memory(kind).await?;
            Ok((permit, self.response_memory.release_on_drop()))
        };

        let router = &self.frontend.router;
        let user = self.caller.who.user();
        let first_choice = match is_fair && router.may_lease_by_turns(&request) {
            true => Box::pin(router.lease_by_turns(&request, &reserve_memory)).await?,
            false => router.poll_others_if_due(&request).await,
        };
        if let Some(leased) = first_choice {
            return Ok(leased);
        }

        let answer_memory = reserve_memory().await?;
        drop(call_memory);
        let mut leased = local::lease(self.shard(), request, None, answer_memory).await;
        if !found_nothing(&leased) {
            return leased;
        }

        if let Some(leased) = Box::pin(router.poll_others(&request, user, params.wait_ms)).await {
            return Ok(leased);
        }

        if params.wait_ms > 0 {
            // A waiting long poll has a permit of its own kind, so that it blocks no other call.
            drop(permit);
            leased = Box::pin(self.long_poll(&params, request, started_at)).await;
        }

        let leased = leased?;
        // An empty answer would hide that another owner cannot read its records.
        if leased.records.is_empty()
            && let Some(fault) = router.recent_remote_error(&request)
        {
            return Err(fault);
        }
        Ok(leased)
    }

    /// Waits for records, and holds memory only while it reads some.
    async fn long_poll(
        &self,
        params: &ConsumeCallParams,
        request: LeaseRequest,
        started_at: Instant,
    ) -> Result<LeasedRecords, WireFault> {
        let _poll_permit = self.gate.acquire_poll_permit(&self.connection)?;
        let deadline = started_at + Duration::from_millis(params.wait_ms.min(WAIT_MAX_MS).into());

        let max_bytes = request.max_bytes;
        let reserve_memory = async || {
            let kind = LargeResponseKind::Leases { max_bytes };
            self.reserve_bytes(kind.reserved_bytes()).await;
            self.response_memory.release_on_drop()
        };

        // What arrives now is shared among all waiting workers.
        let request = request.without_ahead();
        let user = self.caller.who.user();
        let router = &self.frontend.router;
        let polling = router.long_poll(
            &request,
            user,
            deadline,
            params.until_unreached,
            reserve_memory,
        );
        self.poll_while_authorized(&params.topic, polling).await
    }

    /// Checks a consume against its topic, and completes its lease request. Also returns whether
    /// the topic's keys take turns.
    async fn check_consume(
        &self,
        params: &ConsumeCallParams,
    ) -> Result<(LeaseRequest, bool), WireFault> {
        let topic = self.shard().resolve_topic(&params.topic, None).await?;

        if let Some(partition) = params.options.partition {
            let assignment = topic.partitions.get(partition.0 as usize).ok_or_else(|| {
                faults::unknown_partition(&params.topic, partition, topic.partitions.len())
            })?;
            if !self.ctx().applied_metadata().is_alive(&assignment.owner) {
                return Err(faults::refusal::refusal_to_wire_fault(&Refusal::OwnerDead));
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
        // A waiting long poll would be woken for records that it does not take.
        if params.options.below.is_some() && params.wait_ms > 0 {
            return Err(faults::invalid(
                "a consume with `below` cannot wait",
                "set waitMs to 0",
            ));
        }

        if params.options.turn_ceiling.is_some()
            && (params.wait_ms > 0 || !params.options.local_only)
        {
            return Err(faults::invalid(
                "a consume with `turnCeiling` can neither wait nor ask other nodes",
                "set waitMs to 0 and localOnly, or turnCeiling to -1",
            ));
        }

        let mut request = params.options;
        // Only a node that forwards a consume may name the holder.
        if request.holder == LeaseHolderHash(0)
            || self.caller.is_denied(self.ctx(), Operation::Peer, "")
        {
            request.holder = self.record_consumer_activity(topic.id, &params.consumer, None)?;
        }

        request.topic = topic.id;
        request.max_records = request.max_records.clamp(1, BATCH_MAX_RECORDS);
        request.ahead = request
            .ahead
            .min(AHEAD_MAX)
            .min(BATCH_MAX_RECORDS - request.max_records);
        request.max_bytes = request.max_bytes.clamp(1, READ_MAX_BYTES);
        Ok((request, topic.settings.takes_turns()))
    }

    /// The topic's settings, for a consumer that uses the default visibility timeout or backoff.
    pub(crate) async fn lease_settings(&self, topic: &str) -> Result<TopicSettings, WireFault> {
        let _permit = self.enter(Operation::Consume, topic).await?;
        Ok(resolve_topic(self.ctx(), topic).await?.settings.clone())
    }

    /// Settles or extends leases. `consumer` is the name that the caller of an extension has given.
    pub(crate) async fn settle_or_extend_leases(
        &self,
        topic: &str,
        action: SettleAction,
        leases: Vec<LeaseRef>,
        local_only: bool,
        consumer: &str,
    ) -> Result<SettleResults, WireFault> {
        match action.how {
            Settle::Nack { delay_ms } | Settle::Postpone { delay_ms } => {
                check_lease_time("delayMs", delay_ms, 0)?
            }
            Settle::Extend { visibility_ms } => check_lease_time("visibilityMs", visibility_ms, 1)?,
            Settle::Ack
            | Settle::AckInTime
            | Settle::Undeliver
            | Settle::Abandon
            | Settle::Reject => {}
        }

        let _call_memory = self.charge_call_memory(topic.len() + size_of_val(leases.as_slice()));
        let _permit = self.enter(Operation::Consume, topic).await?;

        self.reserve_bytes(leases.len() as u64 * SETTLE_RESULT_MEMORY_BYTES)
            .await;

        let results =
            owners::settle_leases_at_owners(self.shard(), topic, &action, &leases, local_only)
                .await?;

        self.receipts.note(action.how, &leases, &results);
        if let (Settle::Extend { .. }, Some(lease)) = (action.how, leases.first()) {
            self.record_lease_extension(topic, consumer, lease);
        }
        Ok(results)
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
