//! The tables and the bars of `outage`.

use super::cases::{Case, Fault, Route};
use super::failover::{self, Count, Failover};
use super::tally::{NEW_FROM, Tally};
use super::workloads::Language;
use super::{OutageArgs, name};
use crate::error::RigError;
use crate::plot::Chart;
use crate::report::bars::{Bar, BarReport, Bound};
use crate::report::machine::Machine;
use crate::report::{self, render, table};
use crate::rig::place::program;
use serde_json::json;

const PROXY_HEADS: [&str; 15] = [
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

const DIRECT_HEADS: [&str; 14] = [
    "case",
    "client",
    ">jobs",
    ">failed",
    ">ids: produce\nmax",
    ">slow\nproduces",
    ">first\nproduce",
    ">idle:\nresumes",
    ">busy:\nresumes",
    ">idle: wait\nmax",
    ">ids:\nstranded",
    ">later\nstalls",
    ">healthy:\nrepeated",
    ">lost",
];

/// Of one language in one case.
pub(super) struct Figures {
    pub(super) language: Language,
    pub(super) tally: Tally,
    /// Only on the direct route.
    pub(super) failover: Option<Failover>,
}

pub(super) struct CaseResult {
    pub(super) case: Case,
    pub(super) clients: Result<Vec<Figures>, RigError>,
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
        let tables = tables(&results);
        let mut figures = Vec::new();
        let mut bars = Vec::new();
        let mut errors = Vec::new();
        let mut failed = 0;
        let mut lost = 0;

        for CaseResult { case, clients } in results {
            match &clients {
                Ok(clients) => bars.extend(case_bars(case, clients)),
                Err(error) => errors.push(format!("NOT MEASURED: {case}: {error}")),
            }
            for client in clients.unwrap_or_default() {
                failed += client.tally.failed;
                lost += client.tally.lost;
                figures.push(json!({
                    "route": name(&case.route),
                    "case": name(&case.fault),
                    "role": case.role.as_ref().map(name),
                    "client": name(&client.language),
                    "tally": client.tally,
                    "failover": client.failover,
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
        Self {
            table: format!("{setup}\n{tables}"),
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
fn case_bars(case: Case, clients: &[Figures]) -> Vec<Bar> {
    let worst = |figure: fn(&Tally) -> u64| {
        let figures = clients.iter().map(|client| figure(&client.tally));
        figures.max().unwrap_or(0)
    };
    let none = |label, figure| none_allowed(format!("{case}: {label}"), worst(figure));

    let mut bars = Vec::new();
    if case.route == Route::Direct {
        let failovers = clients.iter().flat_map(|client| &client.failover);
        bars = failover::bars(case, &Vec::from_iter(failovers));
    }
    if case.fault.is_false_alarm() {
        bars.push(none("jobs repeated", |tally| tally.repeated));
    } else if case.route == Route::Proxy {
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

/// A table for each route that has figures.
fn tables(results: &[CaseResult]) -> String {
    let mut proxy = table(&PROXY_HEADS);
    let mut direct = table(&DIRECT_HEADS);
    for CaseResult { case, clients } in results {
        for client in clients.iter().flatten() {
            match &client.failover {
                None => proxy.add_row(proxy_row(*case, client.language, &client.tally)),
                Some(failover) => direct.add_row(direct_row(*case, client, failover)),
            };
        }
    }

    let new = format!("New jobs are those from {NEW_FROM:?} into the fault on.");
    let unsent = "In brackets are the jobs that came after their producer could know.";
    let mut texts = Vec::new();
    for (legend, rows) in [(new.as_str(), proxy), (unsent, direct)] {
        if !rows.is_empty() {
            texts.push(format!("Times are in s. {legend}\n\n{}", render(&rows)));
        }
    }
    texts.join("\n\n")
}

fn seconds(ms: u64) -> String {
    format!("{:.2}", ms as f64 / 1e3)
}

fn direct_row(case: Case, client: &Figures, failover: &Failover) -> [String; DIRECT_HEADS.len()] {
    let count = |count: &Count| format!("{} ({})", count.all, count.unsent);
    [
        case.to_string(),
        name(&client.language),
        client.tally.jobs.to_string(),
        client.tally.failed.to_string(),
        seconds(failover.ids_produce_max_ms),
        count(&failover.slow_produces),
        seconds(failover.first_produce_ms),
        seconds(failover.idle_resumed_ms),
        seconds(failover.busy_resumed_ms),
        seconds(failover.idle_wait_max_ms),
        count(&failover.ids_stranded),
        failover.later_stalls.to_string(),
        failover.healthy_repeated.to_string(),
        client.tally.lost.to_string(),
    ]
}

fn proxy_row(case: Case, language: Language, tally: &Tally) -> [String; PROXY_HEADS.len()] {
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
