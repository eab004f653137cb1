//! `narad-bench peers`: the same work on Narad and other queues, in rounds on one disk; and Narad's
//! moves.

pub(crate) mod jobs;
mod line;
mod server;

use crate::cpu::Cpu;
use crate::error::{RigError, call};
use crate::freeze::{self, FreezeArgs};
use crate::limits::{PAIRS_MIN, PARTITIONS, RECORD_BYTES, TOPIC};
use crate::report::bars::{Bar, BarReport, Bound, Pairs};
use crate::report::machine::Machine;
use crate::report::{MoveFigures, Outcome, mib, render, spread_ms, table};
use crate::rig::bench_cluster::{ClusterArgs, Measured};
use crate::rig::callers::{Caller, SharedCaller};
use crate::rig::disk;
use crate::rig::drive::{self, Slot, Until};
use crate::rig::rounds::{Rounds, each, ratios};
use crate::stop::Stop;
use line::PeerCaller;
use serde_json::json;
use server::{Fsync, Kind, Server, narad_version};
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

const CLIENTS: usize = 64;
/// The most tasks on one connection.
const TASKS_MAX: usize = 512;
/// Records a call, connections, and calls at once.
type Shape = (usize, usize, usize);
const WORK: [(&str, Shape); 4] = [
    ("batches of 100, 64 clients", (100, CLIENTS, CLIENTS)),
    ("one record a call, 64 tasks of one client", (1, 1, CLIENTS)),
    ("one record a call, 64 clients", (1, CLIENTS, CLIENTS)),
    (
        "one record a call, 512 tasks of one client",
        (1, 1, TASKS_MAX),
    ),
];
const LEAD: Bound = Bound::AtLeast(1.5);
const REDIS: Kind = Kind::Redis(Fsync::Always);
const REDIS_EVERYSEC: Kind = Kind::Redis(Fsync::EverySec);
const PEERS: [Kind; 5] = [
    REDIS,
    Kind::Beanstalkd,
    Kind::RabbitMq,
    Kind::Nats,
    REDIS_EVERYSEC,
];
const DRAINED_PARTITIONS: u32 = 900;
/// A fresh server is slower until its files and its memory have grown.
const WARM_UP_RECORDS: u64 = 20_000;
/// A slow server would take many seconds for those records.
const WARM_UP_SLOTS_MAX: usize = 5;

/// Arguments.
#[derive(Clone, Debug, clap::Args)]
pub struct PeersArgs {
    #[command(flatten)]
    #[allow(missing_docs)]
    pub cluster: ClusterArgs,
    /// Length of one measurement, in ms
    #[arg(long, default_value_t = 1_000, value_name = "MS", value_parser = clap::value_parser!(u64).range(10..=10_000))]
    pub slot_ms: u64,
    /// Leave out the rows about moves, which only Narad has
    #[arg(long)]
    pub no_moves: bool,
    /// Measure only whole jobs
    #[arg(long)]
    pub only_jobs: bool,
    /// Compare whole jobs with the synced Redis alone
    #[arg(long, requires = "only_jobs")]
    pub only_redis: bool,
    /// Another narad program that takes the same turns
    #[arg(long, value_name = "PATH")]
    pub baseline: Option<PathBuf>,
    /// Exit with 1 when a bar falls short
    #[arg(long)]
    pub check: bool,
}

impl PeersArgs {
    fn baseline(&self) -> Option<ClusterArgs> {
        let narad = Some(self.baseline.clone()?);
        Some(ClusterArgs {
            narad,
            ..self.cluster.clone()
        })
    }

    fn peers(&self) -> &[Kind] {
        &PEERS[..if self.only_redis { 1 } else { PEERS.len() }]
    }
}

/// Runs everything; returns the report and its text.
pub async fn run(args: &PeersArgs, stop: &Stop) -> Result<(String, BarReport), RigError> {
    let machine = Machine::of(&args.cluster.dir);
    let port = narad_launch::ports::claim()?;
    let mut bars = Vec::new();

    let version = narad_version(args.cluster.narad.as_ref())?;
    let mut sides = vec![format!("Narad {version}, every record synced")];
    let mut versions = json!({ "Narad": version });
    for kind in args.peers() {
        let version = kind.version(&args.cluster.dir, port)?;
        sides.push(kind.describe(&version));
        versions[kind.name()] = version.into();
    }
    if let Some(baseline) = &args.baseline {
        let version = narad_version(Some(baseline))?;
        sides.push(format!("baseline: Narad {version}"));
        versions["baseline"] = version.into();
    }

    let (mut tables, jobs) = jobs::run(args, port, &mut bars, stop).await?;
    let mut figures = json!({ "sides": sides, "versions": versions, "jobs": jobs });
    if !args.only_jobs {
        tables += "\n\n";
        tables += &produce_and_moves(args, port, &mut bars, &mut figures, stop).await?;
    }

    let report = BarReport {
        command: "peers",
        machine,
        bars,
        figures,
    };
    let text = format!("{}\n\n{tables}\n\n{}", sides.join("\n"), report.text());
    Ok((text, report))
}

