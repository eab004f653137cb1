//! Chooses where a consume of a fair topic goes, so that keys take turns across partitions.
//!
//! A partition orders only its own keys. It tells the others an [`Offer`], whose *level* is the
//! number of leases that its next key has. A consume goes to the *source* with the lowest level,
//! which is a partition of the asked node, or another owner. It carries a *ceiling*, and the source
//! serves only keys at or below that. A source whose keys are all above it *refuses*, and tells its
//! level instead. So a wrong guess costs a call, but gives no key a turn that is not its own.
//!
//! The levels of a node's own partitions are always at hand. That of another owner changes with
//! each of its acks, so it is [trusted only briefly](OwnerLevel), and then assumed to be 0.
//!
//! # Invariants
//!
//! - A search ends after at most [`REFUSALS_MAX`] refusals, and one more for each source.
//! - A search only chooses. If it finds nothing, the consume looks everywhere as in a plain topic,
//!   so no ceiling ever leaves a worker idle.
//!
//! `node/sim/src/turns.rs` checks how fair the result is.

use crate::ids::MonoMs;
use crate::lateness::Lateness;
use crate::suspicion::{ROUND_TRIP_MAX_MS, RoundTrip};
use alloc::vec::Vec;

/// After so many refusals, a consume settles for the lowest level that it has heard of. Each one
/// can cost a round trip.
pub const REFUSALS_MAX: u8 = 3;
/// An owner's level is trusted so long. Jobs that are much shorter lose little by a late turn.
const TRUST_MIN_MS: u64 = 5;
/// Quick consumers spend at least so many times as long elsewhere as on an owner that refuses them
/// or answers slowly.
const PAUSE_ROUND_TRIPS: u64 = 7;
/// An owner that has failed to answer in time is left out so long.
const SILENCE_PAUSE_MS: u64 = 1_000;

/// What a partition or an owner has for the next consume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Offer {
    /// The leases of the key whose turn it is there.
    pub level: u32,
    /// The keys that have a waiting job there; at least 1.
    pub keys: u32,
}

impl Offer {
    /// What is assumed of a source that has told nothing.
    const UNKNOWN: Self = Self { level: 0, keys: 1 };

    /// The offer of an owner that has both partitions.
    #[must_use]
    pub fn joined_with(self, other: Self) -> Self {
        Self {
            level: self.level.min(other.level),
            keys: self.keys.saturating_add(other.keys),
        }
    }
}

/// What a consume knows of a source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Knowledge {
    /// The offer is up to date.
    Current(Offer),
    /// The source had so many waiting keys, but its level may have fallen since.
    Outdated {
        /// As in [`Offer`].
        keys: u32,
    },
    /// The source had nothing when it was last asked, or was never asked.
    Unknown,
}

impl Knowledge {
    const fn offer(self) -> Offer {
        match self {
            Self::Current(offer) => offer,
            Self::Outdated { keys } => Offer { level: 0, keys },
            Self::Unknown => Offer::UNKNOWN,
        }
    }
}

/// The source to ask next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Turn<S> {
    /// A partition or an owner, as the caller names them.
    pub source: S,
    /// The source is to serve only keys with at most so many leases.
    pub ceiling: Option<u32>,
    index: usize,
}

/// One consume's search for the keys whose turn it is.
#[derive(Clone, Debug)]
pub struct TurnSearch<S> {
    sources: Vec<(S, Knowledge)>,
    /// The ceiling with which another node has sent the consume.
    limit: Option<u32>,
    refusal_count: u8,
}

impl<S: Clone> TurnSearch<S> {
    /// Begins a search among the sources that may have records.
    pub const fn new(sources: Vec<(S, Knowledge)>, limit: Option<u32>) -> Self {
        Self {
            sources,
            limit,
            refusal_count: 0,
        }
    }

    /// The source to ask for `wanted` records, if any is left. `lot` is a random number.
    pub fn next_turn(&self, wanted: usize, lot: u64) -> Option<Turn<S>> {
        let wanted = u64::try_from(wanted).unwrap_or(u64::MAX).max(1);
        let lowest = self.offers().map(|(_, offer)| offer.level).min()?;
        if self.limit.is_some_and(|limit| lowest > limit) {
            return None;
        }

        // Nothing says how much weight such a source deserves, and its answer will.
        let mut unknown = self.sources.iter();
        let unknown = unknown.position(|(_, knowledge)| *knowledge == Knowledge::Unknown);
        let index = unknown.unwrap_or_else(|| self.draw_lots(lowest, wanted, lot));

        let ceilings = [self.ceiling_for(index, wanted), self.limit];
        Some(Turn {
            source: self.sources[index].0.clone(),
            ceiling: ceilings.into_iter().flatten().min(),
            index,
        })
    }

