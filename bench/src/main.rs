//! The `narad-bench` program.
//!
//! Invariants: 0 when the run is good, 1 when a record is lost or the run failed, 2
//! for wrong usage.

use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use narad_bench::backlog::{self, BacklogArgs};
use narad_bench::cluster::{self, ClusterRunArgs};
use narad_bench::copy::{self, CopyArgs};
use narad_bench::costs::{self, CostsArgs};
use narad_bench::drain::{self, DrainArgs};
use narad_bench::error::RigError;
use narad_bench::flow::{self, FlowArgs};
use narad_bench::freeze::{self, FreezeArgs};
use narad_bench::neighbours::{self, NeighboursArgs};
use narad_bench::once::{self, OnceArgs};
use narad_bench::outage::{self, OutageArgs};
use narad_bench::peers::{self, PeersArgs};
use narad_bench::produce::{self, ProduceArgs};
use narad_bench::report::Outcome;
use narad_bench::report::bars::BarReport;
use narad_bench::rig::echo::{self, EchoKind};
use narad_bench::stop::Stop;
use narad_bench::storage::{self, StorageArgs};
use narad_bench::throttle::{self, ThrottleArgs};
use narad_check::program::{CheckCommand, execute, print};
use std::error::Error;
use std::path::Path;
use std::process::ExitCode;

/// The node's, for what is measured in this process.
#[global_allocator]
static ALLOCATOR: narad_storage::memory::Allocator = narad_storage::memory::Allocator;

// The node's, for the clients that load it; as `build.rs` asks the linker to.
narad_wire::runtime_hooks!();
narad_wire::runtime::counting_hooks!();
narad_wire::runtime::small_pages_hook!();

/// Measures and checks a Narad cluster from outside.
#[derive(Debug, Parser)]
#[command(version, about, max_term_width = 100, arg_required_else_help = true)]
struct Cli {
    /// Machine-readable output: one JSON document
    #[arg(long, global = true)]
    json: bool,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Measure a running cluster by real moves: syncs, bandwidth, freezes and drains
    Cluster(Box<ClusterRunArgs>),
    /// Load on a running cluster, with proof by content that nothing is lost
    Check(CheckCommand),
    /// Freeze of moves against W/B and size, on a cluster of its own
    Freeze(Box<FreezeArgs>),
    /// A partition log on this disk against a raw io_uring loop, with bars
    Storage(StorageArgs),
    /// Produce against a bare echo and the bare disk, with bars
    Produce(ProduceArgs),
    /// Produce, consume and ack together, with a bar; and what moves cost others
    Flow(FlowArgs),
    /// What moves cost others while copies adapt to them, with bars
    Throttle(ThrottleArgs),
    /// How fast small or large partitions leave a node, and topics are created, with bars
    Drain(DrainArgs),
    /// What dedup ids and ordered keys cost, with bars
    Once(OnceArgs),
    /// Backlogs of retries, delayed jobs and ordered keys against a plain one, with bars
    Backlog(BacklogArgs),
    /// Allocations, system calls, clock reads and processor time a job, with one shard and with
    /// many
    Costs(CostsArgs),
    /// A quiet user's p99 beside a user who sends all it can
    Neighbours(NeighboursArgs),
    /// How long new jobs wait while a node is sick, with bars; needs root
    Outage(OutageArgs),
    /// Produce the jobs that standard input names, and work on them: the Rust client of outage
    #[command(hide = true)]
    OutageClient,
    /// The same work on Narad and on other queues, with bars
    Peers(PeersArgs),
    /// Answer calls with the bytes that came, until standard input ends: one side of produce
    #[command(hide = true)]
    Echo {
        /// With the libraries' own connection code and rings
        #[arg(long)]
        bare: bool,
    },
    /// Bandwidth and processor time of copies, beside what disk, wire and a bare copy give
    Copy(CopyArgs),
}