/// Adds the bars and the figures, and returns the table.
async fn produce_and_moves(
    args: &PeersArgs,
    port: u16,
    bars: &mut Vec<Bar>,
    figures: &mut serde_json::Value,
    stop: &Stop,
) -> Result<String, RigError> {
    let baseline = args.baseline();
    let peer = |kind: Kind| (kind.name(), (Some(kind), &args.cluster));
    let mut sides = vec![
        ("Narad", (None, &args.cluster)),
        peer(REDIS),
        peer(Kind::Nats),
    ];
    sides.extend(baseline.iter().map(|program| ("baseline", (None, program))));
    // It comes last, so that the others keep their places in the figures.
    sides.push(peer(REDIS_EVERYSEC));
    let (servers, sides): (Vec<_>, Vec<_>) = sides.into_iter().unzip();

    let mut rows = table(
        &[
            &["records of 1 KiB, median (quartiles)\nserver + client µs"],
            &servers[..],
        ]
        .concat(),
    );

    // One round has all kinds of work, because bars compare one kind with another.
    let all = WORK.len() * sides.len();
    let slots = Rounds::cold(PAIRS_MIN).of_many("produce", all, async |at| {
        let (peer, narad) = sides[at % sides.len()];
        let (_, shape) = WORK[at / sides.len()];
        measure(args, peer, narad, port, shape, stop).await
    });
    let slots = slots.await?;

    let mut produced = Vec::new();
    for ((name, _), slots) in WORK.into_iter().zip(slots.chunks(sides.len())) {
        let cells = slots.iter().map(|runs| rate_and_cpu(runs));
        rows.add_row(std::iter::once(name.to_owned()).chain(cells));

        let of = |figure| Vec::from_iter(slots.iter().map(|runs| Pairs::of(&each(runs, figure))));
        produced.push(json!({
            "work": name,
            "servers": servers,
            "records_per_s": of(Slot::records_per_s as fn(&Slot) -> f64),
            "server_cpu_us": of(cpu_us),
            "client_cpu_us": of(Slot::client_cpu_us),
        }));
    }

    let rates = Vec::from_iter(slots.iter().map(|runs| each(runs, Slot::records_per_s)));
    let works = Vec::from_iter(rates.chunks(sides.len()));
    let batches = works[0];
    let tasks = works[1];
    let clients = works[2];
    let [narad, redis, nats, at_baseline, everysec] = [0, 1, 2, 3, sides.len() - 1];
    let mut bar = |name, ours: &[f64], theirs: &[&Vec<f64>], bound| {
        let best = |round: usize| theirs.iter().map(|rates| rates[round]).fold(0.0, f64::max);
        let best = Vec::from_iter((0..ours.len()).map(best));
        bars.push(Bar::paired(name, &ratios(ours, &best), bound));
    };

    let peers = [redis, nats, everysec];
    let name = "batches / the best peer's";
    bar(name, &batches[narad], &peers.map(|at| &batches[at]), LEAD);
    let name = "64 tasks / the best peer's 64 clients";
    bar(name, &tasks[narad], &peers.map(|at| &clients[at]), LEAD);
    let name = "64 tasks / the synced peer's better way";
    bar(name, &tasks[narad], &[&tasks[redis], &clients[redis]], LEAD);
    let name = "64 clients / Redis's 64 clients";
    bar(name, &clients[narad], &[&clients[redis]], Bound::None);
    if baseline.is_some() {
        let name = "batches / the baseline's";
        let bound = Bound::AtLeast(1.0);
        bar(name, &batches[narad], &[&batches[at_baseline]], bound);
        let name = "64 clients / the baseline's";
        bar(name, &clients[narad], &[&clients[at_baseline]], Bound::None);
    }

    let moved = if args.no_moves {
        Vec::new()
    } else {
        moves(&args.cluster, stop).await?
    };
    rows.add_rows(moved.clone());
    figures["produce"] = produced.into();
    figures["moves"] = json!(moved);
    Ok(render(&rows))
}

/// The server's processor time for a record, in µs; NaN if it is not known.
fn cpu_us(slot: &Slot) -> f64 {
    slot.cpu_s_per_million().unwrap_or(f64::NAN)
}

