//! The moves that `freeze` has measured at one size and load.

use crate::load::Timings;
use crate::report::{MoveFigures, Spread};
use crate::rig::moves::Route;
use narad_core::defaults::{LAG_AT_FREEZE_MAX_BYTES, MOVE_FREEZE_GOAL_MS, STALLED_COPY_PASSES_MAX};
use narad_core::moves::CatchUpLimits;
use narad_core::moves::convergence::CatchUpTracker;
use narad_wire::client::MoveView;
use serde_json::{Value, json};

/// Tails of a catch-up that are put beside the model.
const TAILS_SHOWN: usize = 40;

/// One W/B and size: its moves and what clients saw.
#[derive(Debug)]
pub struct Point {
    /// Bytes that were filled in before the first move.
    pub size: u64,
    /// W/B that was asked for.
    pub ratio: f64,
    /// B that was set, in bytes/s; 0 where nothing limits it.
    pub bandwidth: u64,
    /// Whether a B was set.
    pub throttled: bool,
    /// The topic has a second partition, elsewhere, and the writer names none.
    pub sibling: bool,
    /// The tiny segments with which the partition begins; 0 if it begins empty.
    pub segments: u32,
    /// Where its moves go.
    pub(crate) route: Route,
    /// The moves, as their targets told.
    pub moves: Vec<MoveView>,
    /// The bare steps beside each move, in µs; empty where they were not replayed.
    pub bare_us: Vec<f64>,
    /// How much the log grew by what the writer had acknowledged during moves, in bytes, and how
    /// long those took, in s.
    pub written: (u64, f64),
    /// What clients saw while nothing moved, and during moves.
    pub seen: [Timings; 2],
    /// Produce and consume calls that failed during moves.
    pub failed_calls: u64,
    /// Acknowledged records.
    pub acked: u64,
    /// Acknowledged records that are not in the partition, or with other content.
    pub lost: u64,
}

impl Point {
    pub(super) fn new(size: u64, ratio: f64, bandwidth: u64) -> Self {
        Self {
            size,
            ratio,
            bandwidth,
            throttled: bandwidth > 0,
            sibling: false,
            segments: 0,
            route: Route::Next,
            moves: Vec::new(),
            bare_us: Vec::new(),
            written: (0, 0.0),
            seen: Default::default(),
            failed_calls: 0,
            acked: 0,
            lost: 0,
        }
    }

    /// Its W/B, for people.
    pub(crate) fn label(&self) -> String {
        if self.segments > 0 {
            return format!("{}, {} segments", self.ratio, self.segments);
        }

        let remark = match (self.sibling, self.route) {
            (true, _) => " steered",
            (false, Route::Leader) => " to the leader",
            (false, _) => "",
        };
        format!("{}{remark}", self.ratio)
    }

    /// W/B that was reached, by what the writer had acknowledged.
    pub fn reached(&self) -> f64 {
        let (bytes, seconds) = self.written;
        match self.bandwidth {
            0 => 0.0,
            b => bytes as f64 / seconds.max(1e-3) / b as f64,
        }
    }

    /// The moves that flipped.
    pub(crate) fn flipped(&self) -> impl Iterator<Item = &MoveView> {
        self.moves
            .iter()
            .filter(|finished| finished.outcome == "flipped")
    }

    /// Medians of the tails: before the first pass, and behind each.
    pub(super) fn tails(&self) -> Vec<f64> {
        let longest = self
            .flipped()
            .map(|finished| finished.tails.len())
            .max()
            .unwrap_or(0);
        (0..longest.min(TAILS_SHOWN))
            .map(|at| {
                let tails = self
                    .flipped()
                    .filter_map(|finished| finished.tails.get(at).copied());
                Spread::of(tails).p50 as f64
            })
            .collect()
    }

    /// S x (W/B)^i, as many as there are tails; W/B as reached.
    pub(super) fn model(&self) -> Vec<f64> {
        let tails = self.tails();
        let first = tails.first().copied().unwrap_or(0.0);
        (0..tails.len())
            .map(|at| first * self.reached().powi(i32::try_from(at).unwrap_or(i32::MAX)))
            .collect()
    }

    pub(super) fn json(&self) -> Value {
        let spread = |seen: &Timings| {
            json!({
                "produce_us": Spread::from(&seen.produce_us),
                "delivery_us": Spread::from(&seen.delivery_us),
            })
        };
        json!({
            "size_bytes": self.size,
            "wanted_ratio": self.ratio,
            "segments": self.segments,
            "sibling": self.sibling,
            "target": self.route,
            "reached_ratio": self.reached(),
            "bandwidth_bytes_per_s": self.bandwidth,
            "moves": MoveFigures::of(&self.moves),
            "freezes_us": self.moves.iter().map(|finished| finished.freeze_us).collect::<Vec<_>>(),
            "bare_us": self.bare_us,
            "tails": self.tails(),
            "tails_model": self.model(),
            "outside": spread(&self.seen[0]),
            "inside": spread(&self.seen[1]),
            "failed_calls": self.failed_calls,
            "acked": self.acked,
            "lost": self.lost,
        })
    }
}

/// The lag bound of a move that measured this B, with the product's defaults.
pub(super) fn lag_bound(bytes_per_s: u64) -> u64 {
    let mut convergence = CatchUpTracker::new(CatchUpLimits {
        freeze_budget_ms: MOVE_FREEZE_GOAL_MS,
        lag_bound_max_bytes: LAG_AT_FREEZE_MAX_BYTES,
        passes_max: STALLED_COPY_PASSES_MAX,
    });
    if bytes_per_s > 0 {
        // A second at that speed.
        convergence.record_copy_pass(bytes_per_s, 1_000_000);
    }
    convergence.max_lag_for_freeze()
}
