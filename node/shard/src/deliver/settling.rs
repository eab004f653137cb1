//! Applies acks, nacks, postpones, rejects and extensions.
//!
//! Invariants: a lease is reported as stale only by an up-to-date lease table. A lease of a
//! partition that is arriving or opening here waits, for a bounded time; after that its caller is
//! told to ask again.

use crate::Shard;
use crate::limits::{DEAD_LETTER_WAIT_MS, SETTLE_PARTITION_WAIT_MS};
use crate::partition::Partition;
use futures::future::{join_all, select};
use narad_base::clock::mono_ms;
use narad_base::faults;
use narad_base::lookup::read_barrier_with_timeout;
use narad_base::messages::{LeaseRef, Settle, SettleAction};
use narad_core::consumers::LeaseHolderHash;
use narad_core::ids::{MonoMs, PartitionKey, TopicId};
use narad_core::meta::MetaState;
use narad_core::reclaim::partition_log_was_created;
use narad_wire::error::{ErrorCode, Subcode, WireFault};
use std::pin::pin;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

impl Shard {
    /// Settles leases, and returns one result for each.
    pub(crate) async fn settle_leases(
        self: &Rc<Self>,
        topic: TopicId,
        verdict: &SettleAction,
        leases: &[LeaseRef],
    ) -> Vec<Result<(), WireFault>> {
        if verdict.how == Settle::Reject
            && let Err(fault) = Box::pin(self.check_reject(topic)).await
        {
            return vec![Err(fault); leases.len()];
        }

        // Leases of one partition are usually adjacent, so one lookup serves them all.
        let groups = leases.chunk_by(|lease, next| lease.partition == next.partition);
        let results = match leases {
            [_] => self.settle_group(topic, verdict, leases).await,
            _ => join_all(groups.map(|group| self.settle_group(topic, verdict, group)))
                .await
                .concat(),
        };

        let settled_count = results.iter().filter(|result| result.is_ok()).count() as u64;
        let metrics = &self.ctx.metrics;
        match verdict.how {
            Settle::Ack | Settle::AckInTime => {
                metrics.acked_records.inc_by(settled_count);
                self.count_acks(topic, leases, &results);
            }
            Settle::Undeliver | Settle::Abandon => {
                metrics.returned_records.inc_by(settled_count);
            }
            Settle::Nack { .. } | Settle::Extend { .. } => {}
            Settle::Postpone { .. } => {
                metrics.postponed_records.inc_by(settled_count);
            }
            Settle::Reject => {
                metrics.rejected_records.inc_by(settled_count);
                Box::pin(self.move_rejected(topic, leases)).await;
            }
        }

        results
    }

    /// Refuses a consumer's reject if there is no dead-letter topic to take the record.
    async fn check_reject(&self, id: TopicId) -> Result<(), WireFault> {
        let check = || {
            let state = self.ctx.applied_metadata();
            let topic = state
                .topics
                .get(&id)
                .ok_or_else(|| faults::topic_id_gone(id))?;
            let (problem, hint) = match &topic.settings.dead_letter {
                None => (
                    "has no dead-letter topic",
                    "the lease goes on: ack or nack it, or alter the topic with --dead-letter and --max-deliveries",
                ),
                Some(_) if state.is_dead_letter_topic_missing(topic) => (
                    "names a dead-letter topic that does not exist",
                    "the lease goes on: ack or nack it, or create that topic",
                ),
                Some(_) => return Ok(()),
            };

            let message = format!("the record cannot be rejected: {} {problem}", topic.name);
            Err(WireFault::new(ErrorCode::Refused, message)
                .hint(hint)
                .detail(Subcode::NoDeadLetter))
        };

        // The topic may just have been altered through another node.
        if check().is_err() {
            let _ = read_barrier_with_timeout(&self.ctx).await;
        }
        check()
    }

    /// Waits briefly until rejected records are dead-lettered, so that their keys and dedup ids are
    /// free when the call returns.
    async fn move_rejected(self: &Rc<Self>, topic: TopicId, leases: &[LeaseRef]) {
        let mut partitions = self.open_partitions_of_topic(topic);
        partitions.retain(|partition| {
            leases
                .iter()
                .any(|lease| lease.partition == partition.key().partition)
        });
        let until = mono_ms().plus_ms(DEAD_LETTER_WAIT_MS);
        self.dead_letter_exhausted_records(&partitions, until).await;
    }

    fn count_acks(&self, topic: TopicId, leases: &[LeaseRef], results: &[Result<(), WireFault>]) {
        let now = mono_ms();
        let mut results = results.iter();
        let holder = |lease: &LeaseRef| LeaseHolderHash::from_nonce(lease.nonce);
        for run in leases.chunk_by(|lease, next| holder(lease) == holder(next)) {
            if let acks @ 1.. = results.by_ref().take(run.len()).flatten().count() {
                let mut consumers = self.deliver.consumers.borrow_mut();
                consumers.record_acks(topic, holder(&run[0]), now, acks as u64);
            }
        }
    }

