//! Admission control for the calls of one connection.
//!
//! Invariants: a bounded number of calls wait for a permit, in arrival order; parked consumers have
//! a separate bound, so they never keep other calls out; a large answer is counted before its data
//! is read, or all running calls would pass the check at once.

use crate::limits::{
    CALLS_WAITING_PER_CONNECTION, CONNECTION_UNSENT_MAX_BYTES, LIST_RESPONSE_BASE_BYTES,
    LONG_POLLS_PER_CONNECTION, RESPONSES_IN_PROGRESS_MAX_BYTES,
};
use narad_base::faults;
use narad_core::budget::MEMORY_PER_LONG_POLL_BYTES;
use narad_core::defaults::RECORD_MAX_BYTES;
use narad_shard::limits::CALLS_PER_CONNECTION;
use narad_wire::error::WireFault;
use narad_wire::limits::READ_MAX_BYTES;
use narad_wire::rpc::{ConnectionState, MemoryReservation, MemoryShare};
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Most topics for which a connection remembers having produced. A connection with more is not
/// short-lived.
const TOPICS_MAX: usize = 16;

/// Limits the concurrent calls, long polls and response memory of one connection.
#[derive(Clone)]
pub(crate) struct CallLimiter {
    calls: Arc<Semaphore>,
    parked: Arc<Semaphore>,
    waiting: Rc<Cell<usize>>,
    /// A byte budget for each kind of [`LargeResponseKind`].
    answer_budgets: Rc<[Arc<Semaphore>; 3]>,
    topics: Rc<RefCell<Vec<String>>>,
}

/// The kinds of answers that may be large. Each has its own budget, so that a kind which waits for
/// a silent node blocks no other.
#[derive(Clone, Copy)]
pub(crate) enum LargeResponseKind {
    Leases { max_bytes: usize },
    Replay { max_bytes: usize },
    List,
}

impl LargeResponseKind {
    /// The size of the largest such response.
    fn max_bytes(self) -> usize {
        match self {
            // The first record is sent whatever its size.
            Self::Leases { max_bytes } | Self::Replay { max_bytes } => {
                max_bytes.clamp(RECORD_MAX_BYTES as usize, READ_MAX_BYTES)
            }
            Self::List => READ_MAX_BYTES,
        }
    }

    /// What is reserved before anything is read. A long list reserves anew once its size is known.
    pub(crate) fn reserved_bytes(self) -> u64 {
        match self {
            Self::Leases { .. } | Self::Replay { .. } => self.max_bytes() as u64,
            Self::List => LIST_RESPONSE_BASE_BYTES,
        }
    }
}

/// A permit held by a running call, a waiting long poll or a response under construction.
pub(crate) struct CallAdmissionPermit {
    _permit: OwnedSemaphorePermit,
    _charge: MemoryReservation,
}

struct WaiterGuard(Rc<Cell<usize>>);

impl Drop for WaiterGuard {
    fn drop(&mut self) {
        self.0.set(self.0.get() - 1);
    }
}

impl CallLimiter {
    pub(crate) fn new() -> Self {
        Self {
            calls: Arc::new(Semaphore::new(CALLS_PER_CONNECTION)),
            parked: Arc::new(Semaphore::new(LONG_POLLS_PER_CONNECTION)),
            waiting: Rc::new(Cell::new(0)),
            answer_budgets: Rc::new(
                [(); 3].map(|()| Arc::new(Semaphore::new(RESPONSES_IN_PROGRESS_MAX_BYTES))),
            ),
            topics: Rc::default(),
        }
    }

    /// Whether this is the connection's first produce to the topic.
    pub(crate) fn is_first_produce_to(&self, topic: &str) -> bool {
        let mut topics = self.topics.borrow_mut();
        let is_new = topics.len() < TOPICS_MAX && topics.iter().all(|known| known != topic);
        if is_new {
            topics.push(topic.into());
        }
        is_new
    }

    /// Waits for a permit to run a call.
    ///
    /// # Errors
    /// `busy` when too many calls of this connection wait already.
    pub(crate) async fn acquire_call_permit(&self) -> Result<CallAdmissionPermit, WireFault> {
        let permit = match self.calls.clone().try_acquire_owned() {
            Ok(permit) if self.waiting.get() == 0 => permit,
            free => self.wait_in_line(free.ok()).await?,
        };

        Ok(CallAdmissionPermit {
            _permit: permit,
            _charge: MemoryReservation::NONE,
        })
    }

    async fn wait_in_line(
        &self,
        free_permit: Option<OwnedSemaphorePermit>,
    ) -> Result<OwnedSemaphorePermit, WireFault> {
        if free_permit.is_none() && self.waiting.get() >= CALLS_WAITING_PER_CONNECTION {
            return Err(faults::node_overloaded("this connection's queue of calls"));
        }
        self.waiting.update(|count| count + 1);
        let _waiting = WaiterGuard(self.waiting.clone());

        let Some(permit) = free_permit else {
            let acquired = self.calls.clone().acquire_owned().await;
            return acquired.map_err(|_| faults::shutting_down());
        };

        // The earlier calls have their permits and are woken, but have not run yet. A connection
        // resumes its calls in the order in which they were woken, so this one comes after them.
        glommio::executor().yield_now().await;
        Ok(permit)
    }

