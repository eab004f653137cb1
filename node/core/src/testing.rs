//! Shorthands over a seeded generator, for this crate's randomized tests.
//!
//! Invariants: with one version of `rand`, a seed gives the same test on every machine.

use rand::prelude::{IndexedRandom, Rng as _, SeedableRng, StdRng};

pub(crate) struct Rng(StdRng);

impl Rng {
    pub(crate) fn new(seed: u64) -> Self {
        Self(StdRng::seed_from_u64(seed))
    }

    pub(crate) fn next(&mut self) -> u64 {
        self.0.random()
    }

    /// A number below `bound`, which must be above 0.
    pub(crate) fn below(&mut self, bound: usize) -> usize {
        self.0.random_range(0..bound)
    }

    pub(crate) fn chance(&mut self, percent: u64) -> bool {
        self.0.random_range(0..100) < percent
    }

    pub(crate) fn pick<'a, T>(&mut self, from: &'a [T]) -> &'a T {
        from.choose(&mut self.0).expect("the slice is not empty")
    }
}
