//! Produces for a caller that has a deadline, and that may be dropped before it.
//!
//! Invariants: calls enter the queues in the order in which they began. A record that is unsent
//! when its call ends is never sent, and its error is no unknown outcome.

use super::ticket::Ticket;
use super::{Producer, Receipt, Shared};
use crate::client::model::Stored;
use crate::convert::Record;
use crate::error::{ErrorCode, WireError, WireFault};
use crate::limits;
use crate::runtime::Runtime;
use futures::future::select;
use std::pin::pin;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::task::coop::unconstrained;

/// Withdrawn records are swept out of the queues when they fill this part of the buffer. A sweep
/// visits every record, so one for each withdrawal would take quadratic time.
const SWEPT_PART: usize = 16;

enum Progress {
    Queued {
        receipt: Receipt,
        ticket: Rc<Ticket>,
        cost_bytes: usize,
    },
    Ended(Result<Stored, WireError>),
}

/// The records of one call, in order. Dropping it withdraws those that have no result.
struct OpenCall<'a, R: Runtime> {
    shared: &'a Shared<R>,
    records: Vec<Progress>,
}

impl<R: Runtime> Drop for OpenCall<'_, R> {
    fn drop(&mut self) {
        let shared = self.shared;
        for progress in &self.records {
            if let Progress::Queued {
                ticket, cost_bytes, ..
            } = progress
            {
                ticket.is_withdrawn.set(true);
                shared.withdrawn_bytes.update(|bytes| bytes + cost_bytes);
            }
        }

        if shared.withdrawn_bytes.get() >= shared.options.pending_bytes / SWEPT_PART {
            shared.sweep_withdrawn();
        }
    }
}

impl<R: Runtime> Shared<R> {
    /// Frees the buffer of withdrawn records. Behind a batch that waits for a dead owner, they
    /// would keep the records of healthy partitions out.
    fn sweep_withdrawn(&self) {
        self.withdrawn_bytes.set(0);

        for queue in self.queues.borrow_mut().values_mut() {
            for pending in std::mem::take(&mut queue.waiting) {
                if pending.is_withdrawn() {
                    queue.bytes -= pending.record.bytes();
                    self.pending.update(|count| count - 1);
                } else {
                    queue.waiting.push_back(pending);
                }
            }
        }
        self.settled.notify_waiters();
    }

    /// The error of a record whose call has run out of time.
    fn late_error(&self, ticket: Option<&Ticket>, give_up: Duration) -> WireError {
        if ticket.is_some_and(|ticket| ticket.is_in_flight.get()) {
            return WireError::timeout(give_up);
        }
        if let Some(error) = ticket.and_then(|ticket| ticket.error.take()) {
            return Rc::unwrap_or_clone(error);
        }
        if let Some(error) = self.locator.client().nodes().outage() {
            return error;
        }

        let message = format!("the record was not sent within {} ms", give_up.as_millis());
        WireFault::new(ErrorCode::Busy, message)
            .hint("the nodes are slow or away; send it again later")
            .into()
    }
}

impl<R: Runtime> Producer<R> {
    /// Stores records, and returns a result for each, in order. It ends when `give_up` has passed
    /// since `began`, whatever the producer's options say.
    ///
    /// A record that is unsent at that time, or when this future is dropped, is never sent. One
    /// that was sent may still be stored; see [`WireError::outcome_unknown`].
    pub async fn produce_within(
        &self,
        records: Vec<Record>,
        began: Instant,
        give_up: Duration,
    ) -> Vec<Result<Stored, WireError>> {
        let shared = &*self.shared;
        let count = records.len();
        let give_up = give_up.min(Duration::from_millis(limits::GIVE_UP_MAX_MS));
        let deadline = began + give_up;
        let mut call = OpenCall {
            shared,
            records: Vec::with_capacity(count),
        };

        let time_left = deadline.saturating_duration_since(Instant::now());
        if !time_left.is_zero() {
            let storing = pin!(self.store(records, deadline, &mut call.records));
            select(storing, shared.locator.client().runtime().sleep(time_left)).await;
        }

        let mut results = Vec::with_capacity(count);
        for progress in &mut call.records {
            results.push(match progress {
                Progress::Ended(result) => result.clone(),
                Progress::Queued {
                    receipt, ticket, ..
                } => match receipt.0.try_recv() {
                    Ok(Some(result)) => result,
                    Ok(None) | Err(_) => Err(shared.late_error(Some(ticket), give_up)),
                },
            });
        }
        results.resize_with(count, || Err(shared.late_error(None, give_up)));
        results
    }

    async fn store(&self, records: Vec<Record>, deadline: Instant, call: &mut Vec<Progress>) {
        for record in records {
            // Without this lock, a record that needs no wait would pass those that still wait for
            // a lookup. tokio's budget must not keep a caller from taking its place in the line.
            let _place = unconstrained(self.shared.entrance.lock()).await;

            let ticket = Ticket::new(deadline);
            let cost_bytes = record.bytes() + limits::RECORD_COST_BYTES;
            call.push(match self.admit(record, None, Some(ticket.clone())).await {
                Ok(receipt) => Progress::Queued {
                    receipt,
                    ticket,
                    cost_bytes,
                },
                Err(error) => Progress::Ended(Err(error)),
            });
        }

        for progress in call {
            if let Progress::Queued { receipt, .. } = progress {
                *progress = Progress::Ended(receipt.await);
            }
        }
    }
}