fn median_us(runs: &[Slot], figure: fn(&Slot) -> f64) -> String {
    let times = Pairs::of(&each(runs, figure));
    times.map_or(String::new(), |us| format!("{:.1}", us.median))
}

fn rate_and_cpu(runs: &[Slot]) -> String {
    let rates = Pairs::of(&each(runs, Slot::records_per_s)).expect("there are turns");
    let [median, q1, q3] = [rates.median, rates.q1, rates.q3].map(|rate| rate / 1e3);
    let server_us = median_us(runs, cpu_us);
    let client_us = median_us(runs, Slot::client_cpu_us);

    format!("{median:.1} k/s ({q1:.1} to {q3:.1})\n{server_us} + {client_us} µs")
}

/// One measurement of a fresh server: a peer on this port, or Narad.
async fn measure(
    args: &PeersArgs,
    peer: Option<Kind>,
    narad: &ClusterArgs,
    port: u16,
    (records, connections, tasks): Shape,
    stop: &Stop,
) -> Result<Slot, RigError> {
    let shape = (records, RECORD_BYTES);
    disk::settle(&args.cluster.dir)?;

    if let Some(kind) = peer {
        let server = Server::start(kind, &args.cluster.dir, port)?;
        let caller = PeerCaller::connect(kind, &server.addr, connections, shape).await;
        return warm_slot(
            call("connecting to a peer", caller)?,
            tasks,
            &server.cpu(),
            args,
            stop,
        )
        .await;
    }

    let cluster = Measured::start(narad, 1).await?;
    cluster.fresh(TOPIC, PARTITIONS).await?;
    if connections == 1 {
        let caller = SharedCaller::new(cluster.client(), TOPIC, RECORD_BYTES);
        return warm_slot(caller, tasks, cluster.cpu(), args, stop).await;
    }
    let caller = cluster.producer(TOPIC, connections, shape).await?;
    warm_slot(caller, tasks, cluster.cpu(), args, stop).await
}

/// Measures after a warm-up. One task always follows many, whose work has warmed its server.
async fn warm_slot(
    caller: impl Caller + 'static,
    tasks: usize,
    cpu: &Cpu,
    args: &PeersArgs,
    stop: &Stop,
) -> Result<Slot, RigError> {
    let caller = Rc::new(caller);
    let until = Until::Time(Duration::from_millis(args.slot_ms));

    let mut warm_records = 0;
    for _ in 0..WARM_UP_SLOTS_MAX {
        warm_records += drive::closed(&caller, tasks, until, cpu, stop)
            .await?
            .records;
        if tasks == 1 || warm_records >= WARM_UP_RECORDS {
            break;
        }
    }
    drive::closed(&caller, tasks, until, cpu, stop).await
}

/// The rows about moves, as `freeze` and `drain` measure them.
async fn moves(cluster: &ClusterArgs, stop: &Stop) -> Result<Vec<[String; 2]>, RigError> {
    let args = FreezeArgs {
        cases: Vec::new(),
        case_sizes: Vec::new(),
        baseline: None,
        only: None,
        in_memory: false,
        link: crate::link::LinkArgs::default(),
        leases: 0,
        waiting: 0,
        segments: Vec::new(),
        narad: cluster.narad.clone(),
        dir: cluster.dir.clone(),
        nodes: 3,
        server: Vec::new(),
        moves: PAIRS_MIN as u32,
        ratios: vec![0.9],
        steered: vec![1.25],
        size: 8 << 20,
        bandwidth: 16 << 20,
        sizes: vec![64 << 20, 1 << 30],
        input: None,
        out: None,
        check: false,
        keep: false,
        login: narad_cli::LoginArgs::default(),
    };
    let outcome = freeze::run(&args, stop).await?;
    if outcome.lost() > 0 {
        return Err(RigError::Failed(outcome.text()));
    }

    let mut rows = Vec::new();
    for point in &outcome.points {
        let figures = MoveFigures::of(&point.moves);
        let size_mib = point.size >> 20;
        if !point.throttled {
            rows.push([
                format!("copy of {size_mib} MiB"),
                format!("{} MiB/s", mib(figures.bytes_per_s)),
            ]);
        }
        rows.push([
            format!(
                "freeze p50 / p99 / max, {size_mib} MiB, W/B {}",
                point.label()
            ),
            format!("{} ms", spread_ms(&figures.freeze_us)),
        ]);
    }

    let drained = crate::drain::once(None, cluster, DRAINED_PARTITIONS, 100, stop).await?;
    rows.push([
        format!("{DRAINED_PARTITIONS} small partitions leave a node"),
        format!(
            "{:.0} a second",
            f64::from(DRAINED_PARTITIONS) / drained.seconds
        ),
    ]);
    Ok(rows)
}
