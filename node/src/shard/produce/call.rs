//! The outcomes of one produce call while its records are on their way.
//!
//! Invariants: every task that writes some of a call's records holds a reference to the call, and the last holder's
//! drop answers it. So a call waits only for its own partitions, and its memory stays charged until its writes end,
//! also after a cancellation.

use super::request::Terms;
use crate::faults;
use crate::metrics::ProduceOutcome;
use crate::shard::Shard;
use crate::shard::placed::Placed;
use crate::turns::Unsynced;
use narad_core::meta::Topic;
use narad_storage::Batch;
use narad_wire::error::WireFault;
use narad_wire::rpc::Charge;
use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;
use tokio::sync::oneshot;

/// Held by a produce call until its writes end: its memory charge, its unsynced bytes, and a guard that delays
/// shutdown.
pub(crate) type Reservation = (Charge, Option<Unsynced>, Rc<()>);

/// The data for a produce call's metrics, which are recorded when the call ends.
pub(super) struct Metered {
    pub(super) shard: Rc<Shard>,
    pub(super) began: Instant,
    pub(super) sizes: Vec<usize>,
    pub(super) _reservation: Reservation,
}

pub(super) struct Call {
    pub(super) topic: Arc<Topic>,
    pub(super) terms: Terms,
    outcomes: RefCell<Vec<Option<Placed>>>,
    answer: Option<oneshot::Sender<Vec<Placed>>>,
    metered: Option<Metered>,
}

impl Call {
    /// Creates the call, and a future that resolves to the outcome of each record.
    pub(super) fn begin(
        topic: Arc<Topic>,
        terms: Terms,
        records: usize,
        metered: Option<Metered>,
    ) -> (Rc<Self>, impl Future<Output = Vec<Placed>>) {
        let (answer, answered) = oneshot::channel();
        let call = Self {
            topic,
            terms,
            outcomes: RefCell::new(vec![None; records]),
            answer: Some(answer),
            metered,
        };
        (Rc::new(call), async {
            answered.await.expect("a call answers when it is dropped")
        })
    }

    /// Notes the outcome of the record at this index in the call.
    pub(super) fn set(&self, index: usize, outcome: Placed) {
        self.outcomes.borrow_mut()[index] = Some(outcome);
    }

    pub(super) fn refuse(&self, index: usize, fault: WireFault) {
        self.set(index, Placed::Refused(fault.into()));
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        let missing =
            || Placed::Refused(faults::internal("produce", "a record has no outcome").into());
        let outcomes = self.outcomes.take().into_iter();
        let placed: Vec<_> = outcomes.map(|one| one.unwrap_or_else(missing)).collect();
        if let Some(metered) = &self.metered {
            metered.count(&placed);
        }
        let _ = self.answer.take().map(|answer| answer.send(placed));
    }
}

impl Metered {
    fn count(&self, placed: &[Placed]) {
        let ctx = &self.shard.ctx;
        let kind = |one: &Placed| match one {
            Placed::Committed { .. } => ProduceOutcome::Committed,
            Placed::Accepted => ProduceOutcome::Accepted,
            Placed::Refused(_) => ProduceOutcome::Refused,
        };
        for run in placed.chunk_by(|one, next| kind(one) == kind(next)) {
            ctx.metrics.produced(kind(&run[0]), run.len() as u64);
        }
        let stored = placed.iter().zip(&self.sizes);
        let stored = stored.filter(|(one, _)| !matches!(one, Placed::Refused(_)));
        let (bytes, took) = (stored.map(|(_, bytes)| *bytes as u64), self.began.elapsed());
        ctx.metrics.produced_bytes.inc_by(bytes.sum());
        ctx.metrics.produce_seconds.observe(took);
        let us = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        ctx.pace.foreground.record(us);
    }
}

/// Validated records of a produce call that are not routed to a partition yet.
pub(super) struct Admitted {
    pub(super) call: Rc<Call>,
    pub(super) batch: Batch,
    /// The index of each record in the call; `None` if the batch has them all.
    pub(super) indexes: Option<Vec<usize>>,
}