    /// Waits until the answer fits its budget and the peer has read most of the earlier answers.
    pub(crate) async fn acquire_response_permit(
        &self,
        response_kind: LargeResponseKind,
        connection: &ConnectionState,
    ) -> Result<CallAdmissionPermit, WireFault> {
        let budget_index = match response_kind {
            LargeResponseKind::Leases { .. } => 0,
            LargeResponseKind::Replay { .. } => 1,
            LargeResponseKind::List => 2,
        };
        let bytes = response_kind.max_bytes();

        let budget = self.answer_budgets[budget_index].clone();
        let permit = budget
            .acquire_many_owned(u32::try_from(bytes).expect("within the bound"))
            .await
            .map_err(|_| faults::shutting_down())?;

        connection
            .wait_for_write_capacity(CONNECTION_UNSENT_MAX_BYTES)
            .await;

        Ok(CallAdmissionPermit {
            _permit: permit,
            _charge: MemoryReservation::NONE,
        })
    }

    /// Takes a permit for a long poll.
    ///
    /// # Errors
    /// `busy` when too many are parked already.
    pub(crate) fn acquire_poll_permit(
        &self,
        connection: &ConnectionState,
    ) -> Result<CallAdmissionPermit, WireFault> {
        let permit =
            self.parked.clone().try_acquire_owned().map_err(|_| {
                faults::node_overloaded("this connection's number of parked consumers")
            })?;
        let charge = connection.try_reserve_memory(MemoryShare::Polls, MEMORY_PER_LONG_POLL_BYTES);
        Ok(CallAdmissionPermit {
            _permit: permit,
            _charge: charge.ok_or_else(|| {
                faults::node_overloaded("the caller's share of this node's long polls")
            })?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[test]
    fn large_answers_count_before_they_are_read_and_each_kind_apart() {
        let gate = CallLimiter::new();
        let connection = ConnectionState::default();
        let reserve = |answer| {
            gate.acquire_response_permit(answer, &connection)
                .now_or_never()
        };
        let all = |answer| {
            std::iter::from_fn(|| reserve(answer))
                .take(1_000)
                .collect::<Vec<_>>()
        };

        let largest = LargeResponseKind::Replay {
            max_bytes: usize::MAX,
        };
        let mut replays = all(largest);
        assert_eq!(
            replays.len() * READ_MAX_BYTES,
            RESPONSES_IN_PROGRESS_MAX_BYTES
        );

        let leases = all(LargeResponseKind::Leases { max_bytes: 1 }).len();
        assert_eq!(
            leases * RECORD_MAX_BYTES as usize,
            RESPONSES_IN_PROGRESS_MAX_BYTES
        );
        assert_eq!(all(LargeResponseKind::List).len(), replays.len());

        replays.pop();
        assert!(reserve(largest).is_some());

        connection.add_unsent_bytes(CONNECTION_UNSENT_MAX_BYTES);
        assert!(reserve(largest).is_none() && reserve(LargeResponseKind::List).is_none());
    }

    #[test]
    fn a_new_call_does_not_overtake_one_that_has_just_got_its_permit() {
        let gate = CallLimiter::new();
        let take_now = || gate.acquire_call_permit().now_or_never();
        let running = Vec::from_iter(std::iter::from_fn(take_now));
        let mut earlier = Box::pin(gate.acquire_call_permit());
        assert!(earlier.as_mut().now_or_never().is_none());

        drop(running);

        let mut later = Box::pin(gate.acquire_call_permit());
        assert!(later.as_mut().now_or_never().is_none());
        assert!(earlier.now_or_never().is_some() && later.now_or_never().is_some());
    }

    #[test]
    fn calls_wait_in_order_and_are_refused_beyond_the_bound() {
        let gate = CallLimiter::new();
        let mut running: Vec<CallAdmissionPermit> = (0..CALLS_PER_CONNECTION)
            .map(|_| {
                gate.acquire_call_permit()
                    .now_or_never()
                    .expect("no wait")
                    .expect("a permit")
            })
            .collect();
        let mut first = Box::pin(gate.acquire_call_permit());
        let mut second = Box::pin(gate.acquire_call_permit());
        assert!(first.as_mut().now_or_never().is_none());
        assert!(second.as_mut().now_or_never().is_none());
        running.pop();
        let _first = first.as_mut().now_or_never().expect("the freed permit");
        assert!(second.as_mut().now_or_never().is_none());

        let waiting: Vec<_> = (1..CALLS_WAITING_PER_CONNECTION)
            .map(|_| {
                let mut call = Box::pin(gate.acquire_call_permit());
                assert!(call.as_mut().now_or_never().is_none());
                call
            })
            .collect();
        let refused = gate
            .acquire_call_permit()
            .now_or_never()
            .expect("an answer at once");
        assert!(refused.is_err());
        // Cancelled calls leave the queue.
        drop(waiting);
        assert!(gate.acquire_call_permit().now_or_never().is_none());
        // Parked consumers are counted separately.
        assert!(
            gate.acquire_poll_permit(&ConnectionState::default())
                .is_ok()
        );
    }
}
