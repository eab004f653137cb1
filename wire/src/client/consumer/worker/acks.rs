//! Acks that go out with a worker's next poll, so that a job takes one call and not two.
//!
//! Invariants: an ack is queued only while a poll is sure to follow soon, and that poll does not wait for records. If
//! the poll brings no final result for an ack, its job sends it again.

use super::Worker;
use crate::client::calls::{self, ConsumeRequest, ConsumeResponse};
use crate::client::handle::CallIdempotency;
use crate::client::model::Lease;
use crate::error::{ErrorCode, WireError, WireFault};
use crate::limits::WORKER_ACKS_WITHOUT_PIGGYBACK;
use crate::runtime::Runtime;
use futures::channel::oneshot;
use narad_core::ids::PartitionIndex;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

type Acked = Result<(), WireFault>;
pub(super) type QueuedAcks = Vec<(Lease, oneshot::Sender<Acked>)>;

#[derive(Default)]
pub(super) struct PiggybackAcks {
    /// Acks that wait for the next poll; `None` while piggybacking is off. The worker's leased records bound the
    /// queue.
    queue: RefCell<Option<QueuedAcks>>,
    /// For each partition whose piggybacked ack failed: how many of its next acks are sent separately.
    detours: RefCell<BTreeMap<PartitionIndex, u32>>,
}

fn is_final(acked: &Acked) -> bool {
    acked
        .as_ref()
        .err()
        .is_none_or(|fault| fault.code == ErrorCode::StaleLease)
}

impl PiggybackAcks {
    pub(super) fn enable(&self) {
        self.queue.borrow_mut().get_or_insert_default();
    }

    pub(super) fn has_queued_acks(&self) -> bool {
        self.queue
            .borrow()
            .as_ref()
            .is_some_and(|queued| !queued.is_empty())
    }

    /// Turns piggybacking off, so that jobs send queued and later acks themselves.
    pub(super) fn disable(&self) {
        self.queue.take();
    }

    /// Takes the acks for the next poll. If there are none, that poll is a long poll, so piggybacking is turned off.
    pub(super) fn take_for_next_poll(&self) -> QueuedAcks {
        let queued = self.queue.take().unwrap_or_default();
        if !queued.is_empty() {
            self.enable();
        }
        queued
    }
}

impl<R: Runtime> Worker<R> {
    /// Piggybacks a job's ack on the worker's next poll. Returns the ack's result, or `None` if the job must send the
    /// ack itself.
    pub(super) async fn piggyback_ack_on_poll(&self, number: u64, lease: Lease) -> Option<Acked> {
        // A record that must run with no other job is acked separately, before the next poll leases another record.
        if self.held.borrow()[&number].alone {
            return None;
        }
        if let Some(left @ 1..) = self.acks.detours.borrow_mut().get_mut(&lease.partition) {
            *left -= 1;
            return None;
        }
        let (sender, answer) = oneshot::channel();
        self.acks.queue.borrow_mut().as_mut()?.push((lease, sender));
        let mark = |is_acking| self.change_held(number, |one| one.is_acking = is_acking);
        mark(true);
        let acked = answer.await.ok();
        if acked.is_none() {
            mark(false);
        }
        acked
    }

    /// Polls any node, with piggybacked acks. A retry on another node does not carry the acks.
    pub(super) async fn poll_with_piggybacked_acks(
        &self,
        topic: &str,
        ask: ConsumeRequest,
        acks: QueuedAcks,
    ) -> Result<ConsumeResponse, WireError> {
        let (client, acks) = (&self.client, RefCell::new(acks));
        let deadline = client.options().deadline + Duration::from_millis(ask.wait_ms.into());
        let attempt = async |node, addr, time| {
            let (leases, senders): (Vec<_>, Vec<_>) = acks.take().into_iter().unzip();
            let asked = (ask, &leases[..]);
            let leased =
                calls::consume_with_acks(client.runtime(), &node, &addr, time, topic, asked).await;
            let mut leased = leased.inspect_err(|_| self.acks.disable())?;
            let mut results = std::mem::take(&mut leased.acked).into_iter();
            for (lease, sender) in leases.iter().zip(senders) {
                match results.next().filter(is_final) {
                    Some(acked) => drop(sender.send(acked)),
                    // The piggybacked ack got no final result: the node's release is too old, or it does not own the
                    // partition.
                    None => drop(
                        self.acks
                            .detours
                            .borrow_mut()
                            .insert(lease.partition, WORKER_ACKS_WITHOUT_PIGGYBACK),
                    ),
                }
            }
            Ok(leased)
        };
        client
            .call_with_failover(CallIdempotency::Query, deadline, attempt)
            .await
    }
}