fn main() -> ExitCode {
    narad_storage::memory::keep_freed();
    let cli = parse();
    let stop = Stop::install();

    if matches!(cli.command, Command::Echo { bare: true }) {
        narad_wire::runtime::rings::make_as_asked();
    }

    execute("narad-bench", run(cli, &stop))
}

/// Exits on wrong usage.
fn parse() -> Cli {
    let mut command = Cli::command();
    let matches = command.get_matches_mut();

    // clap's `requires` would also refuse the login variables, which are meant for other commands.
    if let Some(freeze) = matches.subcommand_matches("freeze")
        && freeze.value_source("LoginArgs") == Some(ValueSource::CommandLine)
        && !freeze.contains_id("server")
    {
        let why = "freeze takes options for the login only with --server";
        command
            .error(ErrorKind::MissingRequiredArgument, why)
            .exit();
    }
    Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit())
}

/// Runs a command and prints its result. Returns whether the run is good.
async fn run(cli: Cli, stop: &Stop) -> Result<bool, Box<dyn Error>> {
    let judge = |check: bool, (text, report): (String, BarReport)| {
        print(cli.json, &report.json(), || text);
        !check || report.is_good()
    };
    let with = |text: fn(&BarReport) -> String, report| (text(&report), report);

    Ok(match &cli.command {
        Command::Cluster(args) => cluster::run(args, stop).await?,
        Command::Check(check) => check.run(cli.json, stop).await?,
        Command::Freeze(args) => {
            let outcome = freeze::run(args, stop).await?;
            keep(cli.json, args.check, args.out.as_deref(), &outcome)?
        }
        Command::Copy(args) => {
            let outcome = copy::run(args, stop).await?;
            keep(cli.json, args.check, args.out.as_deref(), &*outcome)?
        }
        Command::Produce(args) => {
            let outcome = produce::run(args, stop).await?;
            judge(args.check, (outcome.text(), outcome.report))
        }
        Command::Storage(args) => judge(
            args.check,
            with(BarReport::text, storage::run(args, stop).await?),
        ),
        Command::Throttle(args) => judge(
            args.check,
            with(BarReport::text, throttle::run(args, stop).await?),
        ),
        Command::Drain(args) => judge(args.check, with(drain::text, drain::run(args, stop).await?)),
        Command::Flow(args) => judge(args.check, with(flow::text, flow::run(args, stop).await?)),
        Command::Once(args) => judge(args.check, with(flow::text, once::run(args, stop).await?)),
        Command::Backlog(args) => judge(
            args.check,
            with(flow::text, backlog::run(args, stop).await?),
        ),
        Command::Neighbours(args) => judge(
            args.check,
            with(flow::text, neighbours::run(args, stop).await?),
        ),
        Command::Costs(args) => judge(args.check, costs::run(args, stop).await?),
        Command::Peers(args) => judge(args.check, peers::run(args, stop).await?),
        Command::Outage(args) if args.overload => {
            let curves = outage::overload::run(args, stop)?;
            keep(cli.json, args.check, args.out.as_deref(), &curves)?
        }
        Command::Outage(args) => {
            let outcome = outage::run(args, stop)?;
            keep(cli.json, args.check, args.out.as_deref(), &outcome)? && outcome.is_complete()
        }
        Command::OutageClient => outage::rust_client::run().map(|()| true)?,
        Command::Echo { bare } => echo::serve(EchoKind::of(*bare)).await.map(|()| true)?,
    })
}

/// Prints an outcome, and saves it where it is wanted.
fn keep(
    as_json: bool,
    check: bool,
    out: Option<&Path>,
    outcome: &dyn Outcome,
) -> Result<bool, RigError> {
    print(as_json, &outcome.report().json(), || outcome.text());
    if let Some(dir) = out {
        outcome.save(dir)?;
    }
    Ok(outcome.lost() == 0 && (!check || outcome.report().is_good()))
}
