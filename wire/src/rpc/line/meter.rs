//! Counts a connection's requests and responses against its account in the memory budget.
//!
//! Invariants: a response counts until it is written, and one with a capability until the peer's `Finish`. A
//! connection has one waiter at the memory pool, however many of its calls wait. Without an account nothing is counted
//! and nothing waits.

use crate::limits::OWED_MAX_BYTES;
use crate::rpc::Line;
use crate::rpc::share::{Account, Charge, Share};
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use tokio::sync::Mutex;

#[derive(Debug, Default)]
pub(in crate::rpc) struct Meter {
    account: RefCell<Option<Rc<Account>>>,
    answers: RefCell<Charge>,
    /// The bytes of all live [`Kept`] guards: responses and capabilities held for the peer.
    kept_bytes: Cell<u64>,
    /// The size of the request that the peer is sending.
    arriving_bytes: Cell<u64>,
    progress_bytes: Cell<u64>,
    turn: Mutex<()>,
}

impl Line {
    /// Charges this connection's memory to an account from now on.
    pub fn charge_to(&self, account: Rc<Account>) {
        let meter = self.meter();
        meter.answers.replace(account.charge(Share::Answers, 0));
        meter.account.replace(Some(account));
        self.count_answers();
    }

    /// The account against which this connection's memory is counted.
    #[must_use]
    pub fn account(&self) -> Option<Rc<Account>> {
        self.meter().account.borrow().clone()
    }

    /// Counts bytes that are already allocated against the memory budget, without checking its limit.
    #[must_use]
    pub fn charge(&self, share: Share, bytes: u64) -> Charge {
        let account = self.meter().account.borrow();
        account
            .as_ref()
            .map_or(Charge::NONE, |account| account.charge(share, bytes))
    }

    fn admits(&self, share: Share, bytes: u64) -> bool {
        let account = self.meter().account.borrow();
        account
            .as_ref()
            .is_none_or(|account| account.admits(share, bytes))
    }

    /// Reserves bytes in a share of the memory budget, if that share has room.
    #[must_use]
    pub fn try_take(&self, share: Share, bytes: u64) -> Option<Charge> {
        if self.admits(share, bytes) {
            return Some(self.charge(share, bytes));
        }
        self.account()?.note_shortage(share);
        None
    }

    /// Reserves bytes in a share of the memory budget, waiting until that share has room.
    pub async fn take(&self, share: Share, bytes: u64) -> Charge {
        if let Some(charge) = self.try_take(share, bytes) {
            return charge;
        }
        // Boxed, so that the future of every call stays small.
        Box::pin(async {
            // The socket reader does not queue behind waiting calls, because a message that it reads may free the
            // memory they need.
            let _turn = match share {
                Share::Answers => Some(self.meter().turn.lock().await),
                _ => None,
            };
            while let Some(account) = self.account().filter(|_| !self.admits(share, bytes)) {
                account.until_retry().await;
            }
            self.charge(share, bytes)
        })
        .await
    }

    /// Whether the peer has so many unread or unreleased responses that reading its requests must pause.
    pub(in crate::rpc) fn is_overdrawn(&self) -> bool {
        let account = self.meter().account.borrow();
        account.as_ref().is_some_and(|account| {
            let (pool, share) = (account.pool(), Share::Answers);
            // Calls are held back at a lower threshold, so a peer that keeps up can still send its `Finish`.
            let is_beyond =
                pool.used(share) > pool.limit(share) / 10 * 8 && !account.admits(share, 0);
            self.owed() >= OWED_MAX_BYTES || (is_beyond && self.held_bytes(share) > 0)
        })
    }

    /// Waits while [`Self::is_overdrawn`] holds.
    pub(in crate::rpc) async fn until_readable(&self) {
        self.room(OWED_MAX_BYTES).await;
        let Some(account) = self.account().filter(|_| self.is_overdrawn()) else {
            return;
        };
        account.note_shortage(Share::Answers);
        while self.is_overdrawn() && !self.has_ended() {
            account.until_retry().await;
        }
    }

    /// The bytes of a memory share that only the peer can free, by reading responses or completing its request.
    #[must_use]
    pub fn held_bytes(&self, share: Share) -> u64 {
        let meter = self.meter();
        match share {
            Share::Requests => meter.arriving_bytes.get(),
            Share::Answers => self.owed().max(meter.kept_bytes.get()),
            Share::Connections | Share::Polls => 0,
        }
    }

    /// Says how large the request is that the peer is sending; 0 when it has arrived.
    pub fn set_arriving(&self, bytes: u64) {
        self.meter().arriving_bytes.set(bytes);
    }

    /// A byte counter that grows when the peer sends, reads or releases anything; it reveals a stalled peer.
    #[must_use]
    pub fn progress_bytes(&self) -> u64 {
        self.meter().progress_bytes.get()
    }

    pub(in crate::rpc) fn progressed(&self, bytes: u64) {
        self.meter().progress_bytes.update(|sum| sum + bytes);
    }

    /// Counts memory that only the peer can release.
    pub(in crate::rpc) fn keep(&self, bytes: u64) -> Kept {
        self.meter().kept_bytes.update(|sum| sum + bytes);
        self.count_answers();
        Kept(self.clone(), bytes)
    }

    /// Does nothing, since the counts are always exact. Programs written against earlier releases may call it.
    #[doc(hidden)]
    pub const fn sweep(&self, _thorough: bool) {}

    pub(in crate::rpc) fn count_answers(&self) {
        let bytes = self.held_bytes(Share::Answers);
        self.meter().answers.borrow_mut().resize(bytes);
    }
}

/// A guard that counts bytes as a connection's response memory until it is dropped.
pub(in crate::rpc) struct Kept(Line, u64);

impl Drop for Kept {
    fn drop(&mut self) {
        let Self(line, bytes) = &*self;
        line.meter().kept_bytes.update(|sum| sum - bytes);
        line.progressed(*bytes);
        line.count_answers();
    }
}
