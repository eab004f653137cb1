//! The memory budget of one thread's connections, counted by purpose (share) and by user (account).
//!
//! Invariants: bytes are counted for exactly as long as their [`MemoryReservation`] lives. Whether
//! more is admitted is [`MemoryShareUsage`]'s decision.

use narad_core::budget::{MemoryShareUsage, MemoryShares};
use std::cell::Cell;
use std::rc::Rc;
use tokio::sync::Notify;

/// A category of the connections' memory budget, with its own limit. See [`MemoryShares`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields of `MemoryShares` say it")]
pub enum MemoryShare {
    Requests,
    Answers,
    Connections,
    Polls,
}

impl MemoryShare {
    /// Every memory share, with the name that operators see.
    pub const ALL: [(Self, &str); 4] = [
        (Self::Requests, "requests"),
        (Self::Answers, "answers"),
        (Self::Connections, "connections"),
        (Self::Polls, "polls"),
    ];
}

type Counts = [Cell<u64>; MemoryShare::ALL.len()];

/// One thread's memory budget for connections: the limit and usage of each share.
#[derive(Debug)]
pub struct Pool {
    limits: [u64; MemoryShare::ALL.len()],
    used: Counts,
    /// The number of calls that had to wait, or were refused, for lack of memory.
    shortages: Counts,
    /// Notifies the task that manages the pool when memory is short.
    pub short: Notify,
    /// Signalled by the managing task to make waiters retry. Freeing memory does not signal it,
    /// which would wake all waiters each time.
    pub retry: Notify,
    /// How many waits for memory have begun since the managing task last reset the count.
    pub waiters: Cell<u32>,
}

impl Pool {
    /// Creates an unused memory pool with these limits.
    pub fn new(shares: MemoryShares) -> Rc<Self> {
        Rc::new(Self {
            limits: [
                shares.requests,
                shares.answers,
                shares.connections,
                shares.polls,
            ],
            used: Counts::default(),
            shortages: Counts::default(),
            short: Notify::new(),
            retry: Notify::new(),
            waiters: Cell::default(),
        })
    }

    /// The limit of one category (share) of the memory budget, in bytes.
    pub const fn limit(&self, share: MemoryShare) -> u64 {
        self.limits[share as usize]
    }

    /// The bytes in use in one category (share) of the memory budget.
    pub fn used(&self, share: MemoryShare) -> u64 {
        self.used[share as usize].get()
    }

    /// Returns and resets the number of times that a category of the memory budget was full.
    pub fn take_shortages(&self, share: MemoryShare) -> u64 {
        self.shortages[share as usize].take()
    }
}

/// The memory usage of one user, or of one connection without a user.
#[derive(Debug)]
pub struct MemoryAccount {
    pool: Rc<Pool>,
    held: Counts,
    /// Whether the account belongs to a node or an operator; see
    /// [`MemoryShareUsage::is_privileged`].
    pub is_privileged: Cell<bool>,
}

impl MemoryAccount {
    /// Creates a memory account with no bytes reserved.
    pub fn new(pool: &Rc<Pool>) -> Rc<Self> {
        Rc::new(Self {
            pool: pool.clone(),
            held: Counts::default(),
            is_privileged: Cell::default(),
        })
    }

    pub(super) fn pool(&self) -> &Pool {
        &self.pool
    }

    /// The bytes that this account has reserved in one category of the memory budget.
    pub fn held(&self, share: MemoryShare) -> u64 {
        self.held[share as usize].get()
    }

    /// Whether this account may reserve `bytes` more of a memory share.
    pub fn admits(&self, share: MemoryShare, bytes: u64) -> bool {
        let limit = self.pool.limit(share);
        let standing = MemoryShareUsage {
            limit,
            used: self.pool.used(share),
            held: self.held(share),
            is_privileged: self.is_privileged.get(),
        };
        // Judge a huge request as half of the share, so that it is admitted when the share is
        // nearly empty and does not wait for ever.
        standing.may_reserve(bytes.min(limit / 2))
    }

    /// Counts a call that found the memory share full, and notifies the managing task.
    pub fn note_shortage(&self, share: MemoryShare) {
        self.pool.shortages[share as usize].update(|count| count + 1);
        self.pool.short.notify_one();
    }

    /// Waits for the signal to retry a memory reservation.
    pub(super) async fn wait_for_retry_signal(&self) {
        let retry = self.pool.retry.notified();
        self.pool.waiters.update(|count| count + 1);
        self.pool.short.notify_one();
        retry.await;
    }

    /// Reserves memory without checking the limit.
    #[must_use]
    pub fn charge(self: &Rc<Self>, share: MemoryShare, bytes: u64) -> MemoryReservation {
        let mut charge = MemoryReservation {
            account: Some(self.clone()),
            share,
            bytes: 0,
        };
        charge.resize(bytes);
        charge
    }
}

/// A reservation of bytes in the memory budget, released on drop.
#[derive(Debug)]
pub struct MemoryReservation {
    account: Option<Rc<MemoryAccount>>,
    share: MemoryShare,
    bytes: u64,
}

impl MemoryReservation {
    /// An empty reservation, for a connection that has no memory budget.
    pub const NONE: Self = Self {
        account: None,
        share: MemoryShare::Requests,
        bytes: 0,
    };

    /// The size of the reservation.
    pub const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Changes the size of the reservation without checking the limit.
    pub fn resize(&mut self, bytes: u64) {
        let before = std::mem::replace(&mut self.bytes, bytes);
        if let Some(account) = &self.account {
            for counts in [&account.held, &account.pool.used] {
                counts[self.share as usize].update(|count| count + bytes - before);
            }
        }
    }
}

impl Default for MemoryReservation {
    fn default() -> Self {
        Self::NONE
    }
}

impl Drop for MemoryReservation {
    fn drop(&mut self) {
        self.resize(0);
    }
}
