//! `narad-bench costs`: what a whole job costs the node and its client, with one shard and with
//! those of a large machine. The cases in `scale` add what many topics, consumers, jobs and nodes
//! cost.
//!
//! Invariants: a count is the difference across a measurement that follows a warm-up, so starts,
//! new connections and their first moves are not in it.

mod cases;
mod idle;
mod measure;
mod scale;

use crate::error::RigError;
use crate::limits::PAIRS_MIN;
use crate::report::bars::{Bar, BarReport, Pairs};
use crate::report::machine::Machine;
use crate::report::{render, table};
use crate::rig::bench_cluster::ClusterArgs;
use crate::rig::rounds::ratios;
use crate::stop::Stop;
use cases::{Case, Rule, Work};
use scale::ScaleCase;
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;
use std::path::PathBuf;

/// Figures with their names. One that an older node lacks is not a number.
type Figures = Vec<(&'static str, f64)>;

/// The rounds of each case, in the order of the cases.
struct Runs(Vec<(String, Vec<Figures>)>);

/// Arguments.
#[derive(Clone, Debug, clap::Args)]
pub struct CostsArgs {
    #[command(flatten)]
    #[allow(missing_docs)]
    pub cluster: ClusterArgs,
    /// Jobs of one measurement; a quarter of them where one job runs at a time
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..))]
    pub jobs: u64,
    /// Measurements of each case; a bar needs nine
    #[arg(long, default_value_t = PAIRS_MIN as u8, value_parser = clap::value_parser!(u8).range(1..))]
    pub turns: u8,
    /// Workers of the busy and the paced cases, each with a connection
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..=1_024))]
    pub workers: u16,
    /// Measure only the cases whose names begin so: busy, paced, one worker, waiting, idle nodes,
    /// RPC, HTTP or scale
    #[arg(long, value_name = "CASE")]
    pub only: Vec<String>,
    /// Another narad program that takes the same turns, except in the cases of scale
    #[arg(long, value_name = "PATH")]
    pub baseline: Option<PathBuf>,
    /// Exit with 1 when a bar falls short
    #[arg(long)]
    pub check: bool,
}

impl CostsArgs {
    fn wants(&self, case: &str) -> bool {
        self.only.is_empty() || self.only.iter().any(|start| case.starts_with(start))
    }

    fn cases(&self) -> Result<Vec<Case>, RigError> {
        let mut cases = cases::all();
        let mut all: Vec<_> = cases.iter().map(|case| case.name.as_str()).collect();
        all.extend(ScaleCase::ALL.map(ScaleCase::name));

        let is_known = |start: &&String| all.iter().any(|name| name.starts_with(*start));
        if let Some(unknown) = self.only.iter().find(|start| !is_known(start)) {
            let all = all.join("\n");
            let message = format!("no case begins with {unknown:?}; the cases are:\n{all}");
            return Err(RigError::Failed(message));
        }

        cases.retain(|case| self.wants(&case.name));
        if self.baseline.is_some() {
            cases = cases
                .into_iter()
                .flat_map(|case| [Some(case.clone()), case.at_baseline()])
                .flatten()
                .collect();
        }
        Ok(cases)
    }
}

impl Runs {
    /// A figure's value in each round of a case.
    fn values(&self, case: &str, figure: &str) -> Option<Vec<f64>> {
        let (_, rounds) = self.0.iter().find(|(name, _)| name == case)?;
        let value = |round: &Figures| Some(round.iter().find(|(name, _)| *name == figure)?.1);
        rounds.iter().map(value).collect()
    }

    /// The bar of a rule whose cases were measured.
    fn bar(&self, rule: Rule) -> Option<Bar> {
        let values = self.values(&rule.case, rule.figure)?;
        let Some(over) = rule.over else {
            return Some(Bar::median(rule.name, "count", &values, rule.bound));
        };
        let others = self.values(&over, rule.figure)?;
        Some(Bar::paired(
            rule.name,
            &ratios(&values, &others),
            rule.bound,
        ))
    }

