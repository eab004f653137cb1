//! `narad-bench costs`: what a whole job costs the node and its client, with one shard and with several.
//!
//! Invariants: a count is the difference across a measurement that follows a warm-up, so starts and connections are not in it.

use crate::limits::{PAIRS_MIN, TOPIC};
use crate::peers::jobs::{Protocol, Workers};
use crate::report::bars::{BarReport, Bound, Pairs};
use crate::report::machine::Machine;
use crate::report::{render, table};
use crate::rig::RigError;
use crate::rig::bench_cluster::{ClusterArgs, Measured};
use crate::rig::drive::{self, Until};
use crate::rig::turns::compare;
use crate::stop::Stop;
use narad_wire::runtime::counts;
use serde_json::{Map, json};
use std::rc::Rc;

/// Enough that each of four shards is likely to have some.
const PARTITIONS: u32 = 16;
const CASES: [(&str, Protocol, u32); 4] = [
    ("RPC, 1 shard", Protocol::Rpc, 1),
    ("RPC, 2 shards", Protocol::Rpc, 2),
    ("RPC, 4 shards", Protocol::Rpc, 4),
    ("HTTP, 1 shard", Protocol::Http, 1),
];
/// The node's counters `narad_shard_NAME_total`.
const COUNTERS: [&str; 5] = [
    "allocations",
    "system_calls",
    "clock_reads",
    "frames",
    "messages",
];
const NODE_CPU: &str = "node_cpu_us";

/// Figures with their names. One that an older node lacks is not a number.
type Figures = Vec<(String, f64)>;

/// Arguments.
#[derive(Clone, Debug, clap::Args)]
pub struct CostsArgs {
    #[command(flatten)]
    #[allow(missing_docs)]
    pub cluster: ClusterArgs,
    /// Jobs of one measurement
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..))]
    pub jobs: u64,
    /// Measurements of each case; the bar needs nine
    #[arg(long, default_value_t = PAIRS_MIN as u8, value_parser = clap::value_parser!(u8).range(1..))]
    pub turns: u8,
    /// Workers, each with a connection
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..=1_024))]
    pub workers: u16,
    /// Measure only this case
    #[arg(long, value_name = "CASE", value_parser = CASES.map(|case| case.0))]
    pub only: Option<String>,
    /// Exit with 1 when a bar falls short
    #[arg(long)]
    pub check: bool,
}

fn totals(node: &mut Measured) -> Figures {
    let metrics = node.own().metrics();
    let counter = |name| narad_launch::http::metric(&metrics, &format!("narad_shard_{name}_total"));
    let of_node = COUNTERS.map(|name| {
        (
            format!("node_{name}"),
            counter(name).map_or(f64::NAN, |n| n as f64),
        )
    });
    let own = counts::of_thread();
    let others = [
        (NODE_CPU, node.cpu().seconds().unwrap_or(f64::NAN) * 1e6),
        ("client_allocations", own.allocations as f64),
        ("client_system_calls", own.system_calls as f64),
        ("client_clock_reads", own.clock_reads as f64),
        ("client_cpu_us", crate::cpu::thread() * 1e6),
    ];
    let others = others.map(|(name, total)| (name.to_owned(), total));
    of_node.into_iter().chain(others).collect()
}

async fn measure(
    args: &CostsArgs,
    protocol: Protocol,
    shards: u32,
    stop: &Stop,
) -> Result<Figures, RigError> {
    let mut node = Measured::start_with(&args.cluster, 1, &[&format!("--shards={shards}")]).await?;
    node.fresh(TOPIC, PARTITIONS).await?;
    let (count, cpu) = (args.workers.into(), node.cpu().clone());
    let workers = Rc::new(Workers::of_node(&node, protocol, count).await?);
    let until = Until::Calls(args.jobs);
    drive::closed(&workers, count, until, &cpu, stop).await?;
    let before = totals(&mut node);
    let slot = drive::closed(&workers, count, until, &cpu, stop).await?;
    let mut figures = totals(&mut node);
    for ((_, total), (_, before)) in figures.iter_mut().zip(before) {
        *total = (*total - before) / slot.records as f64;
    }
    figures.push(("jobs_per_s".into(), slot.records_per_s()));
    Ok(figures)
}

/// Runs everything; returns the report and its text.
///
/// # Errors
/// [`RigError`].
pub async fn run(args: &CostsArgs, stop: &Stop) -> Result<(String, BarReport), RigError> {
    args.cluster.own_only()?;
    let (machine, mut cases) = (Machine::of(&args.cluster.dir), CASES.to_vec());
    cases.retain(|case| args.only.as_ref().is_none_or(|only| only == case.0));
    let mut runs = vec![Vec::new(); cases.len()];
    for turn in 0..usize::from(args.turns) {
        eprintln!("costs: turn {} of {}", turn + 1, args.turns);
        for at in (turn..turn + cases.len()).map(|at| at % cases.len()) {
            runs[at].push(measure(args, cases[at].1, cases[at].2, stop).await?);
        }
    }
    let names = || cases.iter().map(|case| case.0);
    let mut rows = table(
        &["a job, median (quartiles)"]
            .into_iter()
            .chain(names())
            .collect::<Vec<_>>(),
    );
    let (mut figures, mut bars) = (Map::new(), Vec::new());
    for (at, (figure, _)) in runs[0][0].iter().enumerate() {
        let values = |turns: &Vec<Figures>| turns.iter().map(|turn| turn[at].1).collect::<Vec<_>>();
        let each = || runs.iter().map(|turns| Pairs::of(&values(turns)));
        let cell = |p: Pairs| format!("{:.2} ({:.1} .. {:.1})", p.median, p.q1, p.q3);
        rows.add_row(
            std::iter::once(figure.clone()).chain(each().map(|p| p.map(cell).unwrap_or_default())),
        );
        figures.insert(
            figure.clone(),
            names().zip(each().map(|p| json!(p))).collect(),
        );
        if let (NODE_CPU, [one, _, four, _]) = (figure.as_str(), &runs[..]) {
            let name = "the node's CPU a job, 4 shards / 1";
            compare(&mut bars, name, [four, one].map(values), Bound::AtMost(1.3));
        }
    }
    let report = BarReport {
        command: "costs",
        machine,
        bars,
        figures: figures.into(),
    };
    Ok((format!("{}\n\n{}", render(&rows), report.text()), report))
}
