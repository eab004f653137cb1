//! `narad-bench outage`: how long new jobs wait while a node is sick.
//!
//! Invariants: each case has a network and a cluster of its own; a case that cannot be measured
//! fails the run, but does not cost it the other cases' figures.

mod cases;
mod clients;
mod disk;
mod failover;
mod faults;
mod load;
mod measure;
mod outcome;
pub mod overload;
mod process;
pub mod rust_client;
mod tally;
mod testbed;
mod workloads;

pub use outcome::Outcome;

use crate::error::RigError;
use crate::report::machine::Machine;
use crate::rig::bench_cluster::ClusterArgs;
use crate::stop::Stop;
use cases::{Case, Fault, Role, Route};
use clap::ValueEnum;
use outcome::CaseResult;
use std::path::PathBuf;
use std::sync::Mutex;
use workloads::Language;

/// A topic's default, which gives each node one.
const PARTITIONS: u32 = 3;

/// Arguments.
#[derive(Clone, Debug, clap::Args)]
pub struct OutageArgs {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// How the clients reach the nodes (default: both)
    #[arg(long, value_delimiter = ',', value_name = "ROUTE,…")]
    routes: Vec<Route>,
    /// The faults and false alarms (default: all)
    #[arg(long, value_delimiter = ',', value_name = "CASE,…")]
    cases: Vec<Fault>,
    /// What the victim is when the fault begins (default: both)
    #[arg(long, value_delimiter = ',', value_name = "ROLE,…")]
    roles: Vec<Role>,
    /// The clients, which run at once, each on its own topics (default: all)
    #[arg(long, value_delimiter = ',', value_name = "CLIENT,…")]
    clients: Vec<Language>,
    /// How long a fault lasts, except short-pause and disk-stall; a node is dead after 15
    #[arg(long, default_value_t = 25, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
    /// Jobs a second of each client; from 10 on, so that the victim gets one as the fault begins
    #[arg(long, default_value_t = 10, value_name = "N", value_parser = clap::value_parser!(u32).range(10..=1_000))]
    rate: u32,
    /// Instead of the faults, offer one node up to five times what its model disk can write
    #[arg(long, conflicts_with_all = ["routes", "cases", "roles", "seconds", "rate", "tls", "parallel"])]
    pub overload: bool,
    /// With --overload, the producers' timeout for one attempt
    #[arg(long, default_value_t = 10_000, value_name = "MS", requires = "overload", value_parser = clap::value_parser!(u32).range(1..))]
    call_ms: u32,
    /// Require TLS and logins
    #[arg(long)]
    tls: bool,
    /// Shards of each node
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    shards: u16,
    /// Cases that run side by side; full-load always runs alone
    #[arg(long, default_value_t = 4, value_name = "N", value_parser = clap::value_parser!(u8).range(1..))]
    parallel: u8,
    /// Where scripts/bench.sh has installed the Python and Node.js packages (default: outage, in
    /// this program's target directory)
    #[arg(long, value_name = "DIR")]
    packages: Option<PathBuf>,
    /// Also write the report into this directory, as text and JSON
    #[arg(long, value_name = "DIR")]
    pub out: Option<PathBuf>,
    /// Exit with 1 when a bar falls short
    #[arg(long)]
    pub check: bool,
}

/// The values that an option names, each once, or all if it names none.
fn chosen<T: ValueEnum + PartialEq>(named: &[T]) -> Vec<T> {
    let mut values = T::value_variants().to_vec();
    values.retain(|value| named.is_empty() || named.contains(value));
    values
}

/// A value as the command line spells it.
fn name(value: &impl ValueEnum) -> String {
    let spelling = value.to_possible_value().expect("no value is skipped");
    spelling.get_name().to_owned()
}

/// Runs the chosen cases.
pub fn run(args: &OutageArgs, stop: &Stop) -> Result<Outcome, RigError> {
    let machine = Machine::of(&args.cluster.dir);

    let on_route = |route| Case::combine(route, &chosen(&args.cases), &chosen(&args.roles));
    let cases = Vec::from_iter(chosen(&args.routes).into_iter().flat_map(on_route));
    if cases.is_empty() {
        let why = "that route has none of these cases; --help lists its own";
        return Err(RigError::Failed(why.into()));
    }

    // A full load takes the processors and the disk from every cluster on the machine.
    let is_loud = |case: &Case| case.fault == Fault::FullLoad;
    let (loud, quiet) = cases.into_iter().partition(is_loud);
    let mut results = side_by_side(args, quiet, args.parallel, stop);
    results.extend(side_by_side(args, loud, 1, stop));
    stop.check()?;

    results.sort_by_key(|result| result.case);
    Ok(Outcome::new(args, machine, results))
}

/// Cases need threads, because a thread is in one network namespace at a time.
fn side_by_side(args: &OutageArgs, cases: Vec<Case>, threads: u8, stop: &Stop) -> Vec<CaseResult> {
    let waiting = Mutex::new(cases.into_iter());
    let next_case = || waiting.lock().expect("no holder panics").next();
    let results = Mutex::new(Vec::new());

    let run_cases = || {
        while let Some(case) = next_case().filter(|_| !stop.wanted()) {
            eprintln!("outage: {case}");
            let clients = measure::run(args, case, stop);
            let mut results = results.lock().expect("no holder panics");
            results.push(CaseResult { case, clients });
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(run_cases);
        }
    });

    results.into_inner().expect("no holder panics")
}
