//! A partition's share of its topic's `max_rate`: a token bucket, from which every lease takes one
//! token. Each partition has its own, so that a delivery never has to ask another node for a token.
//!
//! The bucket is neither saved nor moved. It begins empty, so no restart or move adds a token.
//!
//! So that a topic's deliveries are even, its partitions' tokens fall due one after the other: each
//! partition has a *window* in every period of the wall clock, and a token that is complete outside
//! of it waits for the next. That only delays, and a token that is due stays so.
//!
//! After a start, a move, a change of the rate or an idle time, the first job can therefore wait
//! one period for its token, and almost another for the window. Idle partitions can spend their due
//! tokens together. There are no windows with a single partition, with a burst of more than one
//! token, or while the owner does not trust its clock.
//!
//! Invariants: in any time, the leases that were not given back unread are at most the share's
//! worth plus the burst; a table that awaits its handover has no tokens, since the previous owner
//! still spends its own.

use super::{ClockSnapshot, LeaseTable};
use crate::defaults::{LEASES_MAX, RATE_BURST_MS};
use crate::ids::{MonoMs, Nonce, PartitionIndex};
use crate::meta::{Rate, Topic};
use alloc::boxed::Box;
use alloc::collections::VecDeque;

/// The most recent leases whose tokens can be returned: as many as consumers hold by default.
const RETURNABLE_MAX: usize = LEASES_MAX;

/// One partition's part of a rate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct RateShare {
    /// The topic's rate.
    pub rate: Rate,
    /// The number of partitions that share it.
    pub partitions: u32,
    /// Which of them this one is.
    pub index: u32,
}

/// The bucket counts in *drops*, which are chosen so that a token and a millisecond's inflow are
/// whole numbers.
impl RateShare {
    fn drops_per_token(self) -> u64 {
        self.rate.per.ms() * u64::from(self.partitions.max(1))
    }

    fn drops_per_ms(self) -> u64 {
        self.rate.count.max(1).into()
    }

    fn burst_drops(self) -> u64 {
        self.drops_per_token()
            .max(self.drops_per_ms() * RATE_BURST_MS)
    }

    /// The first time from `at` on that lies in the partition's window.
    ///
    /// Each delivery comes a little after its token, so the tokens drift through the window, and
    /// leaving it costs one. The window is half of the topic's interval, which keeps the other half
    /// between two deliveries. It is never shorter than a burst, so that few tokens are lost.
    fn next_time_in_window(self, at: MonoMs, clock: ClockSnapshot) -> MonoMs {
        let interval = i128::from(self.rate.per.ms());
        let period = i128::from(self.drops_per_token());
        let per_ms = i128::from(self.drops_per_ms());
        let width = (interval / 2).max(per_ms * i128::from(RATE_BURST_MS));

        let wall_ms = i128::from(clock.wall.0) + i128::from(at.0) - i128::from(clock.mono.0);
        let since_window =
            (wall_ms * per_ms - interval * i128::from(self.index)).rem_euclid(period);
        if since_window < width || self.partitions <= 1 || !clock.is_trusted {
            return at;
        }

        at.plus_ms(((period - since_window) as u64).div_ceil(self.drops_per_ms()))
    }
}

impl Topic {
    /// A partition's share of the topic's `max_rate`.
    pub fn rate_share(&self, partition: PartitionIndex) -> Option<RateShare> {
        Some(RateShare {
            rate: self.settings.max_rate?,
            partitions: self.partitions.len() as u32,
            index: partition.0,
        })
    }
}

#[derive(Clone, Debug, Hash)]
pub(super) struct TokenBucket {
    share: RateShare,
    /// The drops in the bucket `at` that time.
    drops: u64,
    at: MonoMs,
    /// The leases that have taken a token since the bucket was last full, oldest first.
    spent: VecDeque<(Nonce, MonoMs)>,
    /// When the next token is or was complete. `None` for one that was given back, which has waited
    /// for its window already.
    complete_at: Option<MonoMs>,
}

impl TokenBucket {
    fn new(share: RateShare, drops: u64, now: MonoMs) -> Self {
        let mut bucket = Self {
            share,
            drops,
            at: now,
            spent: VecDeque::new(),
            complete_at: None,
        };

        bucket.complete_at = bucket.time_of(1);
        bucket
    }

    /// The time before which the window holds the next token back.
    fn held_until(&self, clock: Option<ClockSnapshot>) -> MonoMs {
        match self.complete_at.zip(clock) {
            Some((at, clock)) if self.share.burst_drops() == self.share.drops_per_token() => {
                self.share.next_time_in_window(at, clock)
            }
            _ => MonoMs(0),
        }
    }

    fn inflow(&self, from: MonoMs, to: MonoMs) -> u64 {
        to.since(from).saturating_mul(self.share.drops_per_ms())
    }

