//! Batches a topic's concurrent produce calls into steps: groups of calls that share log frames.
//!
//! A call of 100 keys has one or two records for each partition, and each log would write a few KiB
//! at a time. So such calls also wait for the frames in flight, but no longer than
//! [`PRODUCE_BATCHING_WAIT_MS`].
//!
//! Invariants: calls keep their order; a step has at most one call beyond [`APPEND_SPLIT_BYTES`] or
//! [`BATCH_MAX_RECORDS`].

use super::call::ValidatedRecords;
use crate::limits::{APPEND_SPLIT_BYTES, PRODUCE_BATCHING_WAIT_MS};
use crate::sleep_ms;
use futures::future::select;
use narad_wire::limits::BATCH_MAX_RECORDS;
use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::rc::Rc;
use tokio::sync::Notify;

/// How soon a batch of produce calls is written, from the least to the most urgent.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Start {
    AfterFramesInFlight,
    AfterTurn,
    Now,
}

#[derive(Default)]
struct Step {
    calls: Vec<ValidatedRecords>,
    records: usize,
    bytes: usize,
    start: Option<Start>,
}

/// Batches the produce calls for one topic on one shard.
#[derive(Default)]
pub(super) struct ProduceBatcher {
    next: RefCell<Step>,
    started: Cell<u64>,
    in_flight: Cell<usize>,
    landed: Notify,
}

impl ProduceBatcher {
    /// Adds a produce call to the next batch. If that makes the batch start sooner, returns a
    /// future for its calls, which yields none if a later future has taken them.
    pub(super) fn add_call(
        self: &Rc<Self>,
        call: ValidatedRecords,
        scatters: bool,
    ) -> Option<impl Future<Output = Vec<ValidatedRecords>> + use<>> {
        let mut next = self.next.borrow_mut();
        next.records += call.batch.len();
        next.bytes += call.batch.bytes();
        next.calls.push(call);
        let start = if next.bytes >= APPEND_SPLIT_BYTES || next.records >= BATCH_MAX_RECORDS {
            Start::Now
        } else if scatters && self.in_flight.get() > 0 {
            Start::AfterFramesInFlight
        } else {
            Start::AfterTurn
        };
        (next.start < Some(start)).then(|| {
            next.start = Some(start);
            self.clone().take(start, self.started.get())
        })
    }

    async fn take(self: Rc<Self>, start: Start, number: u64) -> Vec<ValidatedRecords> {
        match start {
            Start::Now => {}
            Start::AfterTurn => glommio::executor().yield_now().await,
            Start::AfterFramesInFlight => {
                select(
                    pin!(self.landed.notified()),
                    pin!(sleep_ms(PRODUCE_BATCHING_WAIT_MS)),
                )
                .await;
            }
        }
        if self.started.get() != number {
            return Vec::new();
        }
        self.started.set(number + 1);
        self.next.take().calls
    }

    /// Counts a frame as in flight while it is appended.
    pub(super) async fn track_in_flight<T>(&self, append: impl Future<Output = T>) -> T {
        self.in_flight.update(|frames| frames + 1);
        let appended = append.await;
        self.in_flight.update(|frames| frames - 1);
        if self.in_flight.get() == 0 {
            self.landed.notify_waiters();
        }
        appended
    }
}
