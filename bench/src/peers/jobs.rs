//! Whole jobs on Narad and its peers: each worker has a connection, and produces, takes and acks one job at a time.
//!
//! Invariants: a job counts only if it has come back with its body; all sides run under one driver, in turns, with
//! requests that are encoded once and no round trip for an ack.

mod amqp;
mod bare;
mod http;
mod text;

use super::server::{Kind, Server};
use super::{PeersArgs, warm_slot};
use crate::limits::{CALL_DEADLINE, PAIRS_MIN, RECORD_BYTES};
use crate::produce::{PARTITIONS, TOPIC};
use crate::report::bars::{Bar, Bound, Pairs};
use crate::report::{render, table};
use crate::rig::bench_cluster::Measured;
use crate::rig::callers::{Caller, wrong};
use crate::rig::drive::{Slot, slots};
use crate::rig::{RigError, call};
use crate::stop::Stop;
use futures::io::BufReader;
use narad_wire::error::WireError;
use narad_wire::runtime::{Glommio, Runtime, within};
use serde_json::{Value, json};
use std::array::from_fn;
use std::cell::RefCell;
use std::io;

/// Workers, their row, and the least lead over the best peer that syncs.
const ROWS: [(usize, &str, f64); 2] = [
    (64, "whole jobs, 64 connections", 2.0),
    (1, "whole jobs, one connection", 1.3),
];
const SIDES: [(&str, Side); 6] = [
    ("Narad", Side::Narad),
    ("Redis", Side::Peer(Kind::Redis)),
    ("beanstalkd", Side::Peer(Kind::Beanstalkd)),
    ("RabbitMQ", Side::Peer(Kind::RabbitMq)),
    ("NATS", Side::Peer(Kind::Nats)),
    ("bare loop", Side::Bare),
];
const BODY: [u8; RECORD_BYTES] = [b'j'; RECORD_BYTES];

type Stream = BufReader<<Glommio as Runtime>::Stream>;

#[derive(Clone, Copy)]
enum Side {
    Narad,
    Peer(Kind),
    Bare,
}

impl Side {
    fn is_synced_peer(self) -> bool {
        matches!(self, Self::Peer(kind) if kind != Kind::Nats)
    }
}

fn check_body(body: &[u8]) -> io::Result<()> {
    match body == BODY {
        true => Ok(()),
        false => Err(io::Error::other("a job has come back with another body")),
    }
}

enum Worker {
    Http(http::Worker),
    Text(text::Worker),
    Amqp(amqp::Worker),
}

/// The connections that run no job at present.
struct Workers(RefCell<Vec<Worker>>);

impl Workers {
    async fn connect(side: Side, addr: &str, count: usize) -> io::Result<Self> {
        // Each row has a queue of its own.
        let (mut workers, queue) = (Vec::new(), format!("jobs{count}"));
        for number in 0..count {
            let stream = BufReader::new(Glommio.connect(addr, CALL_DEADLINE).await?);
            workers.push(match side {
                Side::Narad | Side::Bare => Worker::Http(http::Worker::new(stream)),
                Side::Peer(Kind::RabbitMq) => {
                    Worker::Amqp(amqp::Worker::open(stream, &queue).await?)
                }
                Side::Peer(kind) => {
                    Worker::Text(text::Worker::open(kind, stream, &queue, number).await?)
                }
            });
        }
        Ok(Self(workers.into()))
    }
}

impl Caller for Workers {
    async fn call(&self, _: usize) -> Result<u64, WireError> {
        let idle = self.0.borrow_mut().pop();
        let mut worker = idle.ok_or_else(|| wrong("its connection has failed before"))?;
        let job = async {
            match &mut worker {
                Worker::Http(worker) => worker.job().await.map_err(wrong),
                Worker::Text(worker) => worker.job().await.map_err(wrong),
                Worker::Amqp(worker) => worker.job().await.map_err(wrong),
            }
        };
        within(&Glommio, CALL_DEADLINE, job).await?;
        self.0.borrow_mut().push(worker);
        Ok(1)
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
    super::settle_disk(args)?;
    let row = async |addr: &str, count| {
        let connect = async { Workers::connect(side, addr, count).await.map_err(wrong) };
        let workers = call("connecting", within(&Glommio, CALL_DEADLINE, connect).await)?;
        warm_slot(workers, count, args, stop).await
    };
    let mut rows = Vec::new();
    match side {
        Side::Narad => {
            let cluster = Measured::start(&args.cluster, 1).await?;
            let view = cluster.client().members().await;
            let members = call("looking for the HTTP port", view)?.members;
            let addr = members.first().map_or("", |member| &member.http_addr);
            for (workers, ..) in ROWS {
                cluster.fresh(TOPIC, PARTITIONS).await?;
                rows.push(row(addr, workers).await?);
            }
        }
        Side::Peer(kind) => {
            let server = Server::start(kind, &args.cluster.dir, port)?;
            for (workers, ..) in ROWS {
                rows.push(row(&server.addr, workers).await?);
            }
        }
        Side::Bare => {
            for (workers, ..) in ROWS {
                // Its thread ends with the workers' connections, and a failure there fails their job.
                let addr = bare::start(&args.cluster.dir, workers)?;
                rows.push(row(&addr, workers).await?);
            }
        }
    }
    Ok(rows)
}

/// Adds the bars, and returns the table and the figures.
pub(super) async fn run(
    args: &PeersArgs,
    port: u16,
    bars: &mut Vec<Bar>,
    stop: &Stop,
) -> Result<(String, Value), RigError> {
    let mut all: [[Vec<Slot>; SIDES.len()]; ROWS.len()] = Default::default();
    for turn in 0..PAIRS_MIN {
        eprintln!("whole jobs: turn {} of {PAIRS_MIN}", turn + 1);
        for side in (turn..turn + SIDES.len()).map(|at| at % SIDES.len()) {
            for (row, slot) in all
                .iter_mut()
                .zip(measure(args, SIDES[side].1, port, stop).await?)
            {
                row[side].push(slot);
            }
        }
    }
    let mut rows = table(&[
        "jobs of 1 KiB",
        "server",
        ">jobs/s",
        ">quartiles",
        ">p50 ms",
        ">p99 ms",
        ">over the best synced peer",
    ]);
    let mut figures = Vec::new();
    for ((_, name, lead), sides) in ROWS.into_iter().zip(&all) {
        let rate = |side: usize, turn: usize| sides[side][turn].records_per_s();
        let best = |turn| {
            (0..SIDES.len())
                .filter(|side| SIDES[*side].1.is_synced_peer())
                .map(|side| rate(side, turn))
                .fold(0.0, f64::max)
        };
        let ratios = |side| -> [f64; PAIRS_MIN] { from_fn(|turn| rate(side, turn) / best(turn)) };
        bars.push(Bar::paired(
            format!("{name} / the best synced peer's"),
            &ratios(0),
            Bound::AtLeast(lead),
        ));
        for (side, ((server, _), runs)) in SIDES.into_iter().zip(sides).enumerate() {
            let over = Pairs::of(&ratios(side)).expect("there are turns");
            let of = |figure: &dyn Fn(&Slot) -> f64| {
                Pairs::of(&runs.iter().map(figure).collect::<Vec<_>>())
                    .expect("every run has had calls")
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
                format!("{:.2} ({:.2} .. {:.2})", over.median, over.q1, over.q3),
            ]);
            figures.push(json!({ "work": name, "server": server, "figures": slots(runs), "over_best_peer": over }));
        }
    }
    Ok((render(&rows), figures.into()))
}