    fn drops_at(&self, now: MonoMs) -> u64 {
        let drops = self.drops.saturating_add(self.inflow(self.at, now));
        drops.min(self.share.burst_drops())
    }

    fn refill(&mut self, now: MonoMs) {
        self.drops = self.drops_at(now);
        self.at = self.at.max(now);
        if self.drops == self.share.burst_drops() {
            self.spent.clear();
        }
    }

    /// When the bucket has so many tokens. `None` if they do not fit.
    fn time_of(&self, tokens: usize) -> Option<MonoMs> {
        let wanted = tokens as u64 * self.share.drops_per_token();
        let missing = wanted.saturating_sub(self.drops);
        let wait_ms = missing.div_ceil(self.share.drops_per_ms());
        (wanted <= self.share.burst_drops()).then_some(self.at.plus_ms(wait_ms))
    }

    /// Keeps the tokens that fit the new share's burst, and adds none.
    fn change_share(&mut self, share: RateShare, now: MonoMs) {
        let scaled = u128::from(self.drops_at(now)) * u128::from(share.drops_per_token())
            / u128::from(self.share.drops_per_token());
        let drops = scaled.min(share.burst_drops().into()) as u64;
        *self = Self::new(share, drops, self.at.max(now));
    }

    /// Takes a token for a lease, and returns whether there was one.
    pub(super) fn spend(&mut self, nonce: Nonce, now: MonoMs) -> bool {
        self.refill(now);
        let Some(left) = self.drops.checked_sub(self.share.drops_per_token()) else {
            return false;
        };
        if self.spent.len() == RETURNABLE_MAX {
            self.spent.pop_front();
        }
        self.spent.push_back((nonce, self.at));
        self.drops = left;
        self.complete_at = self.time_of(1);
        true
    }

    /// Leaves the bucket as if a lease had not been granted. That may return less than a token: the
    /// bucket would have overflowed meanwhile, and a whole token would let the later leases exceed
    /// the burst.
    pub(super) fn refund(&mut self, nonce: Nonce, now: MonoMs) {
        self.refill(now);
        let Some(place) = self.spent.iter().rposition(|(of, _)| *of == nonce) else {
            return;
        };
        self.spent.remove(place);
        let token = self.share.drops_per_token();
        let later = (1..).zip(self.spent.range(place..).rev());
        let owed = later
            .map(|(leases, (_, at))| (leases * token).saturating_sub(self.inflow(*at, self.at)));
        let most = self
            .share
            .burst_drops()
            .saturating_sub(owed.max().unwrap_or(0));
        self.drops = (self.drops + token).min(most).max(self.drops);
        self.complete_at = self.time_of(1).filter(|_| self.drops < token);
    }

    pub(super) fn memory_bytes(&self) -> u64 {
        (size_of::<Self>() + self.spent.capacity() * size_of::<(Nonce, MonoMs)>()) as u64
    }
}

impl LeaseTable {
    /// Applies the partition's share of the topic's rate. The same share as before changes nothing.
    pub fn set_rate(&mut self, share: Option<RateShare>, now: MonoMs) {
        self.limits.has_rate = share.is_some();
        match (&mut self.bucket, share) {
            (Some(bucket), Some(share)) if bucket.share == share => {}
            (Some(bucket), Some(share)) => bucket.change_share(share, now),
            (bucket, _) => *bucket = share.map(|share| Box::new(TokenBucket::new(share, 0, now))),
        }
    }

    /// Makes a saved token wait for its window again. After a pause, every partition has one.
    pub fn await_rate_window(&mut self, now: MonoMs) {
        if let Some(bucket) = &mut self.bucket {
            bucket.complete_at = bucket.time_of(1).map(|complete| complete.max(now));
        }
    }

    /// Drops the tokens of the time in which the previous owner could still spend.
    pub(super) fn empty_bucket(&mut self, now: MonoMs) {
        if let Some(bucket) = &mut self.bucket {
            **bucket = TokenBucket::new(bucket.share, 0, now);
        }
    }

    /// How many more records the rate allows now. Reserved ones will need their tokens.
    pub(super) fn rate_allowance(&self, now: MonoMs) -> usize {
        let Some(bucket) = &self.bucket else {
            return usize::MAX;
        };
        let tokens = bucket.drops_at(now) / bucket.share.drops_per_token();
        match self.limits.is_authoritative() && bucket.held_until(self.limits.clock) <= now {
            true => (tokens as usize).saturating_sub(self.jobs.reserved_count()),
            false => 0,
        }
    }

    /// When the rate allows another record, unless that takes the end of a read or of the handover.
    pub(super) fn next_token_time(&self) -> Option<MonoMs> {
        let bucket = self
            .bucket
            .as_ref()
            .filter(|_| self.limits.is_authoritative())?;
        let complete = bucket.time_of(self.jobs.reserved_count() + 1)?;
        Some(complete.max(bucket.held_until(self.limits.clock)))
    }
}
