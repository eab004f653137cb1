//! Whole jobs on Narad and its peers: each worker has a connection, and produces, takes and acks
//! one job at a time.
//!
//! Invariants: a job counts only if it has come back with its body; all sides run under one driver,
//! in rounds, with no round trip for an ack. All but the Rust client encode their requests once.

mod amqp;
mod bare;
mod http;
mod rpc;
mod text;
mod waiting;

pub(crate) use waiting::WaitingWorkers;

use super::server::{Kind, Server};
use super::{PeersArgs, cpu_us, median_us, warm_slot};
use crate::cpu::Cpu;
use crate::error::wrong;
use crate::error::{RigError, call};
use crate::limits::{CALL_DEADLINE, PAIRS_MIN, PARTITIONS, RECORD_BYTES, TOPIC};
use crate::report::bars::{Bar, Bound, Pairs};
use crate::report::{render, table};
use crate::rig::bench_cluster::Measured;
use crate::rig::callers::Caller;
use crate::rig::disk::{self, Scattered};
use crate::rig::drive::{Slot, slots};
use crate::rig::rounds::{Rounds, compare, each};
use crate::stop::Stop;
use futures::io::BufReader;
use narad_wire::error::WireError;
use narad_wire::runtime::{Glommio, Runtime, within};
use serde_json::{Value, json};
use std::array::from_fn;
use std::cell::RefCell;
use std::collections::VecDeque;
use std::io;
use std::path::Path;
use tokio::sync::Semaphore;

/// Workers, their row, and the lead over the best peer that syncs: by Cap'n Proto and by HTTP.
const ROWS: [(usize, &str, [Bound; 2]); 2] = [
    (
        64,
        "whole jobs, 64 connections",
        [Bound::None, Bound::AtLeast(1.0)],
    ),
    (1, "whole jobs, one connection", [Bound::None; 2]),
];
/// The jobs a second of many connections over Redis's.
const LEAD_OVER_REDIS: Bound = Bound::AtLeast(1.1);
/// The p99 of one connection over Redis's.
const TAIL_OVER_REDIS: Bound = Bound::AtMost(1.25);
const BODY: [u8; RECORD_BYTES] = [b'j'; RECORD_BYTES];

type Stream = BufReader<<Glommio as Runtime>::Stream>;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Protocol {
    Rpc,
    /// RPC over TLS, with a certificate as the login.
    Tls,
    Http,
}

impl Protocol {
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Rpc => "RPC",
            Self::Tls => "TLS",
            Self::Http => "HTTP",
        }
    }
}

#[derive(Clone, Copy)]
enum Side {
    Narad(Protocol),
    Baseline(Protocol),
    Peer(Kind),
    Bare,
}

impl Side {
    fn is_synced_peer(self) -> bool {
        matches!(self, Self::Peer(kind) if kind.is_synced())
    }

    fn is_baseline_of(self, side: Self) -> bool {
        matches!((self, side), (Self::Baseline(one), Self::Narad(other)) if one == other)
    }
}

fn check_body(body: &[u8]) -> io::Result<()> {
    match body == BODY {
        true => Ok(()),
        false => Err(io::Error::other("a job has come back with another body")),
    }
}

enum Worker {
    /// It takes no job.
    Producer(http::Worker),
    Rpc(rpc::Worker),
    Http(http::Worker),
    Text(text::Worker),
    Amqp(amqp::Worker),
}

impl Worker {
    async fn produce(&mut self) -> Result<(), WireError> {
        match self {
            Self::Rpc(worker) => worker.produce().await,
            Self::Http(worker) | Self::Producer(worker) => worker.produce().await.map_err(wrong),
            Self::Text(_) | Self::Amqp(_) => Err(wrong("a peer's worker runs only whole jobs")),
        }
    }

    /// Acks the job before, and waits for the next. Returns whether one came.
    async fn take(&mut self) -> Result<bool, WireError> {
        match self {
            Self::Rpc(worker) => worker.take().await,
            Self::Http(worker) | Self::Producer(worker) => worker.take().await.map_err(wrong),
            Self::Text(_) | Self::Amqp(_) => Err(wrong("a peer's worker runs only whole jobs")),
        }
    }

    async fn job(&mut self) -> Result<(), WireError> {
        match self {
            Self::Producer(_) => self.produce().await,
            Self::Rpc(_) | Self::Http(_) => {
                self.produce().await?;
                let has_job = self.take().await?;
                has_job
                    .then_some(())
                    .ok_or_else(|| wrong("the node has given no job"))
            }
            Self::Text(worker) => worker.job().await.map_err(wrong),
            Self::Amqp(worker) => worker.job().await.map_err(wrong),
        }
    }
}

/// Workers that take turns.
pub(crate) struct Workers {
    /// The connections that run no job at present.
    idle: RefCell<VecDeque<Worker>>,
    /// A permit for each of those.
    free: Semaphore,
}

