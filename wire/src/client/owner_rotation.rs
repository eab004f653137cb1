//! Decides which owner takes the next records without key and id. It reads no clock.
//!
//! Each owner takes them for a while, which is its [`Stint`].
//!
//! If stints went by bytes alone, one slow disk would set a producer's pace. So owners are compared
//! by their latest stints, at the moment when a new stint begins. The quickest is never skipped,
//! and none is skipped any longer once the others have become as slow.

use crate::limits;
use std::cell::Cell;
use std::collections::HashMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

pub(super) const STINT_WAIT: Duration = Duration::from_millis(limits::STINT_WAIT_MS);

/// What an owner gets for one of its partitions in one round. Its open calls share it.
#[derive(Default)]
pub(super) struct Stint {
    pub(super) owner: Rc<str>,
    taken_bytes: Cell<usize>,
    calls: Cell<u32>,
    waited: Cell<Duration>,
    has_failed: Cell<bool>,
}

impl Stint {
    pub(super) fn charge(&self, bytes: usize) {
        self.taken_bytes.update(|taken| taken + bytes);
    }

    pub(super) fn is_unused(&self) -> bool {
        self.taken_bytes.get() == 0
    }

    fn is_over(&self, next_bytes: usize, stint_bytes: usize) -> bool {
        let is_full = !self.is_unused() && self.taken_bytes.get() + next_bytes > stint_bytes;
        is_full || self.waited.get() >= STINT_WAIT || self.has_failed.get()
    }
}

/// How an owner did in the stint of its last answer.
struct Pace {
    mean_call: Duration,
    /// After this, the owner gets another stint, however slow it was.
    valid_until: Instant,
}

pub(super) struct OwnerRotation {
    /// The partition whose owner has the stint.
    at: usize,
    current: Rc<Stint>,
    paces: HashMap<Rc<str>, Pace>,
}

impl OwnerRotation {
    pub(super) fn starting_at(at: usize) -> Self {
        Self {
            at,
            current: Rc::default(),
            paces: HashMap::new(),
        }
    }

    /// The stint for a call of `bytes`. `owners` has an entry for each partition.
    pub(super) fn next(
        &mut self,
        owners: &[Option<Rc<str>>],
        bytes: usize,
        stint_bytes: usize,
        now: Instant,
    ) -> Option<Rc<Stint>> {
        let is_over = self.current.is_over(bytes, stint_bytes);
        let first = (self.at + usize::from(is_over)).checked_rem(owners.len())?;
        if !is_over && owners[first].as_ref() == Some(&self.current.owner) {
            return Some(self.current.clone());
        }

        self.paces
            .retain(|known, _| owners.iter().flatten().any(|owner| owner == known));
        let slow_call = self.slow_call(owners)?;
        let is_fit = |owner: &Rc<str>| {
            let pace = self.paces.get(owner);
            pace.is_none_or(|pace| pace.mean_call <= slow_call || now >= pace.valid_until)
        };

        let mut round = (first..owners.len()).chain(0..first);
        self.at = round.find(|at| owners[*at].as_ref().is_some_and(is_fit))?;
        self.current = Rc::new(Stint {
            owner: owners[self.at].clone()?,
            ..Stint::default()
        });
        Some(self.current.clone())
    }

    /// The mean call beyond which an owner is skipped. An owner that has not answered yet must not
    /// count as quick: it may be holding its calls, and would then get all others too.
    fn slow_call(&self, owners: &[Option<Rc<str>>]) -> Option<Duration> {
        let mean_call = |owner: &Rc<str>| {
            self.paces
                .get(owner)
                .map_or(STINT_WAIT, |pace| pace.mean_call)
        };
        let quickest = owners.iter().flatten().map(mean_call).min()?;

        let least = Duration::from_millis(limits::SLOW_CALL_MIN_MS);
        Some(
            quickest
                .saturating_mul(limits::SLOW_OWNER_FACTOR)
                .max(least),
        )
    }

    /// A call has ended, possibly after its stint.
    pub(super) fn note(&mut self, stint: &Stint, began: Instant, now: Instant, has_failed: bool) {
        stint.calls.update(|calls| calls.saturating_add(1));
        stint.waited.update(|waited| waited + (now - began));
        stint
            .has_failed
            .update(|had_failed| had_failed || has_failed);

        let mean_call = match stint.has_failed.get() {
            true => Duration::MAX,
            false => stint.waited.get() / stint.calls.get(),
        };
        let skip = (stint.waited.get() * limits::OWNER_SKIP_FACTOR).clamp(
            Duration::from_millis(limits::OWNER_SKIP_MIN_MS),
            Duration::from_millis(limits::OWNER_SKIP_MAX_MS),
        );
        let pace = Pace {
            mean_call,
            valid_until: now + skip,
        };
        self.paces.insert(stint.owner.clone(), pace);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many of 30,000 calls each owner gets, if its calls take so long. One of 0 ms fails.
    fn shares(call_ms: [u64; 3]) -> [u64; 3] {
        let owners = ["0", "1", "2"].map(|owner| Some(Rc::from(owner)));
        let mut rotation = OwnerRotation::starting_at(7);
        let mut now = Instant::now();
        let mut counts = [0; 3];

        for _ in 0..30_000 {
            let stint = rotation.next(&owners, 1, 100, now).unwrap();
            let index: usize = stint.owner.parse().unwrap();
            stint.charge(1);
            counts[index] += 1;

            let began = now;
            now += Duration::from_millis(call_ms[index]);
            rotation.note(&stint, began, now, call_ms[index] == 0);
        }
        counts
    }

    #[test]
    fn owners_that_are_alike_get_equal_shares() {
        for call_ms in [[1, 1, 9], [200; 3], [0; 3]] {
            assert_eq!(shares(call_ms), [10_000; 3]);
        }
    }

    #[test]
    fn a_slow_owner_costs_a_tenth_of_the_time_and_is_tried_again() {
        let [slow, second, third] = shares([200, 5, 5]);
        assert!(slow > 5 && slow * 200 <= (second + third) * 5 / 9, "{slow}");
    }
}
