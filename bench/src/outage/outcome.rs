//! The table and the bars of `outage`.

use super::cases::{Case, Fault};
use super::clients::Language;
use super::tally::{NEW_FROM, Tally};
use super::{OutageArgs, name};
use crate::error::RigError;
use crate::plot::Chart;
use crate::report::bars::{Bar, BarReport, Bound};
use crate::report::machine::Machine;
use crate::report::{self, render, table};
use crate::rig::place::program;
use serde_json::json;

const HEADS: [&str; 15] = [
    "case",
    "client",
    ">jobs",
    ">failed",
    ">produce\nmax",
    ">wait\np50",
    ">wait\np99",
    ">wait\nmax",
    ">new: wait\nmax",
    ">over\ntarget",
    ">stranded",
    ">repeated",
    ">new:\nrepeated",
    ">lost",
    ">rerouted",
];

pub(super) struct CaseResult {
    pub(super) case: Case,
    pub(super) tallies: Result<Vec<(Language, Tally)>, RigError>,
}

/// The figures of all cases.
pub struct Outcome {
    report: BarReport,
    table: String,
    /// Why cases have no figures.
    errors: Vec<String>,
    lost: u64,
}

impl Outcome {
    pub(super) fn new(args: &OutageArgs, machine: Machine, results: Vec<CaseResult>) -> Self {
        let mut rows = table(&HEADS);
        let mut figures = Vec::new();
        let mut bars = Vec::new();
        let mut errors = Vec::new();
        let mut failed = 0;
        let mut lost = 0;

        for CaseResult { case, tallies } in results {
            match &tallies {
                Ok(tallies) => bars.extend(case_bars(case, tallies)),
                Err(error) => errors.push(format!("NOT MEASURED: {case}: {error}")),
            }
            for (language, tally) in tallies.unwrap_or_default() {
                failed += tally.failed;
                lost += tally.lost;
                rows.add_row(row(case, language, &tally));
                figures.push(json!({
                    "case": name(&case.fault),
                    "role": case.role.as_ref().map(name),
                    "client": name(&language),
                    "tally": tally,
                }));
            }
        }
        bars.extend([
            none_allowed("cases not measured", errors.len() as u64),
            none_allowed("produces failed", failed),
            none_allowed("jobs lost", lost),
        ]);

        let setup = json!({
            "narad": program(args.cluster.narad.as_ref()).to_string_lossy(),
            "fault_s": args.seconds,
            "jobs_per_s": args.rate,
            "tls": args.tls,
            "shards": args.shards,
            "parallel": args.parallel,
        });
        let legend =
            format!("Times are in s. New jobs are those from {NEW_FROM:?} into the fault on.");
        Self {
            table: format!("{setup}\n{legend}\n\n{}", render(&rows)),
            report: BarReport {
                command: "outage",
                machine,
                bars,
                figures: json!({"setup": setup, "rows": figures, "errors": errors}),
            },
            errors,
            lost,
        }
    }

    /// Whether every case has figures.
    pub fn is_complete(&self) -> bool {
        self.errors.is_empty()
    }
}

fn none_allowed(name: impl Into<String>, count: u64) -> Bar {
    Bar::single(name, "count", count as f64, Bound::AtMost(0.0))
}

/// A case is as good as its worst client.
fn case_bars(case: Case, tallies: &[(Language, Tally)]) -> Vec<Bar> {
    let worst = |figure: fn(&Tally) -> u64| {
        let figures = tallies.iter().map(|(_, tally)| figure(tally));
        figures.max().unwrap_or(0)
    };
    let none = |label, figure| none_allowed(format!("{case}: {label}"), worst(figure));

    let mut bars = Vec::new();
    if case.fault.is_false_alarm() {
        bars.push(none("jobs repeated", |tally| tally.repeated));
    } else {
        let name = format!("{case}: longest wait of a new job");
        let wait_s = worst(|tally| tally.new_wait_max_ms) as f64 / 1e3;
        let target = Bound::AtMost(case.fault.target().as_secs_f64());
        bars.push(Bar::single(name, "s", wait_s, target));
        bars.push(none("new jobs repeated", |tally| tally.new_repeated));
    }
    if case.fault == Fault::Healthy {
        bars.push(none("jobs rerouted", |tally| tally.rerouted));
    }
    bars
}

fn row(case: Case, language: Language, tally: &Tally) -> [String; HEADS.len()] {
    let seconds = |ms: u64| format!("{:.2}", ms as f64 / 1e3);
    [
        case.to_string(),
        name(&language),
        tally.jobs.to_string(),
        tally.failed.to_string(),
        seconds(tally.produce_max_ms),
        seconds(tally.wait_ms.p50),
        seconds(tally.wait_ms.p99),
        seconds(tally.wait_ms.max),
        seconds(tally.new_wait_max_ms),
        tally.over_target.to_string(),
        tally.stranded.to_string(),
        tally.repeated.to_string(),
        tally.new_repeated.to_string(),
        tally.lost.to_string(),
        tally.rerouted.to_string(),
    ]
}

impl report::Outcome for Outcome {
    fn report(&self) -> &BarReport {
        &self.report
    }

    fn text(&self) -> String {
        let mut parts = vec![self.table.clone(), self.report.text()];
        parts.extend_from_slice(&self.errors);
        parts.push(format!("lost: {}", self.lost));
        parts.join("\n\n")
    }

    fn lost(&self) -> u64 {
        self.lost
    }

    fn charts(&self) -> Vec<(&'static str, Chart)> {
        Vec::new()
    }
}
