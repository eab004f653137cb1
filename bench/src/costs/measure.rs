//! One measurement of whole jobs on a fresh node.

use super::cases::{Case, JOBS_PER_S, MESSAGES, NODE_CPU, Work};
use super::{CostsArgs, Figures};
use crate::error::RigError;
use crate::limits::TOPIC;
use crate::peers::jobs::{Protocol, WaitingWorkers, Workers};
use crate::rig::bench_cluster::{ClusterArgs, Measured};
use crate::rig::callers::Caller;
use crate::rig::drive::{self, Slot, Until};
use crate::stop::Stop;
use narad_wire::runtime::counts;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// The part of one shard's peak at which paced workers run.
const PACED_SHARE: f64 = 0.4;
const WAITING_WORKERS: usize = 32;
/// The least warm-up of a node with several shards, in which all connections can move.
const SETTLE: Duration = Duration::from_millis(1_500);
/// The figures that come from the node's counters `narad_shard_NAME_total`.
const COUNTERS: [(&str, &str); 6] = [
    (MESSAGES, "messages"),
    ("node_frames", "frames"),
    ("node_system_calls", "system_calls"),
    ("node_allocations", "allocations"),
    ("node_clock_reads", "clock_reads"),
    ("node_missed_wakeups", "missed_wakeups"),
];

/// The jobs a second that one shard reaches, by protocol. Each is measured once, so that all paced
/// cases have one rate.
#[derive(Default)]
pub(super) struct Peaks(BTreeMap<&'static str, f64>);

impl Peaks {
    async fn of(&mut self, args: &CostsArgs, case: &Case, stop: &Stop) -> Result<f64, RigError> {
        if let Some(peak) = self.0.get(case.protocol.name()) {
            return Ok(*peak);
        }
        let busy = Case {
            work: Work::Busy,
            shards: 1,
            ..case.clone()
        };
        let figures = Box::pin(jobs(args, &args.cluster, &busy, self, stop)).await?;
        Ok(*self.0.entry(case.protocol.name()).or_insert(figures[0].1))
    }
}

fn totals(node: &mut Measured) -> Figures {
    let metrics = node.own().metrics(0);
    let counter = |name| narad_launch::http::metric(&metrics, &format!("narad_shard_{name}_total"));
    let own = counts::of_thread();
    let mut totals = vec![(NODE_CPU, node.cpu().seconds().unwrap_or(f64::NAN) * 1e6)];
    totals.extend(
        COUNTERS.map(|(figure, name)| (figure, counter(name).map_or(f64::NAN, |n| n as f64))),
    );
    totals.extend([
        ("client_cpu_us", crate::cpu::thread() * 1e6),
        ("client_system_calls", own.system_calls as f64),
        ("client_allocations", own.allocations as f64),
        ("client_clock_reads", own.clock_reads as f64),
    ]);
    totals
}

/// The figures of a job in the last of several runs.
async fn after_warm_up(
    node: &mut Measured,
    case: &Case,
    run: impl AsyncFn() -> Result<Slot, RigError>,
) -> Result<Figures, RigError> {
    let began = Instant::now();
    run().await?;
    while case.shards > 1 && !case.is_baseline && began.elapsed() < SETTLE {
        run().await?;
    }
    let before = totals(node);
    let slot = run().await?;
    let per_record = totals(node)
        .into_iter()
        .zip(before)
        .map(|((name, total), (_, before))| (name, (total - before) / slot.records as f64));
    let tail = [
        ("p99_ms", slot.us(0.99) as f64 / 1e3),
        ("stolen_percent", slot.stolen_percent),
    ];
    let rate = (JOBS_PER_S, slot.records_per_s());
    Ok([rate].into_iter().chain(per_record).chain(tail).collect())
}

pub(super) async fn jobs(
    args: &CostsArgs,
    cluster: &ClusterArgs,
    case: &Case,
    peaks: &mut Peaks,
    stop: &Stop,
) -> Result<Figures, RigError> {
    let rate = match case.work {
        Work::Paced => Some(PACED_SHARE * peaks.of(args, case, stop).await?),
        _ => None,
    };

    let shards = format!("--shards={}", case.shards);
    let mut flags = vec![shards.as_str()];
    flags.extend((!case.moves_connections).then_some("--move-connections=false"));
    let (_certificates, mut node) = match case.protocol {
        Protocol::Tls => {
            Measured::start_with_logins(cluster, &flags).map(|(dir, node)| (Some(dir), node))?
        }
        _ => (None, Measured::start_with(cluster, 1, &flags).await?),
    };
    node.fresh(TOPIC, case.partitions).await?;

    let (count, jobs) = match case.work {
        Work::OneWorker | Work::Waiting => (1, args.jobs.div_ceil(4)),
        _ => (args.workers.into(), args.jobs),
    };
    let pace = Pace { count, jobs, rate };
    if case.work == Work::Waiting {
        let workers = WaitingWorkers::start(&node, case.protocol, WAITING_WORKERS).await?;
        return pace.measure(&mut node, case, workers, stop).await;
    }
    let workers = Workers::of_node(&node, case.protocol, count).await?;
    pace.measure(&mut node, case, workers, stop).await
}

/// So many jobs, `count` at a time or at a rate.
struct Pace {
    count: usize,
    jobs: u64,
    rate: Option<f64>,
}

impl Pace {
    async fn measure(
        self,
        node: &mut Measured,
        case: &Case,
        caller: impl Caller + 'static,
        stop: &Stop,
    ) -> Result<Figures, RigError> {
        let Self { count, jobs, rate } = self;
        let caller = Rc::new(caller);
        let cpu = node.cpu().clone();
        let run = async || match rate {
            Some(rate) => {
                drive::open_while(&caller, count, rate, |n| (n as u64) < jobs, &cpu, stop).await
            }
            None => drive::closed(&caller, count, Until::Calls(jobs), &cpu, stop).await,
        };
        after_warm_up(node, case, run).await
    }
}
