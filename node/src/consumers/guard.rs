//! Guards leases until their consumer has received the records.
//!
//! Invariants: records that did not reach their consumer are due again at once, not only when their
//! leases expire. They are given back when the call is dropped, when the answer cannot be sent, and
//! when the connection ends before the caller has released the answer's receipt. A node that relays
//! records holds their owner's receipt until its own caller has the answer, so the records also
//! come back if the relaying node dies.
//!
//! One case is not covered. A caller that cancels while the answer is in flight releases the
//! receipt just like a caller that has read it, so those leases run until they expire.

use crate::messages::{Delivered, LeaseRef, Settle, ShardRequest};
use crate::shard::Shard;
use crate::shard::limits::PEER_CALL_MS;
use crate::shard::peers;
use crate::task;
use narad_core::ids::TopicId;
use narad_core::meta::Member;
use narad_schema::client_capnp::receipt;
use narad_wire::rpc::Line;
use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

/// The grantor of some leases.
enum Grantor {
    /// The shard of this node with this index.
    Shard(usize),
    /// Another node, with the topic's name and that node's receipt, which is held as long as ours.
    Node(Arc<Member>, String, Option<receipt::Client>),
}

struct Part {
    grantor: Grantor,
    leases: Vec<LeaseRef>,
}

/// Gives its leases back on drop, unless it was [disarmed](LeaseGuard::disarm).
pub(crate) struct LeaseGuard {
    shard: Rc<Shard>,
    topic: TopicId,
    parts: Vec<Part>,
}

fn leases(records: &[Delivered]) -> Vec<LeaseRef> {
    records.iter().map(|one| one.lease).collect()
}

impl LeaseGuard {
    /// A guard without leases.
    pub(crate) fn new(shard: &Rc<Shard>, topic: TopicId) -> Self {
        Self {
            shard: shard.clone(),
            topic,
            parts: Vec::new(),
        }
    }

    /// Guards records that a shard of this node has leased.
    pub(crate) fn by_shard(
        shard: &Rc<Shard>,
        topic: TopicId,
        at: usize,
        records: &[Delivered],
    ) -> Self {
        let mut guard = Self::new(shard, topic);
        guard.add(Grantor::Shard(at), records);
        guard
    }

    /// Guards records that another node has leased.
    pub(crate) fn by_node(
        shard: &Rc<Shard>,
        topic: TopicId,
        (member, name): (&Arc<Member>, &str),
        records: &[Delivered],
        receipt: Option<receipt::Client>,
    ) -> Self {
        let mut guard = Self::new(shard, topic);
        let grantor = Grantor::Node(member.clone(), name.to_owned(), receipt);
        guard.add(grantor, records);
        guard
    }

    fn add(&mut self, grantor: Grantor, records: &[Delivered]) {
        if !records.is_empty() {
            let leases = leases(records);
            self.parts.push(Part { grantor, leases });
        }
    }

    /// Takes over the leases of another guard.
    pub(crate) fn join(&mut self, mut other: Self) {
        self.parts.append(&mut other.parts);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.parts.is_empty()
    }

    /// Leaves the leases with the consumer, which has received the records.
    pub(crate) fn disarm(mut self) {
        self.parts.clear();
    }
}

impl Drop for LeaseGuard {
    fn drop(&mut self) {
        for part in std::mem::take(&mut self.parts) {
            let (shard, topic) = (self.shard.clone(), self.topic);
            task::spawn("giving leases back", async move {
                give_back(&shard, topic, part).await;
            });
        }
    }
}

async fn give_back(shard: &Rc<Shard>, topic: TopicId, part: Part) {
    let Part { grantor, leases } = part;
    tracing::debug!(%topic, records = leases.len(), "records that did not reach their consumer are given back");
    match grantor {
        Grantor::Shard(at) => {
            // A send fails only if the shard has stopped, which ends its leases anyway.
            let _ = shard.ctx.shards[at]
                .ask(|answer| ShardRequest::Settle {
                    topic,
                    settle: Settle::Undeliver,
                    leases,
                    answer,
                })
                .await;
        }
        Grantor::Node(member, name, receipt) => {
            let deadline = Duration::from_millis(PEER_CALL_MS);
            let back = Settle::Undeliver;
            let given = peers::settle(&shard.pool, &member, &name, back, &leases, deadline).await;
            if let Err(error) = given {
                tracing::debug!(node = %member.id, %error, "leases come back by their timeout");
            }
            drop(receipt);
        }
    }
}

/// A capability that the caller holds until it has the answer. If the connection ends first, the
/// leases are given back.
pub(crate) struct Receipt {
    guard: RefCell<Option<LeaseGuard>>,
    line: Line,
}

impl Receipt {
    /// A receipt for leases that are sent over the connection `line`.
    pub(crate) fn new(guard: LeaseGuard, line: Line) -> Self {
        line.receipt_sent();
        Self {
            guard: RefCell::new(Some(guard)),
            line,
        }
    }
}

impl receipt::Server for Receipt {}

impl Drop for Receipt {
    fn drop(&mut self) {
        self.line.receipt_released();
        let Some(guard) = self.guard.take() else {
            return;
        };
        if self.line.has_ended() {
            drop(guard);
        } else {
            guard.disarm();
        }
    }
}
