//! `narad-bench backlog`: what jobs cost that leave out of the log's order, beside a plain backlog.
//!
//! Invariants: the node has the default memory, which decides how much it keeps of its reads; every
//! job is due before the clock starts.

use crate::error::RigError;
use crate::flow::{self, BATCH, TOPIC, WorkOff};
use crate::report::bars::{Bar, BarReport, Bound, Pairs};
use crate::report::machine::Machine;
use crate::rig::bench_cluster::{ClusterArgs, Measured};
use crate::rig::callers::Marks;
use crate::rig::rounds::{Rounds, each, ratios};
use crate::rig::stock::{self, Stock};
use crate::stop::Stop;
use narad_core::defaults::{DELAYED_RECORDS_MAX, LEASES_MAX};
use narad_wire::client::Settings;
use narad_wire::client::calls::Settle;
use serde_json::json;

/// The keys of the ordered backlog.
const KEYS: u64 = 1_000;
/// The shortest delay. The longest is twice that, which shuffles the jobs of two seconds' produces.
const DELAY_MS: u64 = 2_000;
/// Its jitter shuffles the jobs that fail within a second.
const BACKOFF: &str = "4s..10m";
/// The most processor time of the node for a job, over that for a plain one.
const TIME_MAX: Bound = Bound::AtMost(4.0);

/// Arguments.
#[derive(Clone, Debug, clap::Args)]
pub struct BacklogArgs {
    #[command(flatten)]
    #[allow(missing_docs)]
    pub cluster: ClusterArgs,
    /// Jobs of the backlogs that are measured one after the other
    #[arg(
        long,
        default_value = "100000,1000000",
        value_delimiter = ',',
        value_name = "N,…",
        value_parser = clap::value_parser!(u64).range(1..DELAYED_RECORDS_MAX as u64)
    )]
    pub jobs: Vec<u64>,
    /// Exit with 1 when a bar falls short
    #[arg(long)]
    pub check: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Plain,
    Retries,
    Delays,
    Ordered,
}

/// The first is the reference.
const KINDS: [(Kind, &str); 4] = [
    (Kind::Plain, "plain"),
    (Kind::Retries, "retries"),
    (Kind::Delays, "delays"),
    (Kind::Ordered, "ordered"),
];

/// Runs everything.
pub async fn run(args: &BacklogArgs, stop: &Stop) -> Result<BarReport, RigError> {
    let machine = Machine::of(&args.cluster.dir);
    let cluster = Measured::start(&args.cluster, 1).await?;
    let mut bars = Vec::new();
    let mut figures = json!({});

    for &jobs in &args.jobs {
        let label = format!("{jobs} jobs");
        let runs = Rounds::USUAL.of_many(&label, KINDS.len(), async |side| {
            let stored = fill(&cluster, KINDS[side].0, jobs, stop).await?;
            flow::work_off(&cluster, stored, stop).await
        });
        let runs = runs.await?;

        let plain_us = each(&runs[0], |run| run.node_us);
        for ((kind, name), runs) in KINDS.into_iter().zip(&runs) {
            let median = |figure: fn(&WorkOff) -> f64| Pairs::of(&each(runs, figure));
            figures[&label][name] = json!({
                "jobs_per_s": median(|run| run.records_per_s),
                "node_us": median(|run| run.node_us),
            });

            if kind != Kind::Plain {
                let times = ratios(&each(runs, |run| run.node_us), &plain_us);
                let title = format!("{label}, {name}: node's time / plain");
                bars.push(Bar::paired(title, &times, TIME_MAX));
            }
            let times_read = each(runs, |run| run.times_read);
            let title = format!("{label}, {name}: bytes read / stored");
            bars.push(Bar::paired(title, &times_read, Bound::None));
        }
    }

    Ok(BarReport {
        command: "backlog",
        machine,
        bars,
        figures,
    })
}

/// Makes a topic with a backlog of due jobs, and returns their number: whole batches.
async fn fill(cluster: &Measured, kind: Kind, jobs: u64, stop: &Stop) -> Result<u64, RigError> {
    let mut settings = Settings::default();
    settings.ordered = kind == Kind::Ordered;
    settings.retry_backoff = BACKOFF.into();
    cluster.fresh_with(TOPIC, 1, &settings).await?;

    let marks = match kind {
        Kind::Plain | Kind::Retries => Marks::None,
        Kind::Delays => Marks::DelaysMs(DELAY_MS),
        Kind::Ordered => Marks::ScatteredKeys(KEYS),
    };
    let caller = flow::producer(cluster, marks).await?;
    let calls = jobs.div_ceil(BATCH as u64);
    let stored = flow::produce(&caller, calls, cluster, stop).await?.records;

    let backlog = Stock::of(cluster.client(), TOPIC, stop);
    if kind == Kind::Retries {
        fail_all(&backlog, stored).await?;
    }
    let due = backlog.until("due jobs", |it| it.hwm == stored && it.backlog.delayed == 0);
    due.await?;
    Ok(stored)
}

/// Fails each job. On a slow machine, the first ones come back meanwhile, and fail again.
async fn fail_all(backlog: &Stock, jobs: u64) -> Result<(), RigError> {
    let mut failed = 0;
    while failed < jobs {
        let taken = backlog.take((LEASES_MAX as u64).min(jobs - failed)).await?;
        failed += taken.iter().filter(|job| job.deliveries == 1).count() as u64;

        let leases = stock::leases(&taken);
        backlog
            .settle(&leases, Settle::Nack { delay_ms: 0 })
            .await?;
    }
    Ok(())
}
