//! Lets a produce wait in line for the disk, before it has stored or been routed anywhere.
//!
//! The waiting calls of one connection to one topic form a *lane*, and only the first of them is
//! in the node's line. That keeps their order, whichever thread admits them, and gives each
//! connection the same number of places in that line.
//!
//! Invariants: a waiting call holds none of its connection's call permits.

use super::Api;
use crate::limits::{
    CALLS_WAITING_PER_CONNECTION, DISK_WAIT_CHECK_INTERVAL_MS, DISK_WAIT_UNCHECKED_MS,
};
use futures::future::{Either, select};
use glommio::timer::sleep;
use narad_base::clock::mono_ms;
use narad_base::disk_gate::DiskPermit;
use narad_base::faults;
use narad_core::ids::{MonoMs, TopicId};
use narad_core::meta::Topic;
use narad_core::overload::{Applicant, CallTimeout, Flow, KeyOrder, OVERLOADED_AFTER_MS};
use narad_shard::limits::CALLS_PER_CONNECTION;
use narad_shard::produce::ParsedProduceRequest;
use narad_storage::limits::QUEUE_BYTES;
use narad_wire::error::WireFault;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::Mutex;

/// A connection whose calls are not cancelled when its client goes away.
pub(crate) trait ClientSocket {
    /// Whether the client has closed its side, as one does that gives up a call.
    fn has_hung_up(&self) -> bool;
}

/// How long the caller of a produce waits.
#[derive(Clone, Copy)]
pub(crate) struct Patience<'a> {
    pub(crate) timeout: CallTimeout,
    pub(crate) socket: Option<&'a dyn ClientSocket>,
}

impl Patience<'_> {
    fn applicant(self, topic: TopicId, bytes: u64, now: MonoMs) -> Applicant {
        let deadline = self.timeout.ms().map(|ms| now.plus_ms(ms));
        Applicant {
            flow: Flow::new(topic, self.timeout),
            bytes,
            deadline,
        }
    }
}

/// The lanes of one connection.
#[derive(Default)]
pub(super) struct Lanes {
    by_topic: RefCell<BTreeMap<TopicId, Rc<Lane>>>,
    call_count: Cell<usize>,
}

#[derive(Default)]
struct Lane {
    /// A fair lock, which the first call holds.
    front: Mutex<()>,
    order: RefCell<KeyOrder>,
}

/// A call in a lane, which leaves it when dropped.
struct LaneEntry<'a> {
    api: &'a Api,
    topic: TopicId,
    lane: Rc<Lane>,
    number: u64,
    /// Empty unless the topic is ordered.
    keys: Vec<u64>,
    is_admitted: bool,
}

impl<'a> LaneEntry<'a> {
    fn new(api: &'a Api, topic: TopicId, keys: Vec<u64>) -> Self {
        let lane = api
            .lanes
            .by_topic
            .borrow_mut()
            .entry(topic)
            .or_default()
            .clone();
        let number = lane.order.borrow_mut().add(&keys);
        api.lanes.call_count.update(|count| count + 1);
        api.ctx().metrics.waiting_produces.inc();

        Self {
            api,
            topic,
            lane,
            number,
            keys,
            is_admitted: false,
        }
    }

    /// Returns `None` if the call would overtake a refused record.
    async fn wait_for_permit(&self, call: Applicant) -> Option<DiskPermit> {
        let _front = self.lane.front.lock().await;
        if self
            .lane
            .order
            .borrow()
            .would_overtake(self.number, &self.keys)
        {
            return None;
        }
        Some(self.api.ctx().disk_gate.admit(call).await)
    }
}

impl Drop for LaneEntry<'_> {
    fn drop(&mut self) {
        let lanes = &self.api.lanes;
        self.lane
            .order
            .borrow_mut()
            .remove(self.number, &self.keys, self.is_admitted);
        lanes.call_count.update(|count| count - 1);
        self.api.ctx().metrics.waiting_produces.dec();

        // The other reference is the map's.
        if Rc::strong_count(&self.lane) == 2 {
            lanes.by_topic.borrow_mut().remove(&self.topic);
        }
    }
}

/// Why a produce is not admitted, and how much later its caller is to learn that.
pub(super) struct NotAdmitted {
    fault: WireFault,
    delay_ms: u64,
}

impl From<WireFault> for NotAdmitted {
    fn from(fault: WireFault) -> Self {
        Self { fault, delay_ms: 0 }
    }
}

impl Api {
    /// Admits a produce that need not wait.
    pub(super) fn try_admit_to_disk(
        &self,
        topic: TopicId,
        request: &ParsedProduceRequest,
        patience: Patience<'_>,
    ) -> Option<DiskPermit> {
        if self.lanes.by_topic.borrow().contains_key(&topic) {
            return None;
        }

        let gate = &self.ctx().disk_gate;
        let bytes = request.disk_bytes();
        if gate.waves_through(bytes) {
            return Some(DiskPermit::default());
        }

        let now = mono_ms();
        gate.try_admit(patience.applicant(topic, bytes, now), now)
    }

