//! What a run of `freeze` came to: its points, as a table, as JSON and as plots.
//!
//! Invariants: quantiles come from every sample; the model stands beside what was measured;
//! a figure that has no samples is shown as `-`.

use super::jobs::Compared;
use super::pauses::{self, Pauses};
use super::point::Point;
use super::{FreezeArgs, bars};
use crate::link::Link;
use crate::load::Timings;
use crate::plot::{Chart, Series};
use crate::report::bars::BarReport;
use crate::report::machine::Machine;
use crate::report::{self, MoveFigures, Spread, mib, ms, render, spread_ms, table};
use crate::rig::moves::Route;
use serde_json::json;

/// Everything.
#[derive(Debug)]
pub struct Outcome {
    report: BarReport,
    pub(crate) points: Vec<Point>,
    jobs: Option<Compared>,
    pauses: Vec<Pauses>,
}

impl Outcome {
    pub(super) fn new(
        args: &FreezeArgs,
        link: Option<&Link>,
        machine: Machine,
        points: Vec<Point>,
        jobs: Option<Compared>,
        pauses: Vec<Pauses>,
    ) -> Self {
        let figures = json!({
            "bandwidth_bytes_per_s": args.b(),
            "moves_a_point": args.moves,
            "points": points.iter().map(Point::json).collect::<Vec<_>>(),
            "jobs": jobs,
            "pauses": pauses,
        });

        let mut bars = match link {
            _ if points.is_empty() => Vec::new(),
            Some(link) => bars::over(link, &points),
            None => bars::of(&points),
        };
        bars.extend(jobs.iter().flat_map(Compared::bars));
        bars.extend(pauses.iter().flat_map(Pauses::bars));

        let mut report = BarReport {
            command: "freeze",
            machine,
            bars,
            figures,
        };
        if let Some(link) = link {
            link.describe(&mut report);
        }
        Self {
            report,
            points,
            jobs,
            pauses,
        }
    }

    fn points_table(&self) -> String {
        let mut out = table(&[
            ">MiB",
            ">W/B",
            ">reached",
            ">moves",
            ">B MiB/s",
            ">passes",
            ">tail KiB",
            ">conv",
            ">freeze ms p50/p99/max",
            ">settle/drain/persist/install/flip/takeover",
            ">produce",
            ">delivery",
            ">lost",
        ]);

        for point in &self.points {
            let moves = MoveFigures::of(&point.moves);
            let parts = moves.split_us.iter();
            let parts: Vec<String> = parts.map(|(_, p)| ms(p.p50, p.count)).collect();
            let p99 = |of: fn(&Timings) -> Spread| {
                let [outside, inside] = [&point.seen[0], &point.seen[1]].map(of);
                format!(
                    "{} / {}",
                    ms(outside.p99, outside.count),
                    ms(inside.p99, inside.count)
                )
            };

            out.add_row(vec![
                mib(point.size),
                point.label(),
                format!("{:.2}", point.reached()),
                format!("{}/{}", moves.moves, point.moves.len()),
                mib(moves.bytes_per_s),
                format!("{}-{}", moves.passes.p50, moves.passes.max),
                format!(
                    "{}-{}",
                    moves.tail_bytes.p50 >> 10,
                    moves.tail_bytes.max >> 10
                ),
                format!("{}/{}", moves.converged, moves.moves),
                spread_ms(&moves.freeze_us),
                parts.join(" / "),
                p99(|seen| Spread::from(&seen.produce_us)),
                p99(|seen| Spread::from(&seen.delivery_us)),
                point.lost.to_string(),
            ]);
        }
        render(&out)
    }

    fn tails_table(&self) -> String {
        let mut out = table(&[">W/B", "KiB left behind each pass, measured | S x (W/B)^i"]);
        for point in self.ratios().filter(|p| p.ratio > 0.0) {
            let pairs = point.tails().into_iter().zip(point.model());
            let pairs: Vec<String> = pairs
                .take(10)
                .map(|(tail, model)| format!("{:.0} | {:.0}", tail / 1024.0, model / 1024.0))
                .collect();
            out.add_row(vec![point.label(), pairs.join("   ")]);
        }
        render(&out)
    }

    fn ratios(&self) -> impl Iterator<Item = &Point> {
        self.points
            .iter()
            .filter(|point| point.segments == 0)
            .filter(|point| point.throttled && !point.sibling && point.route != Route::Leader)
    }

