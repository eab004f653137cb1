//! What the freeze has to keep.
//!
//! Invariants: ratios are of moves of the same round; what was not measured in this run
//! has no bar.

use super::point::{Point, lag_bound};
use crate::link::Link;
use crate::report::bars::{Bar, Bound};
use crate::rig::moves::Route;
use narad_wire::client::MoveView;

/// Up to here the tail has to come below the lag bound.
const CONVERGES_UP_TO: f64 = 0.9;
/// The longest median freeze up to that ratio.
const FREEZE_MAX_MS: f64 = 5.0;

/// Bounds over a link, in trips. A freeze at rest needs one trip to the source, one to the leader
/// and one to a quorum.
const AT_REST_TRIPS_MAX: f64 = 3.5;
const TO_LEADER_TRIPS_MAX: f64 = 2.5;
const WRITTEN_TRIPS_MAX: f64 = 4.5;
const SMALL_MOVE_TRIPS_MAX: f64 = 10.5;
/// A writer that falls further behind would make convergence easier than its W/B says.
const REACHED_MIN: f64 = 0.9;
/// A small partition fits into TCP's first window.
const SMALL_MAX_BYTES: u64 = 8 << 10;

/// The bars that these points cover on loopback.
pub(super) fn of(points: &[Point]) -> Vec<Bar> {
    let mut bars = Vec::new();
    let sizes: Vec<&Point> = points.iter().filter(|p| !p.throttled).collect();
    let smallest = sizes.iter().min_by_key(|p| p.size);
    let largest = sizes.iter().max_by_key(|p| p.size);
    if let (Some(small), Some(large)) = (smallest, largest) {
        bars.extend(over_bare(small));
        if small.size < large.size {
            bars.push(over_size(small, large));
        }
    }

    let ratios: Vec<&Point> = points
        .iter()
        .filter(|p| p.throttled && p.segments == 0)
        .collect();
    let at_rest = ratios.iter().find(|p| p.ratio == 0.0);
    if let Some(at_rest) = at_rest {
        let wanted = |p: &&&Point| p.ratio == 0.5 || p.ratio == 0.9 || p.ratio >= 1.0;
        bars.extend(ratios.iter().filter(wanted).map(|p| {
            if p.sibling {
                steered(at_rest, p)
            } else {
                over_tail(at_rest, p)
            }
        }));
        let written = |p: &&&Point| !p.sibling && (p.ratio == 0.5 || p.ratio == 0.9);
        bars.extend(ratios.iter().filter(written).map(|p| {
            let name = format!("freeze / freeze at 0, W/B = {}", p.ratio);
            Bar::paired(name, &freezes_over(at_rest, p), Bound::None)
        }));
    }

    let converges = |p: &&&Point| !p.sibling && p.ratio <= CONVERGES_UP_TO;
    bars.extend(ratios.iter().filter(converges).map(|p| {
        let times: Vec<f64> = p
            .flipped()
            .map(|finished| finished.freeze_us as f64 / 1e3)
            .collect();
        let name = format!("freeze, W/B = {}", p.ratio);
        Bar::median(name, "ms", &times, Bound::AtMost(FREEZE_MAX_MS))
    }));

    let converging: Vec<&&Point> = ratios
        .iter()
        .filter(|p| p.ratio > 0.0 && p.ratio <= CONVERGES_UP_TO)
        .collect();
    if !converging.is_empty() {
        bars.push(tails(&converging));
    }

    bars.extend(over_segments(points));
    bars.extend(failures(points));
    bars
}

