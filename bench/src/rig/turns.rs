//! Two sides that are measured in turns, and the bar of their ratio.
//!
//! Invariants: whatever else the machine does meets both sides alike.

use super::RigError;
use crate::limits::PAIRS_MIN;
use crate::report::bars::{Bar, Bound, Pairs};

/// The results of the sides 0 and 1, which take turns in going first. The first pair warms up and is left out.
pub(crate) async fn in_turns<T>(
    what: &str,
    measure: impl AsyncFn(usize) -> Result<T, RigError>,
) -> Result<[Vec<T>; 2], RigError> {
    let mut sides = [Vec::new(), Vec::new()];
    for turn in 0..=PAIRS_MIN {
        eprintln!("measuring: {what}, pair {turn} of {PAIRS_MIN}");
        for side in [turn % 2, 1 - turn % 2] {
            let result = measure(side).await?;
            sides[side].extend((turn > 0).then_some(result));
        }
    }
    Ok(sides)
}

/// Adds the bar of side 0 over side 1, and returns the figures of both.
pub(crate) fn compare(
    bars: &mut Vec<Bar>,
    name: &str,
    sides: [Vec<f64>; 2],
    bound: Bound,
) -> [Option<Pairs>; 2] {
    let ratios: Vec<f64> = sides[0].iter().zip(&sides[1]).map(|(a, b)| a / b).collect();
    bars.push(Bar::paired(name, &ratios, bound));
    sides.map(|side| Pairs::of(&side))
}