    fn freeze_chart(&self) -> Chart {
        let line = |name: &str, colour, dashed, of: &dyn Fn(&Point) -> f64| Series {
            name: name.into(),
            points: self
                .ratios()
                .map(|point| (point.ratio, of(point)))
                .collect(),
            dashed,
            colour,
        };

        let freeze = |point: &Point| MoveFigures::of(&point.moves).freeze_us;
        let at_rest = self.ratios().find(|point| point.ratio == 0.0);
        let at_rest = at_rest.map_or(0.0, |point| freeze(point).p50 as f64 / 1e3);
        let tail_over_b = |point: &Point| {
            let tail = MoveFigures::of(&point.moves).tail_bytes.p50 as f64;
            at_rest + tail / point.bandwidth as f64 * 1e3
        };

        let steered = self.points.iter().filter(|point| point.sibling);
        let steered = Series {
            name: "p50, steered".into(),
            points: steered
                .map(|point| (point.ratio, freeze(point).p50 as f64 / 1e3))
                .collect(),
            dashed: false,
            colour: 4,
        };

        Chart {
            title: "How long a moving partition takes no appends".into(),
            x: "W/B: write rate over copy bandwidth".into(),
            y: "freeze, ms".into(),
            falling: false,
            series: vec![
                line("p50", 0, false, &|p| freeze(p).p50 as f64 / 1e3),
                line("p99", 1, false, &|p| freeze(p).p99 as f64 / 1e3),
                line("max", 2, false, &|p| freeze(p).max as f64 / 1e3),
                line("freeze at 0 + tail / B", 3, true, &tail_over_b),
                steered,
            ],
        }
    }

    fn tails_chart(&self) -> Chart {
        let mut series = Vec::new();
        for (at, point) in self.ratios().filter(|p| p.ratio > 0.0).enumerate() {
            let kib = |tails: Vec<f64>| {
                let tails = tails.into_iter().enumerate();
                tails.map(|(i, t)| (i as f64, t / 1024.0)).collect()
            };
            for (name, tails, dashed) in [
                (format!("W/B = {}", point.ratio), point.tails(), false),
                (format!("{} by the model", point.ratio), point.model(), true),
            ] {
                series.push(Series {
                    name,
                    points: kib(tails),
                    dashed,
                    colour: at,
                });
            }
        }
        Chart {
            title: "What is left behind each pass".into(),
            x: "passes".into(),
            y: "tail, KiB".into(),
            falling: true,
            series,
        }
    }

    fn sizes_chart(&self) -> Chart {
        let sizes = || self.points.iter().filter(|point| !point.throttled);
        let line = |name: &str, colour, of: &dyn Fn(&Point) -> f64| Series {
            name: name.into(),
            points: sizes()
                .map(|p| (p.size as f64 / f64::from(1 << 20), of(p)))
                .collect(),
            dashed: false,
            colour,
        };
        Chart {
            title: "Freeze without writes, against the partition's size".into(),
            x: "size, MiB".into(),
            y: "ms".into(),
            falling: false,
            series: vec![
                line("freeze, p50", 0, &|p| {
                    MoveFigures::of(&p.moves).freeze_us.p50 as f64 / 1e3
                }),
                line("freeze, max", 1, &|p| {
                    MoveFigures::of(&p.moves).freeze_us.max as f64 / 1e3
                }),
                line("the same steps bare, p50", 2, &|p| {
                    Spread::of(p.bare_us.iter().map(|us| *us as u64)).p50 as f64 / 1e3
                }),
            ],
        }
    }
}

impl report::Outcome for Outcome {
    fn report(&self) -> &BarReport {
        &self.report
    }

    /// The points, how the tails shrank, what clients saw, the bars.
    fn text(&self) -> String {
        let mut parts = Vec::new();
        if !self.points.is_empty() {
            let legend = "parts of the freeze are medians in ms; produce and delivery are p99 in ms, \
                          outside / during moves";
            parts.extend([self.points_table(), legend.into(), self.tails_table()]);
        }
        parts.extend(self.jobs.as_ref().map(Compared::table));
        if !self.pauses.is_empty() {
            parts.push(pauses::text(&self.pauses));
        }

        parts.extend([self.report.text(), format!("lost: {}", self.lost())]);
        parts.join("\n\n")
    }

    fn lost(&self) -> u64 {
        self.points.iter().map(|point| point.lost).sum()
    }

    fn charts(&self) -> Vec<(&'static str, Chart)> {
        if self.points.is_empty() {
            return Vec::new();
        }
        vec![
            ("freeze", self.freeze_chart()),
            ("freeze-tails", self.tails_chart()),
            ("freeze-sizes", self.sizes_chart()),
        ]
    }
}
