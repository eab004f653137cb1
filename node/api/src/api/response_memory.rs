//! The memory that one call has reserved for its response.
//!
//! Calls that wait for memory while they hold some can fill a share between them, and then none
//! ever goes on. So no function hands out a reservation that it has waited for. A call has one
//! place for it, which is emptied before every wait, and otherwise lasts until the response is
//! queued and its connection counts it.
//!
//! Invariants: a call that waits for memory or for a permit holds no memory for responses. It may
//! hold its request, since a request never waits for memory while its call holds any.
#![allow(
    clippy::disallowed_methods,
    reason = "this is where calls wait for memory"
)]

use narad_wire::rpc::{ConnectionState, MemoryReservation, MemoryShare};
use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;

/// One call's reservation. Clones share it, so a task that outlives its call can keep it alive.
#[derive(Clone, Default)]
pub(crate) struct ResponseMemory(Rc<RefCell<MemoryReservation>>);

/// Gives a call's memory back when it is dropped.
pub(super) struct ReleaseOnDrop(ResponseMemory);

impl Drop for ReleaseOnDrop {
    fn drop(&mut self) {
        self.0.release();
    }
}

impl ResponseMemory {
    /// Makes the call hold at least `bytes` in all. Whatever the call has built so far is not
    /// counted while this waits, so reserve for the whole response before building any of it.
    pub(crate) async fn reserve(&self, connection: &ConnectionState, bytes: u64) {
        if self.0.borrow().bytes() >= bytes {
            return;
        }

        self.release();
        let reservation = connection.reserve_memory(MemoryShare::Answers, bytes).await;
        self.0.replace(reservation);
    }

    /// Waits until the connection's user is within its part of the memory for responses.
    pub(super) async fn wait_for_room(&self, connection: &ConnectionState) {
        let room = connection.reserve_memory(MemoryShare::Answers, 0);
        drop(self.release_if_waiting(room).await);
    }

    /// Reserves memory for the call's request, which comes before its response.
    pub(crate) async fn reserve_for_request(
        &self,
        connection: &ConnectionState,
        bytes: u64,
    ) -> MemoryReservation {
        let reservation = connection.reserve_memory(MemoryShare::Requests, bytes);
        self.release_if_waiting(reservation).await
    }

    /// Awaits something that other calls may hold while they wait for memory, such as a permit.
    pub(super) async fn release_if_waiting<T>(&self, wait: impl Future<Output = T>) -> T {
        let mut wait = pin!(wait);
        poll_fn(|cx| {
            let polled = wait.as_mut().poll(cx);
            if polled.is_pending() {
                self.release();
            }
            polled
        })
        .await
    }

    pub(super) fn release(&self) {
        self.0.take();
    }

    pub(super) fn release_on_drop(&self) -> ReleaseOnDrop {
        ReleaseOnDrop(self.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use narad_core::budget::{MemoryShares, min_memory_budget_bytes};
    use narad_wire::rpc::{MemoryAccount, Pool};

    /// A connection of the smallest node, and a call that holds a tenth of its share for responses.
    fn call_with_memory() -> (Rc<Pool>, ConnectionState, ResponseMemory) {
        let pool = Pool::new(MemoryShares::from_budget(min_memory_budget_bytes(1), 1));
        let connection = ConnectionState::default();
        connection.charge_to(MemoryAccount::new(&pool));

        let memory = ResponseMemory::default();
        let reserving = memory.reserve(&connection, pool.limit(MemoryShare::Answers) / 10);
        reserving.now_or_never().expect("the share is empty");
        (pool, connection, memory)
    }

    #[test]
    fn a_call_that_waits_for_more_holds_nothing() {
        let (pool, connection, memory) = call_with_memory();
        let half_bytes = pool.limit(MemoryShare::Answers) / 2;
        let _other_call = connection.charge(MemoryShare::Answers, half_bytes);

        let mut reserving = pin!(memory.reserve(&connection, half_bytes));

        assert!(reserving.as_mut().now_or_never().is_none());
        assert_eq!(pool.used(MemoryShare::Answers), half_bytes);
    }

    #[test]
    fn a_call_keeps_its_memory_unless_it_has_to_wait() {
        let (pool, _, memory) = call_with_memory();

        let granted = memory.release_if_waiting(std::future::ready(()));
        assert!(granted.now_or_never().is_some() && pool.used(MemoryShare::Answers) > 0);

        let awaited = memory.release_if_waiting(std::future::pending::<()>());
        assert!(awaited.now_or_never().is_none() && pool.used(MemoryShare::Answers) == 0);
    }
}
