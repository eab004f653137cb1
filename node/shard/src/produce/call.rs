//! The outcomes of one produce call while its records are on their way.
//!
//! Invariants: every task that writes some of a call's records holds a reference to the call, and
//! the last holder's drop answers it. So a call waits only for its own partitions, and its memory
//! stays charged until its writes end, also after a cancellation.

use super::request::ProduceCallOptions;
use crate::Shard;
use crate::placed::ProducedRecordOutcome;
use narad_base::disk_gate::DiskPermit;
use narad_base::fair_scheduling::UnsyncedBytesGuard;
use narad_base::faults;
use narad_base::metrics::ProduceOutcome;
use narad_core::meta::Topic;
use narad_core::overload::WriteKind;
use narad_storage::Batch;
use narad_wire::error::WireFault;
use narad_wire::rpc::MemoryReservation;
use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// Held by a produce call until its writes end: its memory charge, its unsynced bytes, and a guard
/// that delays shutdown.
pub(crate) type ProduceResourceGuards = (MemoryReservation, Option<UnsyncedBytesGuard>, Rc<()>);

/// The data for a produce call's metrics, which are recorded when the call ends.
pub(super) struct ProduceCallMetrics {
    pub(super) shard: Rc<Shard>,
    pub(super) began: Instant,
    pub(super) waited: Duration,
    pub(super) disk_permit: RefCell<DiskPermit>,
    pub(super) sizes: Vec<usize>,
    pub(super) _reservation: ProduceResourceGuards,
}

pub(super) struct PendingProduce {
    pub(super) topic: Arc<Topic>,
    pub(super) options: ProduceCallOptions,
    outcomes: RefCell<Vec<Option<ProducedRecordOutcome>>>,
    answer: Option<oneshot::Sender<Vec<ProducedRecordOutcome>>>,
    metered: Option<ProduceCallMetrics>,
}

impl PendingProduce {
    /// Creates a pending produce call, and a future that resolves to the outcome of each record.
    pub(super) fn begin(
        topic: Arc<Topic>,
        options: ProduceCallOptions,
        records: usize,
        metered: Option<ProduceCallMetrics>,
    ) -> (Rc<Self>, impl Future<Output = Vec<ProducedRecordOutcome>>) {
        let (answer, answered) = oneshot::channel();
        let call = Self {
            topic,
            options,
            outcomes: RefCell::new(vec![None; records]),
            answer: Some(answer),
            metered,
        };
        (Rc::new(call), async {
            answered.await.expect("a call answers when it is dropped")
        })
    }

    /// Only a producer's call is metered.
    pub(super) const fn write_kind(&self) -> WriteKind {
        match self.metered {
            Some(_) => WriteKind::New,
            None => WriteKind::Confirmed,
        }
    }

    /// How much longer the producer waits, if that is known.
    pub(super) fn time_left_ms(&self) -> Option<u64> {
        let timeout_ms = self.options.timeout_ms?;
        let elapsed = self.metered.as_ref()?.began.elapsed();
        Some(timeout_ms.saturating_sub(elapsed.as_millis() as u64))
    }

    /// Notes that the call's writes on this node have begun.
    pub(super) fn note_placed(&self) {
        if let Some(metered) = &self.metered {
            metered.disk_permit.borrow_mut().hand_over_to_writes();
        }
    }

    /// Sets the outcome of the record at this index in the produce call.
    pub(super) fn set_record_outcome(&self, index: usize, outcome: ProducedRecordOutcome) {
        self.outcomes.borrow_mut()[index] = Some(outcome);
    }

    pub(super) fn refuse_record(&self, index: usize, fault: WireFault) {
        self.set_record_outcome(index, ProducedRecordOutcome::Refused(fault.into()));
    }
}

impl Drop for PendingProduce {
    fn drop(&mut self) {
        let missing = || {
            ProducedRecordOutcome::Refused(
                faults::internal("produce", "a record has no outcome").into(),
            )
        };
        let outcomes = self.outcomes.take().into_iter();
        let placed: Vec<_> = outcomes
            .map(|outcome| outcome.unwrap_or_else(missing))
            .collect();
        if let Some(metered) = &self.metered {
            metered.count(&placed);
        }
        let _ = self.answer.take().map(|answer| answer.send(placed));
    }
}

impl ProduceCallMetrics {
    fn count(&self, placed: &[ProducedRecordOutcome]) {
        let ctx = &self.shard.ctx;
        let kind = |outcome: &ProducedRecordOutcome| match outcome {
            ProducedRecordOutcome::Committed { .. } => ProduceOutcome::Committed,
            ProducedRecordOutcome::Accepted => ProduceOutcome::Accepted,
            ProducedRecordOutcome::Refused(_) => ProduceOutcome::Refused,
        };
        for run in placed.chunk_by(|outcome, next| kind(outcome) == kind(next)) {
            ctx.metrics.count_produced(kind(&run[0]), run.len() as u64);
        }
        let stored = placed.iter().zip(&self.sizes);
        let stored =
            stored.filter(|(outcome, _)| !matches!(outcome, ProducedRecordOutcome::Refused(_)));
        let bytes = stored.map(|(_, bytes)| *bytes as u64);
        let took = self.began.elapsed();
        ctx.metrics.produced_bytes.inc_by(bytes.sum());
        ctx.metrics.produce_seconds.observe(self.waited + took);
        let us = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        ctx.pace.foreground.record(us);
    }
}

/// Validated records of a produce call that are not routed to a partition yet.
pub(super) struct ValidatedRecords {
    pub(super) call: Rc<PendingProduce>,
    pub(super) batch: Batch,
    /// Each record's index in the produce call; `None` if the batch has all of the call's records.
    pub(super) indexes: Option<Vec<usize>>,
}