/// The bars that these points cover over a link.
pub(super) fn over(link: &Link, points: &[Point]) -> Vec<Bar> {
    let mut bars = Vec::new();
    for point in points {
        let times = |ms: fn(&MoveView) -> f64| point.flipped().map(ms).collect::<Vec<_>>();
        let freezes = times(|finished| finished.freeze_us as f64 / 1e3);
        if !point.throttled {
            let most = (point.size <= SMALL_MAX_BYTES).then_some(SMALL_MOVE_TRIPS_MAX);
            let name = format!("move of {} KiB", point.size >> 10);
            bars.extend(link.timed(&name, &times(|finished| finished.elapsed_ms as f64), most));
            bars.extend(link.timed(&format!("freeze in a {name}"), &freezes, None));
            continue;
        }

        let converges = !point.sibling && point.ratio <= CONVERGES_UP_TO;
        let most = match point.route {
            Route::Leader => TO_LEADER_TRIPS_MAX,
            _ if point.ratio == 0.0 => AT_REST_TRIPS_MAX,
            _ => WRITTEN_TRIPS_MAX,
        };
        let name = format!("freeze, W/B = {}", point.label());
        bars.extend(link.timed(&name, &freezes, converges.then_some(most)));

        if converges && point.ratio > 0.0 {
            let name = format!("W that the writer reached / wanted, W/B = {}", point.ratio);
            let reached = point.reached() / point.ratio;
            bars.push(Bar::single(
                name,
                "ratio",
                reached,
                Bound::AtLeast(REACHED_MIN),
            ));
            let name = format!("moves that did not converge, W/B = {}", point.ratio);
            bars.push(count(&name, std::slice::from_ref(point), |p| {
                p.moves
                    .iter()
                    .filter(|finished| !finished.converged)
                    .count() as u64
            }));
        }
    }

    bars.extend(failures(points));
    bars
}

fn failures(points: &[Point]) -> [Bar; 3] {
    [
        count("moves that did not flip", points, |p| {
            (p.moves.len() - p.flipped().count()) as u64
        }),
        count("calls of clients that failed during moves", points, |p| {
            p.failed_calls
        }),
        count("records lost", points, |p| p.lost),
    ]
}

fn mib(bytes: u64) -> String {
    format!("{} MiB", bytes >> 20)
}

fn over_bare(point: &Point) -> Option<Bar> {
    if point.bare_us.is_empty() {
        return None;
    }
    let pairs = point.moves.iter().zip(&point.bare_us);
    let ratios: Vec<f64> = pairs
        .filter(|(finished, _)| finished.freeze_us > 0)
        .map(|(finished, bare)| finished.freeze_us as f64 / bare)
        .collect();
    let name = format!("freeze / same steps bare, W = 0, {}", mib(point.size));
    Some(Bar::paired(name, &ratios, Bound::AtMost(1.5)))
}

/// Each freeze of `point` over that of `base` in the same round.
fn freezes_over(base: &Point, point: &Point) -> Vec<f64> {
    base.moves
        .iter()
        .zip(&point.moves)
        .filter(|(a, b)| a.freeze_us > 0 && b.freeze_us > 0)
        .map(|(a, b)| b.freeze_us as f64 / a.freeze_us as f64)
        .collect()
}

fn steered(at_rest: &Point, point: &Point) -> Bar {
    let name = format!(
        "freeze / freeze at 0, W/B = {}, with a sibling",
        point.ratio
    );
    Bar::paired(name, &freezes_over(at_rest, point), Bound::AtMost(3.0))
}

fn over_size(small: &Point, large: &Point) -> Bar {
    let ratios = freezes_over(small, large);
    let name = format!(
        "freeze at {} / at {}, W = 0",
        mib(large.size),
        mib(small.size)
    );
    Bar::paired(name, &ratios, Bound::AtMost(1.2))
}

/// Compares each partition with many segments to the first of those points.
fn over_segments(points: &[Point]) -> Vec<Bar> {
    let mut points = points.iter().filter(|point| point.segments > 0);
    let Some(few) = points.next() else {
        return Vec::new();
    };

    let mut bars = Vec::new();
    for many in points {
        let name = format!(
            "freeze with {} segments / with {}",
            many.segments, few.segments
        );
        bars.push(Bar::paired(
            name,
            &freezes_over(few, many),
            Bound::AtMost(2.5),
        ));

        // A move reports itself as not converged if it froze with more than that bound.
        let name = format!("tails over lag_bound_max_bytes, {} segments", many.segments);
        bars.push(count(&name, std::slice::from_ref(many), |point| {
            point.flipped().filter(|moved| !moved.converged).count() as u64
        }));
    }
    bars
}

