//! Counts the memory that one thread's connections take, by share and by holder.
//!
//! Invariants: bytes are counted for exactly as long as their [`Charge`] lives. Whether more is admitted is
//! [`Standing`]'s decision.

use narad_core::budget::{Shares, Standing};
use std::cell::Cell;
use std::rc::Rc;
use tokio::sync::Notify;

/// A share of the memory that connections draw on. See [`Shares`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields of `Shares` say it")]
pub enum Share {
    Requests,
    Answers,
    Connections,
    Polls,
}

impl Share {
    /// All of them, each with its name for operators.
    pub const ALL: [(Self, &str); 4] = [
        (Self::Requests, "requests"),
        (Self::Answers, "answers"),
        (Self::Connections, "connections"),
        (Self::Polls, "polls"),
    ];
}

type Counts = [Cell<u64>; Share::ALL.len()];

/// The shares of one thread.
#[derive(Debug)]
pub struct Pool {
    limits: [u64; Share::ALL.len()],
    used: Counts,
    /// Calls that had to wait or were refused.
    shortages: Counts,
    /// Tells the pool's keeper of a shortage.
    pub short: Notify,
    /// The keeper has waiters ask again. A release does not, since it would wake all of them each time.
    pub retry: Notify,
    /// How many have asked again since the keeper last reset this.
    pub waiters: Cell<u32>,
}

impl Pool {
    /// A pool of which nothing is used.
    #[must_use]
    pub fn new(shares: Shares) -> Rc<Self> {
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

    /// The size of a share, in bytes.
    #[must_use]
    pub const fn limit(&self, share: Share) -> u64 {
        self.limits[share as usize]
    }

    /// The bytes of a share that are in use.
    #[must_use]
    pub fn used(&self, share: Share) -> u64 {
        self.used[share as usize].get()
    }

    /// How often a share had no room since this was last called.
    pub fn take_shortages(&self, share: Share) -> u64 {
        self.shortages[share as usize].take()
    }
}

/// What one user, or one connection without a user, holds.
#[derive(Debug)]
pub struct Account {
    pool: Rc<Pool>,
    held: Counts,
    /// See [`Standing::is_privileged`].
    pub is_privileged: Cell<bool>,
}

impl Account {
    /// An account that holds nothing.
    #[must_use]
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

    /// The bytes of a share that this account holds.
    #[must_use]
    pub fn held(&self, share: Share) -> u64 {
        self.held[share as usize].get()
    }

    /// Whether so many more bytes would be admitted.
    #[must_use]
    pub fn admits(&self, share: Share, bytes: u64) -> bool {
        let limit = self.pool.limit(share);
        let standing = Standing {
            limit,
            used: self.pool.used(share),
            held: self.held(share),
            is_privileged: self.is_privileged.get(),
        };
        // What is larger than half of the share gets it when it is nearly empty, or it would wait for ever.
        standing.admits(bytes.min(limit / 2))
    }

    /// Counts a call that has found no room.
    pub fn note_shortage(&self, share: Share) {
        self.pool.shortages[share as usize].update(|count| count + 1);
        self.pool.short.notify_one();
    }

    /// Waits until it is worth asking again.
    pub(super) async fn until_retry(&self) {
        let retry = self.pool.retry.notified();
        self.pool.waiters.update(|count| count + 1);
        self.pool.short.notify_one();
        retry.await;
    }

    /// Counts bytes, whether or not they would be admitted.
    #[must_use]
    pub fn charge(self: &Rc<Self>, share: Share, bytes: u64) -> Charge {
        let mut charge = Charge {
            account: Some(self.clone()),
            share,
            bytes: 0,
        };
        charge.resize(bytes);
        charge
    }
}

/// Bytes of a share, returned on drop.
#[derive(Debug)]
pub struct Charge {
    account: Option<Rc<Account>>,
    share: Share,
    bytes: u64,
}

impl Charge {
    /// The charge of a connection whose memory is not counted.
    pub const NONE: Self = Self {
        account: None,
        share: Share::Requests,
        bytes: 0,
    };

    /// Counts another number of bytes, whether or not that would be admitted.
    pub fn resize(&mut self, bytes: u64) {
        let before = std::mem::replace(&mut self.bytes, bytes);
        if let Some(account) = &self.account {
            for counts in [&account.held, &account.pool.used] {
                counts[self.share as usize].update(|count| count + bytes - before);
            }
        }
    }
}

impl Default for Charge {
    fn default() -> Self {
        Self::NONE
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.resize(0);
    }
}
