//! Counts a connection's requests and responses against its account in the memory budget.
//!
//! Invariants: a response counts until it is written, and one with a capability until the peer's
//! `Finish`. A connection has one waiter at the memory pool, however many of its calls wait.
//! Without an account nothing is counted and nothing waits.

use crate::limits::UNSENT_RESPONSES_MAX_BYTES;
use crate::rpc::ConnectionState;
use crate::rpc::memory_budget::{MemoryAccount, MemoryReservation, MemoryShare};
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use tokio::sync::Mutex;

#[derive(Debug, Default)]
pub(in crate::rpc) struct ConnectionMemoryMeter {
    account: RefCell<Option<Rc<MemoryAccount>>>,
    answers: RefCell<MemoryReservation>,
    /// The bytes of all live [`ResponseMemoryGuard`] guards: responses and capabilities held for
    /// the peer.
    kept_bytes: Cell<u64>,
    /// The size of the request that the peer is sending.
    arriving_bytes: Cell<u64>,
    progress_bytes: Cell<u64>,
    wait_order: Mutex<()>,
    /// Each wait at the memory pool holds a clone.
    waits: Rc<()>,
}

impl ConnectionState {
    /// Charges this connection's memory to an account from now on.
    pub fn charge_to(&self, account: Rc<MemoryAccount>) {
        let meter = self.memory_meter();
        meter
            .answers
            .replace(account.charge(MemoryShare::Answers, 0));
        meter.account.replace(Some(account));
        self.update_response_memory();
    }

    /// The account against which this connection's memory is counted.
    pub fn account(&self) -> Option<Rc<MemoryAccount>> {
        self.memory_meter().account.borrow().clone()
    }

    /// Counts bytes that are already allocated against the memory budget, without checking its
    /// limit.
    #[must_use]
    pub fn charge(&self, share: MemoryShare, bytes: u64) -> MemoryReservation {
        let account = self.memory_meter().account.borrow();
        account.as_ref().map_or(MemoryReservation::NONE, |account| {
            account.charge(share, bytes)
        })
    }

    fn admits(&self, share: MemoryShare, bytes: u64) -> bool {
        let account = self.memory_meter().account.borrow();
        account
            .as_ref()
            .is_none_or(|account| account.admits(share, bytes))
    }

    /// Reserves bytes in a share of the memory budget, if that share has room.
    #[must_use]
    pub fn try_reserve_memory(&self, share: MemoryShare, bytes: u64) -> Option<MemoryReservation> {
        if self.admits(share, bytes) {
            return Some(self.charge(share, bytes));
        }
        self.account()?.note_shortage(share);
        None
    }

    /// Reserves bytes in a share of the memory budget, waiting until that share has room.
    pub async fn reserve_memory(&self, share: MemoryShare, bytes: u64) -> MemoryReservation {
        if let Some(charge) = self.try_reserve_memory(share, bytes) {
            return charge;
        }
        // Boxed, so that the future of every call stays small.
        Box::pin(async {
            // The socket reader does not queue behind waiting calls, because a message that it
            // reads may free the memory they need.
            let _guard = match share {
                MemoryShare::Answers => Some(self.memory_meter().wait_order.lock().await),
                _ => None,
            };
            let _wait = self.memory_meter().waits.clone();
            while let Some(account) = self.account().filter(|_| !self.admits(share, bytes)) {
                account.wait_for_retry_signal().await;
            }
            self.charge(share, bytes)
        })
        .await
    }

    /// Whether a call or the reader waits for room in the memory budget. The connection may then
    /// not be read, and so would miss that its peer has left.
    pub fn is_waiting_for_memory(&self) -> bool {
        Rc::strong_count(&self.memory_meter().waits) > 1
    }

    /// Whether the peer has so many unread or unreleased responses that reading its requests must
    /// pause.
    pub(in crate::rpc) fn exceeds_response_memory(&self) -> bool {
        let account = self.memory_meter().account.borrow();
        account.as_ref().is_some_and(|account| {
            let pool = account.pool();
            let share = MemoryShare::Answers;
            // Calls wait for response memory at a lower threshold than reading does, so that a peer
            // can still free memory with a `Finish` message.
            let is_beyond =
                pool.used(share) > pool.limit(share) / 10 * 8 && !account.admits(share, 0);
            self.unsent_bytes() >= UNSENT_RESPONSES_MAX_BYTES
                || (is_beyond && self.held_bytes(share) > 0)
        })
    }

    /// Pauses the connection's reader while [`Self::exceeds_response_memory`] is true.
    pub(in crate::rpc) async fn wait_for_response_memory(&self) {
        self.wait_for_write_capacity(UNSENT_RESPONSES_MAX_BYTES)
            .await;
        let Some(account) = self.account().filter(|_| self.exceeds_response_memory()) else {
            return;
        };
        account.note_shortage(MemoryShare::Answers);
        let _wait = self.memory_meter().waits.clone();
        while self.exceeds_response_memory() && !self.has_ended() {
            account.wait_for_retry_signal().await;
        }
    }

    /// The bytes of a memory share that only the peer can free, by reading responses or completing
    /// its request.
    pub fn held_bytes(&self, share: MemoryShare) -> u64 {
        let meter = self.memory_meter();
        match share {
            MemoryShare::Requests => meter.arriving_bytes.get(),
            MemoryShare::Answers => self.unsent_bytes().max(meter.kept_bytes.get()),
            MemoryShare::Connections | MemoryShare::Polls => 0,
        }
    }

    /// Says how large the request is that the peer is sending; 0 when it has arrived.
    pub fn set_incoming_request_bytes(&self, bytes: u64) {
        self.memory_meter().arriving_bytes.set(bytes);
    }

    /// A byte counter that grows when the peer sends, reads or releases anything; it reveals a
    /// stalled peer.
    pub fn progress_bytes(&self) -> u64 {
        self.memory_meter().progress_bytes.get()
    }

    pub(in crate::rpc) fn add_progress_bytes(&self, bytes: u64) {
        self.memory_meter().progress_bytes.update(|sum| sum + bytes);
    }

    /// Charges the connection for a response or capability that is held for the peer, until the
    /// guard is dropped.
    pub(in crate::rpc) fn hold_response_memory(&self, bytes: u64) -> ResponseMemoryGuard {
        self.memory_meter().kept_bytes.update(|sum| sum + bytes);
        self.update_response_memory();
        ResponseMemoryGuard(self.clone(), bytes)
    }

    pub(in crate::rpc) fn update_response_memory(&self) {
        let bytes = self.held_bytes(MemoryShare::Answers);
        self.memory_meter().answers.borrow_mut().resize(bytes);
    }
}

/// A guard that counts bytes as a connection's response memory until it is dropped.
pub(in crate::rpc) struct ResponseMemoryGuard(ConnectionState, u64);

impl Drop for ResponseMemoryGuard {
    fn drop(&mut self) {
        let Self(line, bytes) = &*self;
        line.memory_meter().kept_bytes.update(|sum| sum - bytes);
        line.add_progress_bytes(*bytes);
        line.update_response_memory();
    }
}
