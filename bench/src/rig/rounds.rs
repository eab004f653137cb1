//! Sides that are measured in rounds, and the bar of their ratio.
//!
//! Invariants: whatever else the machine does meets all sides alike, because each round has another
//! side go first.

use crate::error::RigError;
use crate::limits::PAIRS_MIN;
use crate::report::bars::{Bar, Bound, Pairs};
use narad_cli::stderr_line;

/// How often each side is measured.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rounds {
    counted: usize,
    /// The rounds before those, which warm up and are left out.
    warm_ups: usize,
}

impl Rounds {
    /// The fewest that make a bar.
    pub(crate) const USUAL: Self = Self::warm(PAIRS_MIN);

    pub(crate) const fn warm(counted: usize) -> Self {
        Self {
            counted,
            warm_ups: 1,
        }
    }

    /// For sides that need no warm-up, or have their own.
    pub(crate) const fn cold(counted: usize) -> Self {
        Self {
            counted,
            warm_ups: 0,
        }
    }

    /// Refuses a number that this flag has asked for, if it makes no bar.
    pub(crate) fn check(flag: &str, counted: usize) -> Result<(), RigError> {
        match counted {
            PAIRS_MIN.. => Ok(()),
            _ => Err(RigError::Failed(format!(
                "{flag} {counted} is too few for a median that one disturbance does not move; use {PAIRS_MIN} or more"
            ))),
        }
    }

    /// The results of so many sides, by side and round.
    pub(crate) async fn of_many<T>(
        self,
        label: &str,
        sides: usize,
        mut measure: impl AsyncFnMut(usize) -> Result<T, RigError>,
    ) -> Result<Vec<Vec<T>>, RigError> {
        let mut results: Vec<_> = (0..sides).map(|_| Vec::new()).collect();
        for round in 0..self.warm_ups + self.counted {
            let number = round + 1 - self.warm_ups;
            stderr_line!("measuring: {label}, turn {number} of {}", self.counted);
            for side in (round..round + sides).map(|at| at % sides) {
                let result = measure(side).await?;
                results[side].extend((round >= self.warm_ups).then_some(result));
            }
        }
        Ok(results)
    }

    /// The results of the sides 0 and 1.
    pub(crate) async fn of_two<T>(
        self,
        label: &str,
        measure: impl AsyncFnMut(usize) -> Result<T, RigError>,
    ) -> Result<[Vec<T>; 2], RigError> {
        let mut results = self.of_many(label, 2, measure).await?;
        Ok([results.remove(0), results.remove(0)])
    }

    /// As [`Self::of_two`], for sides that do different work.
    pub(crate) async fn of_pair<A, B>(
        self,
        label: &str,
        mut one: impl AsyncFnMut() -> Result<A, RigError>,
        mut other: impl AsyncFnMut() -> Result<B, RigError>,
    ) -> Result<(Vec<A>, Vec<B>), RigError> {
        let mut ones = Vec::new();
        let mut others = Vec::new();
        let measure = async |side| match side {
            0 => one().await.map(|result| ones.push(result)),
            _ => other().await.map(|result| others.push(result)),
        };
        self.of_two(label, measure).await?;
        Ok((
            ones.split_off(self.warm_ups),
            others.split_off(self.warm_ups),
        ))
    }
}

/// One side's figures over the other's, round by round.
pub(crate) fn ratios(one: &[f64], other: &[f64]) -> Vec<f64> {
    one.iter().zip(other).map(|(a, b)| a / b).collect()
}

/// One figure of each round.
pub(crate) fn each<T>(results: &[T], figure: impl Fn(&T) -> f64) -> Vec<f64> {
    results.iter().map(figure).collect()
}

/// Adds the bar of side 0 over side 1, and returns the figures of both.
pub(crate) fn compare(
    bars: &mut Vec<Bar>,
    name: &str,
    sides: [Vec<f64>; 2],
    bound: Bound,
) -> [Option<Pairs>; 2] {
    bars.push(Bar::paired(name, &ratios(&sides[0], &sides[1]), bound));
    sides.map(|side| Pairs::of(&side))
}

#[cfg(test)]
mod tests {
    use super::Rounds;
    use futures::FutureExt as _;
    use std::cell::Cell;

    #[test]
    fn each_side_goes_first_in_turn_and_a_warm_up_is_not_counted() {
        let calls = Cell::new(0);
        let number = async || Ok(calls.replace(calls.get() + 1));
        let three = Rounds::cold(3).of_many("three", 3, async |_| number().await);
        let three = three.now_or_never().unwrap().unwrap();
        assert_eq!(three, [[0, 5, 7], [1, 3, 8], [2, 4, 6]]);
        calls.set(0);
        let two = Rounds::warm(2).of_pair("two", number, number);
        assert_eq!(
            two.now_or_never().unwrap().unwrap(),
            (vec![3, 4], vec![2, 5])
        );
    }
}