    /// Waits until a produce is admitted, and notes in the request how long that took.
    pub(super) async fn wait_for_disk(
        &self,
        topic: TopicId,
        request: &mut ParsedProduceRequest,
        patience: Patience<'_>,
    ) -> Result<DiskPermit, NotAdmitted> {
        if self.lanes.call_count.get() >= CALLS_PER_CONNECTION + CALLS_WAITING_PER_CONNECTION {
            return Err(faults::node_overloaded("this connection's queue of calls").into());
        }
        let Some(topic) = self.ctx().applied_metadata().topics.get(&topic).cloned() else {
            // The shard refuses a produce to a deleted topic.
            return Ok(DiskPermit::default());
        };

        let began = mono_ms();
        if !self.has_memory_to_wait(&topic, patience) {
            return Err(self.refuse_as_overloaded(&topic, patience, began));
        }

        let _memory = self.charge_call_memory(0);
        let keys = match topic.settings.ordered {
            true => request.key_hashes(),
            false => Vec::new(),
        };
        let mut entry = LaneEntry::new(self, topic.id, keys);

        let call = patience.applicant(topic.id, request.disk_bytes(), began);
        let admitted = self.while_caller_waits(entry.wait_for_permit(call), patience, began);
        let Some(permit) = admitted.await? else {
            return Err(self.refuse_as_overloaded(&topic, patience, began));
        };
        entry.is_admitted = true;

        let waited_ms = mono_ms().since(began);
        request.waited = Duration::from_millis(waited_ms);
        request.options.timeout_ms = patience.timeout.ms().map(|ms| ms.saturating_sub(waited_ms));
        Ok(permit)
    }

    fn has_memory_to_wait(&self, topic: &Topic, patience: Patience<'_>) -> bool {
        let Some(held_bytes) = self.shard().memory.request_bytes_if_short() else {
            return true;
        };

        let log_queues_bytes = (topic.partitions.len() * QUEUE_BYTES) as u64;
        self.ctx().disk_gate.read(|admission| {
            admission.may_wait_in_shortage(topic.id, patience.timeout, held_bytes, log_queues_bytes)
        })
    }

    /// Awaits a permit. Returns `None` if the caller has gone, or would be before the write ends.
    async fn while_caller_waits(
        &self,
        admitted: impl Future<Output = Option<DiskPermit>>,
        patience: Patience<'_>,
        began: MonoMs,
    ) -> Result<Option<DiskPermit>, WireFault> {
        let gate = &self.ctx().disk_gate;
        let longest_wait_ms = gate.read(|admission| admission.longest_wait_ms(patience.timeout));

        let mut admitted = pin!(admitted);
        let mut waited_ms = 0;
        while waited_ms < longest_wait_ms {
            let pause_ms = DISK_WAIT_CHECK_INTERVAL_MS.min(longest_wait_ms - waited_ms);
            let pause = pin!(sleep(Duration::from_millis(pause_ms)));
            let first = select(admitted.as_mut(), pause).await;

            waited_ms = mono_ms().since(began);
            if waited_ms >= OVERLOADED_AFTER_MS {
                gate.note_held_up();
            }
            if waited_ms >= DISK_WAIT_UNCHECKED_MS
                && patience.socket.is_some_and(ClientSocket::has_hung_up)
            {
                break;
            }

            // The client need not wait for its timeout to go elsewhere.
            self.ctx().refuse_if_disk_hangs()?;

            if let Either::Left((permit, _)) = first {
                return Ok(permit);
            }
            if self.ctx().closing.load(Ordering::Relaxed) {
                return Err(faults::shutting_down());
            }
        }
        Ok(None)
    }

    fn refuse_as_overloaded(
        &self,
        topic: &Topic,
        patience: Patience<'_>,
        began: MonoMs,
    ) -> NotAdmitted {
        let gate = &self.ctx().disk_gate;
        gate.note_held_up();

        // Until it has the refusal, a producer may send further records of the same keys.
        let delay_ms = match topic.settings.ordered {
            true => 0,
            false => began
                .plus_ms(patience.timeout.earliest_refusal_ms())
                .since(mono_ms()),
        };
        let flow = Flow::new(topic.id, patience.timeout);
        let fault = faults::disk_overloaded(gate.read(|admission| admission.retry_after_ms(flow)));
        NotAdmitted { fault, delay_ms }
    }

    /// Returns the refusal when it is due. The caller has freed the records.
    pub(super) async fn delay_refusal(&self, refusal: NotAdmitted) -> WireFault {
        if refusal.delay_ms > 0 {
            let _memory = self.charge_call_memory(0);
            let pause = pin!(sleep(Duration::from_millis(refusal.delay_ms)));
            select(pause, pin!(self.connection.closing())).await;
        }
        refusal.fault
    }
}