impl Workers {
    fn new(workers: Vec<Worker>) -> Self {
        Self {
            free: Semaphore::new(workers.len()),
            idle: RefCell::new(workers.into()),
        }
    }

    async fn with_worker(
        &self,
        work: impl AsyncFnOnce(&mut Worker) -> Result<(), WireError>,
    ) -> Result<(), WireError> {
        let _free = self.free.acquire().await;
        let idle = self.idle.borrow_mut().pop_front();
        let mut worker = idle.ok_or_else(|| wrong("its connection has failed before"))?;
        within(&Glommio, CALL_DEADLINE, work(&mut worker)).await?;
        self.idle.borrow_mut().push_back(worker);
        Ok(())
    }

    /// Producers at a bare loop that spreads their records over so many files.
    pub(crate) async fn of_bare_files(dir: &Path, files: usize, count: usize) -> io::Result<Self> {
        let mut logs = Scattered::create(dir, files)?;
        let mut workers = Vec::new();
        let addr = bare::start_with(count, move |records| logs.append(records, RECORD_BYTES))?;
        for _ in 0..count {
            let stream = BufReader::new(Glommio.connect(&addr, CALL_DEADLINE).await?);
            workers.push(Worker::Producer(http::Worker::new(stream, String::new())));
        }
        Ok(Self::new(workers))
    }

    /// Workers at each node in turn. Those of several nodes have names, as on machines of their
    /// own.
    pub(crate) async fn of_node(
        node: &Measured,
        protocol: Protocol,
        count: usize,
    ) -> Result<Self, RigError> {
        let members = call("looking for the ports", node.client().members().await)?.members;
        let mut workers = Vec::new();
        for (number, member) in (0..count).zip(members.iter().cycle()) {
            let name = (members.len() > 1).then(|| format!("w{number}"));
            workers.push(match protocol {
                Protocol::Rpc | Protocol::Tls => {
                    Worker::Rpc(rpc::Worker::new(&member.addr, node.credentials.clone()))
                }
                Protocol::Http => {
                    let stream = Glommio.connect(&member.http_addr, CALL_DEADLINE).await?;
                    Worker::Http(http::Worker::new(
                        BufReader::new(stream),
                        name.unwrap_or_default(),
                    ))
                }
            });
        }
        Ok(Self::new(workers))
    }

    /// Workers of a peer, or of the bare loop.
    async fn connect(peer: Option<Kind>, addr: &str, count: usize) -> io::Result<Self> {
        // Each row has a queue of its own.
        let mut workers = Vec::new();
        let queue = format!("jobs{count}");
        for number in 0..count {
            let stream = async {
                Glommio
                    .connect(addr, CALL_DEADLINE)
                    .await
                    .map(BufReader::new)
            };
            workers.push(match peer {
                None => Worker::Http(http::Worker::new(stream.await?, String::new())),
                Some(Kind::RabbitMq) => {
                    Worker::Amqp(amqp::Worker::open(stream.await?, &queue).await?)
                }
                Some(kind) => {
                    Worker::Text(text::Worker::open(kind, stream.await?, &queue, number).await?)
                }
            });
        }
        Ok(Self::new(workers))
    }
}

impl Caller for Workers {
    async fn call(&self, _: usize) -> Result<u64, WireError> {
        self.with_worker(Worker::job).await.map(|()| 1)
    }

    fn record_bytes(&self) -> u64 {
        RECORD_BYTES as u64
    }
}

/// Every row, on a fresh server.
async fn measure(
    args: &PeersArgs,
    side: Side,
    port: u16,
    stop: &Stop,
) -> Result<Vec<Slot>, RigError> {
    disk::settle(&args.cluster.dir)?;
    let row = async |peer, addr: &str, count, cpu: Cpu| {
        let connect = async { Workers::connect(peer, addr, count).await.map_err(wrong) };
        let workers = call("connecting", within(&Glommio, CALL_DEADLINE, connect).await)?;
        warm_slot(workers, count, &cpu, args, stop).await
    };

    let mut rows = Vec::new();
    match side {
        Side::Narad(protocol) | Side::Baseline(protocol) => {
            let other = args
                .baseline()
                .filter(|_| matches!(side, Side::Baseline(_)));
            let node = Measured::start(other.as_ref().unwrap_or(&args.cluster), 1).await?;
            for (count, ..) in ROWS {
                node.fresh(TOPIC, PARTITIONS).await?;
                let workers = Workers::of_node(&node, protocol, count).await?;
                rows.push(warm_slot(workers, count, node.cpu(), args, stop).await?);
            }
        }
        Side::Peer(kind) => {
            let server = Server::start(kind, &args.cluster.dir, port)?;
            for (workers, ..) in ROWS {
                rows.push(row(Some(kind), &server.addr, workers, server.cpu()).await?);
            }
        }
        Side::Bare => {
            for (workers, ..) in ROWS {
                // Its thread ends with the workers' connections, and a failure there fails their
                // job.
                let addr = bare::start(&args.cluster.dir, workers)?;
                rows.push(row(None, &addr, workers, Cpu::default()).await?);
            }
        }
    }
    Ok(rows)
}

