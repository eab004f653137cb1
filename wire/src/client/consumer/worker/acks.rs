//! Acks that go out with a worker's next poll, so that a job takes one call and not two.
//!
//! Invariants: an ack is queued only while a poll is sure to follow soon, and that poll does not park. An ack that gets
//! no final answer there is sent again by its job.

use super::Worker;
use crate::client::calls::{self, ConsumeRequest, Leased};
use crate::client::handle::Kind;
use crate::client::model::Lease;
use crate::error::{ErrorCode, WireError, WireFault};
use crate::limits::WORKER_ACK_DETOURS;
use crate::runtime::Runtime;
use futures::channel::oneshot;
use narad_core::ids::PartitionIndex;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

type Acked = Result<(), WireFault>;
pub(super) type Queued = Vec<(Lease, oneshot::Sender<Acked>)>;

#[derive(Default)]
pub(super) struct Acks {
    /// `None` while no ack may wait for a poll. The worker's held records bound the queue.
    queue: RefCell<Option<Queued>>,
    /// For partitions whose ack a poll has left undone: how many of their next acks go by themselves.
    detours: RefCell<BTreeMap<PartitionIndex, u32>>,
}

fn is_final(acked: &Acked) -> bool {
    acked
        .as_ref()
        .err()
        .is_none_or(|fault| fault.code == ErrorCode::StaleLease)
}

impl Acks {
    pub(super) fn open(&self) {
        self.queue.borrow_mut().get_or_insert_default();
    }

    pub(super) fn are_waiting(&self) -> bool {
        self.queue
            .borrow()
            .as_ref()
            .is_some_and(|queued| !queued.is_empty())
    }

    /// Leaves the queued acks, and further ones, to their jobs.
    pub(super) fn close(&self) {
        self.queue.take();
    }

    /// The acks for the next poll. Without any, that poll may park, so no ack may wait behind it.
    pub(super) fn take(&self) -> Queued {
        let queued = self.queue.take().unwrap_or_default();
        if !queued.is_empty() {
            self.open();
        }
        queued
    }
}

impl<R: Runtime> Worker<R> {
    /// Has the next poll carry the ack, and returns its final answer if it gets one.
    pub(super) async fn ack_with_poll(&self, number: u64, lease: Lease) -> Option<Acked> {
        // No other record may be leased before such a one is settled.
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

    /// Polls any one node. Only the first that is tried gets the acks.
    pub(super) async fn lease_and_ack(
        &self,
        topic: &str,
        ask: ConsumeRequest,
        acks: Queued,
    ) -> Result<Leased, WireError> {
        let (client, acks) = (&self.client, RefCell::new(acks));
        let deadline = client.options().deadline + Duration::from_millis(ask.wait_ms.into());
        let attempt = async |node, addr, time| {
            let (leases, senders): (Vec<_>, Vec<_>) = acks.take().into_iter().unzip();
            let asked = (ask, &leases[..]);
            let leased = calls::lease(client.runtime(), &node, &addr, time, topic, asked).await;
            let mut leased = leased.inspect_err(|_| self.acks.close())?;
            let mut results = std::mem::take(&mut leased.acked).into_iter();
            for (lease, sender) in leases.iter().zip(senders) {
                match results.next().filter(is_final) {
                    Some(acked) => drop(sender.send(acked)),
                    // The node is too old, or not the owner.
                    None => drop(
                        self.acks
                            .detours
                            .borrow_mut()
                            .insert(lease.partition, WORKER_ACK_DETOURS),
                    ),
                }
            }
            Ok(leased)
        };
        client.run(Kind::Question, deadline, attempt).await
    }
}