    /// Notes the answer to the latest turn, and the offer that its source has made since.
    pub fn note_answer(&mut self, turn: &Turn<S>, was_served: bool, offer: Option<Offer>) {
        // A partition that has keys to read offers level 0, even just after it has refused that.
        let level_min = match was_served {
            true => Some(0),
            false => turn.ceiling.and_then(|ceiling| ceiling.checked_add(1)),
        };

        match offer.zip(level_min) {
            Some((offer, level_min)) => {
                let level = offer.level.max(level_min);
                self.sources[turn.index].1 = Knowledge::Current(Offer { level, ..offer });
            }
            None => drop(self.sources.remove(turn.index)),
        }

        self.refusal_count = self.refusal_count.saturating_add(u8::from(!was_served));
        if self.refusal_count >= REFUSALS_MAX {
            self.sources
                .retain(|(_, knowledge)| matches!(knowledge, Knowledge::Current(_)));
        }
    }

    fn offers(&self) -> impl Iterator<Item = (usize, Offer)> + Clone {
        let offers = self.sources.iter().map(|(_, knowledge)| knowledge.offer());
        offers.enumerate()
    }

    /// Each source at the lowest level has a ticket for each consume that it needs to serve all its
    /// keys once. A ticket for each key would let a lone key wait for as many whole batches as the
    /// other sources have keys.
    fn draw_lots(&self, lowest: u32, wanted: u64, lot: u64) -> usize {
        let equals = self.offers().filter(|(_, offer)| offer.level == lowest);
        let tickets = equals.map(|(index, offer)| {
            let ticket_count = u64::from(offer.keys).div_ceil(wanted).max(1);
            (index, ticket_count)
        });

        let total: u64 = tickets.clone().map(|(_, ticket_count)| ticket_count).sum();
        let mut drawn = lot % total;
        for (index, ticket_count) in tickets {
            if drawn < ticket_count {
                return index;
            }
            drawn -= ticket_count;
        }
        unreachable!("the lot is below the total of the tickets")
    }

    /// The lowest level among the other sources, plus what each key gets if all share the consume.
    fn ceiling_for(&self, chosen: usize, wanted: u64) -> Option<u32> {
        if self.refusal_count >= REFUSALS_MAX {
            return None;
        }

        let others = self.offers().filter(|(index, _)| *index != chosen);
        let next_level = others.map(|(_, offer)| offer.level).min()?;

        let key_count: u64 = self.offers().map(|(_, offer)| u64::from(offer.keys)).sum();
        let share = (wanted - 1) / key_count.max(1);
        Some(next_level.saturating_add(u32::try_from(share).unwrap_or(u32::MAX)))
    }
}

/// What one shard has last heard from another owner of a topic.
#[derive(Clone, Copy, Debug, Default)]
pub struct OwnerLevel {
    offer: Option<Offer>,
    round_trip: RoundTrip,
    trusted_until: MonoMs,
    /// Until then, only consumers that are slow themselves ask the owner.
    slow_until: MonoMs,
    /// Set from a missed answer until the next one that comes.
    silent_until: Option<MonoMs>,
}

impl OwnerLevel {
    /// What a consume may assume of the owner. `None` means that it is not to be asked. A *sparse*
    /// consume comes so long after the one before it that a slow answer hardly counts.
    pub fn knowledge(&self, now: MonoMs, is_sparse: bool) -> Option<Knowledge> {
        let is_silent = self.silent_until.is_some_and(|until| now < until);
        if is_silent || (now < self.slow_until && !is_sparse) {
            return None;
        }

        if now < self.trusted_until {
            return self.offer.map(Knowledge::Current);
        }
        let outdated = |offer: Offer| Knowledge::Outdated { keys: offer.keys };
        Some(self.offer.map_or(Knowledge::Unknown, outdated))
    }

    /// The owner is being asked. If it was silent before, only this one consume waits for it.
    pub fn note_call(&mut self, now: MonoMs) {
        if self.silent_until.is_some() {
            self.note_silence(now);
        }
    }

    /// The owner has answered a call that began at `began`, be it with records or with a refusal.
    pub fn note_answer(
        &mut self,
        offer: Option<Offer>,
        began: MonoMs,
        now: MonoMs,
        lateness: Lateness,
    ) {
        let elapsed_ms = now.since(began).min(ROUND_TRIP_MAX_MS);
        self.round_trip.note(elapsed_ms);

        let trust_ms = PAUSE_ROUND_TRIPS * self.round_trip.estimate_ms();
        self.offer = offer;
        self.trusted_until = now.plus_ms(trust_ms.max(TRUST_MIN_MS));
        self.silent_until = None;

        // A slow owner's keys get few leases, so its level would let it set the pace of all others.
        if self.round_trip.estimate_ms() >= lateness.slow_answer_ms() {
            self.slow_until = self.trusted_until;
        }
    }

    /// The owner has failed, or has not answered in time.
    pub fn note_silence(&mut self, now: MonoMs) {
        self.silent_until = Some(now.plus_ms(SILENCE_PAUSE_MS));
    }
}

#[cfg(test)]
mod tests;