    /// By figure and case.
    fn json(&self) -> Value {
        let mut figures = BTreeMap::<&str, Map<String, Value>>::new();
        for (case, rounds) in &self.0 {
            for (figure, _) in &rounds[0] {
                let pairs = Pairs::of(&self.values(case, figure).unwrap_or_default());
                let by_case = figures.entry(figure).or_default();
                by_case.insert(case.clone(), json!(pairs));
            }
        }
        json!(figures)
    }

    /// A table for each run of cases with the same figures. The first two figures have their
    /// quartiles.
    fn text(&self) -> String {
        let same =
            |left: &(_, Vec<Figures>), next: &(_, Vec<Figures>)| left.1[0][0].0 == next.1[0][0].0;
        let tables = self.0.chunk_by(same).map(|cases| {
            let figures = || cases[0].1[0].iter().map(|(figure, _)| *figure);
            let heads: Vec<_> = figures()
                .map(|name| format!(">{}", name.replace('_', "\n")))
                .collect();
            let heads = ["median (quartiles)"]
                .into_iter()
                .chain(heads.iter().map(String::as_str));
            let mut rows = table(&heads.collect::<Vec<_>>());
            for (case, _) in cases {
                let cells = figures().enumerate().map(|(nth, figure)| {
                    match Pairs::of(&self.values(case, figure).unwrap_or_default()) {
                        Some(p) if nth < 2 => {
                            format!("{:.0} ({:.0} .. {:.0})", p.median, p.q1, p.q3)
                        }
                        Some(p) => format!("{:.2}", p.median),
                        None => String::new(),
                    }
                });
                rows.add_row(std::iter::once(case.clone()).chain(cells));
            }
            render(&rows)
        });
        tables.collect::<Vec<_>>().join("\n\n")
    }
}

/// Measures the cases that start new nodes for each round.
async fn measure_rounds(args: &CostsArgs, stop: &Stop) -> Result<Runs, RigError> {
    let cases = args.cases()?;
    if cases.is_empty() {
        return Ok(Runs(Vec::new()));
    }

    let mut runs = Runs(
        cases
            .iter()
            .map(|case| (case.name.clone(), Vec::new()))
            .collect(),
    );
    let mut peaks = measure::Peaks::default();
    for round in 0..usize::from(args.turns) {
        eprintln!("costs: turn {} of {}", round + 1, args.turns);
        // Cases that are compared stand next to each other, and take turns in going first.
        for at in 0..cases.len() {
            let at = [at, cases.len() - 1 - at][round % 2];
            let case = &cases[at];
            let cluster = ClusterArgs {
                narad: [&args.cluster.narad, &args.baseline][usize::from(case.is_baseline)].clone(),
                ..args.cluster.clone()
            };
            runs.0[at].1.push(match case.work {
                Work::IdleNodes(workers) => idle::measure(&cluster, case, workers).await?,
                _ => measure::jobs(args, &cluster, case, &mut peaks, stop).await?,
            });
        }
    }
    Ok(runs)
}

/// Runs everything; returns the report and its text.
pub async fn run(args: &CostsArgs, stop: &Stop) -> Result<(String, BarReport), RigError> {
    let machine = Machine::of(&args.cluster.dir);

    let mut runs = measure_rounds(args, stop).await?;
    let rules = cases::rules().into_iter();
    let mut bars: Vec<_> = rules.filter_map(|rule| runs.bar(rule)).collect();

    for case in ScaleCase::ALL {
        if args.wants(case.name()) {
            let findings = case.measure(args, stop).await?;
            runs.0.extend(findings.sides);
            bars.extend(findings.bars);
        }
    }

    let report = BarReport {
        command: "costs",
        machine,
        bars,
        figures: runs.json(),
    };
    Ok((format!("{}\n\n{}", runs.text(), report.text()), report))
}