/// Narad's two sides come first, and Redis third.
fn servers(args: &PeersArgs) -> Vec<(&'static str, Side)> {
    let mut all = vec![
        ("Narad by RPC", Side::Narad(Protocol::Rpc)),
        ("Narad", Side::Narad(Protocol::Http)),
    ];
    all.extend(
        args.peers()
            .iter()
            .map(|kind| (kind.name(), Side::Peer(*kind))),
    );
    if args.baseline.is_some() {
        all.push(("baseline by RPC", Side::Baseline(Protocol::Rpc)));
        all.push(("baseline", Side::Baseline(Protocol::Http)));
    }
    all.extend((!args.only_redis).then_some(("bare loop", Side::Bare)));
    all
}

/// Adds the bars, and returns the table and the figures.
pub(super) async fn run(
    args: &PeersArgs,
    port: u16,
    bars: &mut Vec<Bar>,
    stop: &Stop,
) -> Result<(String, Value), RigError> {
    let servers = servers(args);
    let all = Rounds::cold(PAIRS_MIN).of_many("whole jobs", servers.len(), |side: usize| {
        measure(args, servers[side].1, port, stop)
    });
    let all = all.await?;
    let of_row = |row: usize| {
        let rounds =
            |rounds: &Vec<Vec<Slot>>| rounds.iter().map(|rows| rows[row].clone()).collect();
        all.iter().map(rounds).collect()
    };
    let all: [_; ROWS.len()] = from_fn(of_row);
    Ok(report(&servers, &all, bars))
}

/// `all` has the rounds of each row and server.
fn report(
    servers: &[(&str, Side)],
    all: &[Vec<Vec<Slot>>],
    bars: &mut Vec<Bar>,
) -> (String, Value) {
    let mut rows = table(&[
        "jobs of 1 KiB",
        "server",
        ">jobs/s",
        ">quartiles",
        ">p50 ms",
        ">p99 ms",
        ">stolen %",
        ">server µs",
        ">client µs",
        ">over the best synced peer",
    ]);

    let mut figures = Vec::new();
    for ((workers, name, leads), sides) in ROWS.into_iter().zip(all) {
        let rate = |side: usize, round: usize| sides[side][round].records_per_s();
        let best = |round| {
            (0..servers.len())
                .filter(|side| servers[*side].1.is_synced_peer())
                .map(|side| rate(side, round))
                .fold(0.0, f64::max)
        };
        let ratios =
            |side| -> [f64; PAIRS_MIN] { from_fn(|round| rate(side, round) / best(round)) };

        for (side, lead) in leads.into_iter().enumerate() {
            let by = ["by RPC, ", ""][side];
            bars.push(Bar::paired(
                format!("{by}{name} / the best synced peer's"),
                &ratios(side),
                lead,
            ));

            let is_its_baseline = |(_, other): &(&str, Side)| other.is_baseline_of(servers[side].1);
            if let Some(baseline) = servers.iter().position(is_its_baseline) {
                let both = [side, baseline].map(|side| each(&sides[side], Slot::records_per_s));
                compare(
                    bars,
                    &format!("{by}{name} / the baseline's"),
                    both,
                    Bound::None,
                );
            }

            let mut over_redis = |label: &str, figure: fn(&Slot) -> f64, bound| {
                let both = [side, 2].map(|side| each(&sides[side], figure));
                compare(bars, &format!("{by}{label} / Redis's"), both, bound);
            };
            if workers > 1 {
                over_redis(name, Slot::records_per_s, LEAD_OVER_REDIS);
                over_redis("CPU a job", cpu_us, Bound::None);
            } else {
                let p99_us = |slot: &Slot| slot.us(0.99) as f64;
                over_redis("p99 of one connection", p99_us, TAIL_OVER_REDIS);
            }
        }

        for (side, ((server, _), runs)) in servers.iter().copied().zip(sides).enumerate() {
            let over = Pairs::of(&ratios(side)).expect("there are turns");
            let of = |figure: &dyn Fn(&Slot) -> f64| {
                Pairs::of(&each(runs, figure)).expect("every run has had calls")
            };
            let ms = |quantile| format!("{:.2}", of(&|slot| slot.us(quantile) as f64).median / 1e3);
            let Pairs { median, q1, q3, .. } = of(&Slot::records_per_s);

            rows.add_row([
                name.into(),
                server.into(),
                format!("{median:.0}"),
                format!("{q1:.0} .. {q3:.0}"),
                ms(0.5),
                ms(0.99),
                format!("{:.1}", of(&|slot| slot.stolen_percent).median),
                median_us(runs, cpu_us),
                median_us(runs, Slot::client_cpu_us),
                format!("{:.2} ({:.2} .. {:.2})", over.median, over.q1, over.q3),
            ]);
            figures.push(json!({ "work": name, "server": server, "figures": slots(runs), "over_best_peer": over }));
        }
    }
    (render(&rows), figures.into())
}
