//! Figures of a run for people and for programs: freezes, bandwidth, and tables of them.
//!
//! Invariants: quantiles come from histograms of every sample, never from averages;
//! an empty sample is shown as `-`, not as 0.

use comfy_table::{CellAlignment, ContentArrangement, Table, presets};
use hdrhistogram::Histogram;
use narad_wire::client::{FreezeSplitView, MoveView};
use serde::Serialize;
use std::time::Instant;

/// Has three digits and grows by itself, since the range of a time is not known in advance.
pub fn histogram() -> Histogram<u64> {
    Histogram::new(3).expect("three digits are allowed")
}

/// Records the µs that have passed.
pub fn record_since(times: &mut Histogram<u64>, since: Instant) {
    let us = u64::try_from(since.elapsed().as_micros()).unwrap_or(u64::MAX);
    times.record(us.max(1)).expect("the histogram grows");
}

/// p50, p99 and the largest of a sample, in its own unit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Spread {
    /// Samples.
    pub count: u64,
    /// Median.
    pub p50: u64,
    /// 99th percentile.
    pub p99: u64,
    /// Largest.
    pub max: u64,
}

impl Spread {
    /// Of these values.
    pub fn of(values: impl IntoIterator<Item = u64>) -> Self {
        let mut histogram = histogram();
        for value in values {
            histogram.record(value).expect("the histogram grows");
        }
        Self::from(&histogram)
    }
}

impl From<&Histogram<u64>> for Spread {
    fn from(histogram: &Histogram<u64>) -> Self {
        if histogram.is_empty() {
            return Self::default();
        }
        Self {
            count: histogram.len(),
            p50: histogram.value_at_quantile(0.5),
            p99: histogram.value_at_quantile(0.99),
            max: histogram.max(),
        }
    }
}

/// A part of a freeze: its name and how to read it, in µs.
pub type Part = (&'static str, fn(&FreezeSplitView) -> u64);

/// The six parts of a freeze.
pub const PARTS: [Part; 6] = [
    ("settle", |split| split.settle_us),
    ("drain", |split| split.drain_us),
    ("persist", |split| split.persist_us),
    ("install", |split| split.install_us),
    ("flip", |split| split.flip_us),
    ("takeover", |split| split.takeover_us),
];

/// What the moves of a run came to.
#[derive(Clone, Debug, Default, Serialize)]
pub struct MoveFigures {
    /// Moves that ended with a new owner.
    pub moves: u64,
    /// Moves that ended otherwise.
    pub not_flipped: u64,
    /// Bytes that went to the new owners.
    pub bytes: u64,
    /// B: all bytes over the time of all moves, in bytes/s.
    pub bytes_per_s: u64,
    /// Moves whose tail came below the lag bound before the freeze.
    pub converged: u64,
    /// Whole freezes, in µs.
    pub freeze_us: Spread,
    /// Parts of them, in µs, in the order of [`PARTS`].
    pub split_us: Vec<(&'static str, Spread)>,
    /// Copy passes.
    pub passes: Spread,
    /// Bytes left at the end of the last pass.
    pub tail_bytes: Spread,
}

impl MoveFigures {
    /// Of finished moves.
    pub fn of(finished: &[MoveView]) -> Self {
        let flipped: Vec<&MoveView> = finished
            .iter()
            .filter(|view| view.outcome == "flipped")
            .collect();
        let bytes: u64 = flipped.iter().map(|view| view.bytes_done).sum();
        let elapsed_ms: u64 = flipped.iter().map(|view| view.elapsed_ms).sum();
        let frozen = |view: &&&MoveView| view.freeze_us > 0;

        Self {
            moves: flipped.len() as u64,
            not_flipped: (finished.len() - flipped.len()) as u64,
            bytes,
            bytes_per_s: bytes
                .saturating_mul(1_000)
                .checked_div(elapsed_ms)
                .unwrap_or(0),
            converged: flipped.iter().filter(|view| view.converged).count() as u64,
            freeze_us: Spread::of(flipped.iter().filter(frozen).map(|view| view.freeze_us)),
            split_us: PARTS
                .iter()
                .map(|(name, part)| {
                    let values = flipped.iter().filter(frozen).map(|view| part(&view.split));
                    (*name, Spread::of(values))
                })
                .collect(),
            passes: Spread::of(flipped.iter().map(|view| u64::from(view.passes))),
            tail_bytes: Spread::of(flipped.iter().filter_map(|view| view.tails.last().copied())),
        }
    }
}

/// A table; heads that begin with `>` are set to the right.
pub fn table(heads: &[&str]) -> Table {
    let mut table = Table::new();
    table
        .load_style(presets::NOTHING)
        .set_content_arrangement(ContentArrangement::Disabled)
        .set_header(heads.iter().map(|head| head.trim_start_matches('>')));
    for (at, head) in heads.iter().enumerate() {
        let column = table.column_mut(at).expect("a head makes a column");
        column.set_padding((0, 2));
        if head.starts_with('>') {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    table
}

/// A table as text, without blanks at the ends of lines.
pub fn render(table: &Table) -> String {
    let lines = table.lines().map(|line| line.trim_end().to_owned());
    lines.collect::<Vec<_>>().join("\n")
}

/// Microseconds as milliseconds with two digits, or `-`.
pub fn ms(us: u64, samples: u64) -> String {
    if samples == 0 {
        return "-".to_owned();
    }
    format!("{:.2}", us as f64 / 1e3)
}

/// p50 / p99 / max in milliseconds.
pub fn spread_ms(spread: &Spread) -> String {
    let Spread {
        count,
        p50,
        p99,
        max,
    } = *spread;
    format!(
        "{} / {} / {}",
        ms(p50, count),
        ms(p99, count),
        ms(max, count)
    )
}

/// Bytes as MiB with one digit.
pub fn mib(bytes: u64) -> String {
    format!("{:.1}", bytes as f64 / f64::from(1 << 20))
}

#[cfg(test)]
mod tests {
    use super::*;
    use narad_wire::build_view;

    fn flipped(freeze_us: u64, bytes_done: u64) -> MoveView {
        build_view!(MoveView {
            outcome: "flipped".into(),
            freeze_us,
            bytes_done,
            elapsed_ms: 500,
            passes: 2,
            tails: vec![9_000, 40],
            converged: true,
            split: FreezeSplitView {
                drain_us: freeze_us / 2,
                ..FreezeSplitView::default()
            },
        })
    }

    #[test]
    fn figures_add_up() {
        let mut moves: Vec<MoveView> = (1..=4).map(|n| flipped(n * 100, 1_000)).collect();
        moves.push(build_view!(MoveView {
            outcome: "cancelled".into(),
        }));
        let figures = MoveFigures::of(&moves);
        assert_eq!(
            (figures.moves, figures.not_flipped, figures.bytes),
            (4, 1, 4_000)
        );
        assert_eq!(figures.bytes_per_s, 2_000);
        assert_eq!((figures.freeze_us.count, figures.freeze_us.max), (4, 400));
        assert_eq!(
            figures.split_us[1],
            ("drain", Spread::of([50, 100, 150, 200]))
        );
        assert_eq!(figures.tail_bytes.max, 40);
    }

    #[test]
    fn nothing_is_shown_as_nothing() {
        assert_eq!(spread_ms(&Spread::default()), "- / - / -");
        assert_eq!(spread_ms(&Spread::of([1_500])), "1.50 / 1.50 / 1.50");
        assert_eq!(MoveFigures::of(&[]).bytes_per_s, 0);
    }
}