/// Freeze over the freeze at rest in the same round and the time that the tail needs at B.
fn over_tail(at_rest: &Point, point: &Point) -> Bar {
    let pairs = at_rest.moves.iter().zip(&point.moves);
    let ratios: Vec<f64> = pairs
        .filter(|(a, b)| a.freeze_us > 0 && b.freeze_us > 0)
        .map(|(rest, moved)| {
            let tail = moved.tails.last().copied().unwrap_or(0) as f64;
            let needed = tail / point.bandwidth as f64 * 1e6;
            moved.freeze_us as f64 / (rest.freeze_us as f64 + needed)
        })
        .collect();
    let name = format!(
        "freeze / (freeze at 0 + tail / B), W/B = {}, {}",
        point.ratio,
        mib(point.size)
    );
    Bar::paired(name, &ratios, Bound::AtMost(1.3))
}

/// The worst tail over its lag bound.
fn tails(points: &[&&Point]) -> Bar {
    let worst = points
        .iter()
        .flat_map(|p| p.flipped())
        .map(|finished| {
            let tail = finished.tails.last().copied().unwrap_or(0) as f64;
            tail / lag_bound(finished.bytes_per_s) as f64
        })
        .fold(0.0, f64::max);
    let name = "largest tail at the freeze / lag bound, W/B <= 0.9";
    Bar::single(name, "ratio", worst, Bound::AtMost(1.0))
}

fn count(name: &str, points: &[Point], of: impl Fn(&Point) -> u64) -> Bar {
    let sum: u64 = points.iter().map(of).sum();
    Bar::single(name, "count", sum as f64, Bound::AtMost(0.0))
}

#[cfg(test)]
mod tests {
    use super::*;
    use narad_wire::build_view;

    fn point(size: u64, ratio: f64, bandwidth: u64, freeze_us: u64, tail: u64) -> Point {
        let mut point = Point::new(size, ratio, bandwidth);
        for _ in 0..9 {
            point.moves.push(build_view!(MoveView {
                outcome: "flipped".into(),
                freeze_us,
                tails: vec![size, tail],
                bytes_per_s: bandwidth,
            }));
            point.bare_us.push(1_000.0);
        }
        point
    }

    fn value(bars: &[Bar], begin: &str) -> (Option<f64>, bool) {
        let bar = bars.iter().find(|bar| bar.name.starts_with(begin)).unwrap();
        (bar.value, bar.ok)
    }

    #[test]
    fn bars_are_those_of_what_was_measured() {
        let mib = 1 << 20;
        let points = [
            point(64 * mib, 0.0, 0, 1_500, 0),
            point(8_192 * mib, 0.0, 0, 1_950, 0),
            point(64 * mib, 0.0, 16 * mib, 2_000, 0),
            point(64 * mib, 0.9, 16 * mib, 3_000, 80 << 10),
            point(64 * mib, 2.0, 16 * mib, 1_000_000, 16 * mib),
        ];
        let bars = of(&points);
        assert_eq!(value(&bars, "freeze / same"), (Some(1.5), true));
        assert_eq!(value(&bars, "freeze at 8192"), (Some(1.3), false));
        let (tail, ok) = value(&bars, "freeze / (freeze at 0 + tail / B), W/B = 0.9");
        assert!(ok && (tail.unwrap() - 3_000.0 / (2_000.0 + 4_882.8)).abs() < 1e-3);
        let (tail, ok) = value(&bars, "freeze / (freeze at 0 + tail / B), W/B = 2");
        assert!(ok && tail.unwrap() < 1.0);
        let (worst, ok) = value(&bars, "largest tail");
        assert!(ok && worst.unwrap() > 0.9);
        assert_eq!(value(&bars, "records lost"), (Some(0.0), true));
        assert_eq!(value(&bars, "freeze, W/B = 0.9"), (Some(3.0), true));
        assert_eq!(of(&points[2..3]).len(), 4);
    }
}