    /// Settles leases of one partition. If it is unavailable, as while it opens or awaits a
    /// handover, this waits for a limited time.
    async fn settle_group(
        &self,
        topic: TopicId,
        verdict: &SettleAction,
        leases: &[LeaseRef],
    ) -> Vec<Result<(), WireFault>> {
        let key = PartitionKey {
            topic,
            partition: leases[0].partition,
        };

        let mut deadline = None;
        loop {
            let now = mono_ms();
            let fault = match self.partition_to_settle(key, leases) {
                Ok(partition) => return partition.settle(verdict, leases, now),
                Err(fault) => fault,
            };

            let deadline = *deadline.get_or_insert(now.plus_ms(SETTLE_PARTITION_WAIT_MS));
            let is_stopping = self.ctx.closing.load(Ordering::Relaxed);
            if fault.code != ErrorCode::Unavailable || now >= deadline || is_stopping {
                return vec![Err(fault); leases.len()];
            }

            let signals = self.topic_signals(topic);
            let timeout = glommio::timer::sleep(Duration::from_millis(deadline.since(now)));
            select(pin!(signals.changes.notified()), pin!(timeout)).await;
        }
    }

    /// The open partition whose lease table can settle these leases now. The error `unavailable` is
    /// temporary.
    fn partition_to_settle(
        &self,
        key: PartitionKey,
        leases: &[LeaseRef],
    ) -> Result<Rc<Partition>, WireFault> {
        let state = self.applied_metadata();
        let partition = match self.get_open_partition(key) {
            Ok(partition) => partition,
            Err(_) if self.is_handoff_target(&state, key) => {
                return Err(faults::log_still_opening(&self.ctx.label(key)));
            }
            Err(fault) => {
                // A partition that never had a log has granted no lease, so waiting would be in
                // vain.
                let was_never_opened = state
                    .assignment(key)
                    .is_some_and(|assignment| !partition_log_was_created(assignment));
                let is_unavailable = fault.code == ErrorCode::Unavailable;
                let is_stale = is_unavailable && was_never_opened && *self.ctx.confirmed.borrow();
                return Err(if is_stale {
                    faults::stale_lease(&self.ctx.label(key))
                } else {
                    fault
                });
            }
        };

        // A moved partition's new owner may lease out records that it has appended before this node
        // learns of the ownership change.
        let is_beyond_frozen_log = partition.source.machine().is_frozen()
            && leases
                .iter()
                .any(|lease| lease.offset >= partition.log.hwm());
        if is_beyond_frozen_log || !partition.may_consume() {
            return Err(faults::not_owner(&state, key));
        }

        let table = partition.leases.borrow();
        let is_authoritative = leases
            .iter()
            .all(|lease| table.is_authoritative_for_offset(lease.offset));
        drop(table);
        is_authoritative
            .then_some(partition)
            .ok_or_else(|| faults::log_still_opening(&self.ctx.label(key)))
    }

    /// Whether this node is about to become the partition's owner by a move. Other nodes may
    /// already see it as the owner.
    pub(crate) fn is_handoff_target(&self, state: &MetaState, key: PartitionKey) -> bool {
        let target = state.assignment(key).and_then(|now| now.target.as_ref());
        target.is_some_and(|target| target.node == self.ctx.id && target.handoff.is_some())
    }
}

impl Partition {
    /// Applies the verdict to each lease in the lease table, and returns one result for each.
    fn settle(
        &self,
        verdict: &SettleAction,
        leases: &[LeaseRef],
        now: MonoMs,
    ) -> Vec<Result<(), WireFault>> {
        let how = verdict.how;
        let reason = verdict.reason.as_deref();

        self.extend_leases_after_stall(now);
        let change = self.change_leases();
        let mut table = change.table();
        let settled = leases.iter().map(|lease| {
            let result = table.settle(lease.offset, lease.nonce, how, now);
            if let (Ok(()), Some(reason)) = (result, reason) {
                table.record_failure_reason(lease.offset, reason);
            }
            if let (Ok(()), Some(detail)) = (result, &verdict.detail) {
                table.record_failure_detail(lease.offset, detail);
            }

            match result.map(|()| how) {
                Ok(Settle::Ack | Settle::AckInTime) => {
                    self.signals.flow.acked.update(|sum| sum + 1)
                }
                Ok(Settle::Nack { .. } | Settle::Reject) => self.count_failures(1),
                _ => {}
            }
            result.map_err(|_| faults::stale_lease(&self.label()))
        });

        settled.collect()
    }
}
