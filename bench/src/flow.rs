//! `narad-bench flow`: produce, consume and ack together, against produce alone; and what moves
//! cost others.
//!
//! Invariants: a flow ends when every record that it produced is acked; a record that does
//! not come is a failed run, not a slow one.

mod baseline;
mod fan_out;
pub mod moving;

use crate::error::{RigError, call};
use crate::limits::CALL_DEADLINE;
use crate::report::bars::{Bar, BarReport, Bound, Pairs};
use crate::report::machine::Machine;
use crate::report::{histogram, record_since};
use crate::rig::bench_cluster::{ClusterArgs, Measured};
use crate::rig::callers::{CONSUME_ROUND, Marks, ProduceCaller};
use crate::rig::drive::{self, Slot, Until, slots};
use crate::rig::rounds::{Rounds, each, ratios};
use crate::sqs;
use crate::stop::Stop;
use crate::units::parse_bytes;
use hdrhistogram::Histogram;
use narad_wire::client::Lease;
use narad_wire::client::calls::{self, Settle};
use narad_wire::error::WireError;
use narad_wire::rpc::{Link, connect_link};
use narad_wire::runtime::{Glommio, tasks};
use serde_json::{Map, Value, json};
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::{Duration, Instant};

/// The topic of a run.
pub const TOPIC: &str = "narad-bench-flow";
/// Its partitions, for each node.
pub(crate) const PARTITIONS: u32 = 4;
/// Bytes of a record.
pub(crate) const RECORD_BYTES: usize = 1 << 10;
/// Records of a produce call.
pub(crate) const BATCH: usize = 100;
/// Produce calls at a time.
const PRODUCERS: usize = 16;
/// Consumers, each with one call at a time.
const CONSUMERS: usize = 8;
/// Least share of produce alone.
const SHARE: f64 = 0.65;
/// Length of one measurement of the SQS rows.
const SQS_SLOT: Duration = Duration::from_secs(1);
/// Without a record for this long, a flow has lost one.
const STALLED_AFTER: Duration = Duration::from_secs(60);

/// Arguments.
#[derive(Clone, Debug, clap::Args)]
pub struct FlowArgs {
    #[command(flatten)]
    #[allow(missing_docs)]
    pub cluster: ClusterArgs,
    /// Nodes of the clusters that are measured one after the other; the bar is that of the first
    #[arg(long, default_value = "1,3", value_delimiter = ',', value_name = "N,…")]
    pub nodes: Vec<usize>,
    /// Pairs, at least 9
    #[arg(long, default_value_t = 9, value_name = "N")]
    pub pairs: usize,
    /// Bytes that one measurement produces
    #[arg(long, default_value = "64MiB", value_parser = parse_bytes, value_name = "SIZE")]
    pub bytes: u64,
    /// Measure others' times of calls while eight partitions of so many bytes each move; 0: do not
    #[arg(long, default_value = "128MiB", value_parser = parse_bytes, value_name = "SIZE")]
    pub moving: u64,
    /// Measure produce with a child, and how fast a child takes a backlog of so many bytes; 0: do
    /// not
    #[arg(long, default_value = "1GiB", value_parser = parse_bytes, value_name = "SIZE")]
    pub backlog: u64,
    /// Another narad program: compare the server's processor time a record with it, in turns
    #[arg(long, value_name = "PATH")]
    pub baseline: Option<std::path::PathBuf>,
    /// Only the bars of SQS
    #[arg(long, value_parser = ["SQS"], conflicts_with_all = ["nodes", "bytes", "moving", "backlog", "baseline"])]
    pub only: Option<String>,
    /// Exit with 1 when a bar falls short
    #[arg(long)]
    pub check: bool,
}

impl FlowArgs {
    /// Produce calls of one measurement.
    fn calls(&self) -> u64 {
        (self.bytes / (BATCH * RECORD_BYTES) as u64).max(1)
    }
}

/// Consumers that count what they ack.
pub struct Consumers {
    acked: Cell<u64>,
    stopped: Cell<bool>,
    last: Cell<Instant>,
    consume: RefCell<Histogram<u64>>,
    ack: RefCell<Histogram<u64>>,
    failure: RefCell<Option<WireError>>,
}

impl Consumers {
    fn new() -> Rc<Self> {
        Rc::new(Self {
            acked: Cell::default(),
            stopped: Cell::default(),
            last: Cell::new(Instant::now()),
            consume: histogram().into(),
            ack: histogram().into(),
            failure: RefCell::default(),
        })
    }

    /// Runs one over this connection until it is stopped.
    async fn run(self: Rc<Self>, link: Rc<Link>, topic: &'static str) {
        while !self.stopped.get() {
            if let Err(error) = self.round(&link, topic).await {
                self.failure.borrow_mut().get_or_insert(error);
                return;
            }
        }
    }

    async fn round(&self, link: &Link, topic: &str) -> Result<(), WireError> {
        let addr = Rc::from("");
        let node = link.node();
        let since = Instant::now();
        let got =
            calls::consume(&Glommio, node, &addr, CALL_DEADLINE, topic, CONSUME_ROUND).await?;
        if got.is_empty() {
            return Ok(());
        }
        record_since(&mut self.consume.borrow_mut(), since);
        let leases: Vec<Lease> = got.iter().map(|delivery| delivery.lease).collect();
        let since = Instant::now();
        let settled =
            calls::settle(&Glommio, node, CALL_DEADLINE, topic, &leases, Settle::Ack).await?;
        record_since(&mut self.ack.borrow_mut(), since);
        let acked = settled.iter().filter(|result| result.is_ok()).count() as u64;
        self.acked.set(self.acked.get() + acked);
        self.last.set(Instant::now());
        Ok(())
    }

    fn times(&self) -> Value {
        let of = |times: &RefCell<Histogram<u64>>| {
            let times = times.borrow();
            json!({
                "p50_us": times.value_at_quantile(0.5),
                "p99_us": times.value_at_quantile(0.99),
                "max_us": times.max(),
            })
        };
        json!({"consume": of(&self.consume), "ack": of(&self.ack)})
    }
}

/// Runs everything.
pub async fn run(args: &FlowArgs, stop: &Stop) -> Result<BarReport, RigError> {
    Rounds::check("--pairs", args.pairs)?;
    let machine = Machine::of(&args.cluster.dir);
    let mut bars = Vec::new();
    let mut figures = Map::new();
    if args.only.is_none() {
        bars = over_rpc(args, &mut figures, stop).await?;
    }
    bars.extend(
        sqs::bars(
            &args.cluster,
            &sqs::FLOW,
            args.pairs,
            SQS_SLOT,
            &mut figures,
            stop,
        )
        .await?,
    );
    Ok(BarReport {
        command: "flow",
        machine,
        bars,
        figures: Value::Object(figures),
    })
}

/// The parts that use Cap'n Proto.
async fn over_rpc(
    args: &FlowArgs,
    figures: &mut Map<String, Value>,
    stop: &Stop,
) -> Result<Vec<Bar>, RigError> {
    let mut bars = Vec::new();
    for (index, nodes) in args.nodes.iter().copied().enumerate() {
        let cluster = Measured::start(&args.cluster, nodes).await?;
        let (ratios, told) = pairs(args, &cluster, nodes, stop).await?;
        figures.insert(format!("nodes_{nodes}"), told);
        if index == 0 {
            let name = "batched flow: share of batched produce alone";
            bars.push(Bar::paired(name, &ratios, Bound::AtLeast(SHARE)));
        }
        cluster.delete(TOPIC).await?;
    }

    if let Some(program) = &args.baseline {
        let (bar, told) = baseline::measure(args, program, stop).await?;
        bars.push(bar);
        figures.insert("baseline".into(), told);
    }

    if args.backlog > 0 {
        let (more, told) = fan_out::measure(args, stop).await?;
        bars.extend(more);
        figures.insert("fan_out".into(), told);
    }

    if args.moving > 0 {
        let told = moving::measure(args, stop).await?;
        figures.insert("while_8_partitions_move".into(), told);
    }
    Ok(bars)
}

/// For people: the bar, and everything else as it is told to programs.
pub fn text(report: &BarReport) -> String {
    let figures = serde_json::to_string_pretty(&report.figures);
    format!("{}\n\n{}", report.text(), figures.unwrap_or_default())
}

async fn pairs(
    args: &FlowArgs,
    cluster: &Measured,
    nodes: usize,
    stop: &Stop,
) -> Result<(Vec<f64>, Value), RigError> {
    let calls = args.calls();
    let partitions = PARTITIONS * u32::try_from(nodes).unwrap_or(1);

    let alone = async || {
        cluster.fresh(TOPIC, partitions).await?;
        let caller = producer(cluster, Marks::None).await?;
        produce(&caller, calls, cluster, stop).await
    };

    let mut times = Value::Null;
    let flow = async || {
        cluster.fresh(TOPIC, partitions).await?;
        let (slot, seconds, told) = flow(cluster, Marks::None, calls, stop).await?;
        times = told;
        Ok((slot.records as f64 / seconds, slot))
    };

    let label = format!("flow on {nodes} nodes");
    let (alones, flows) = Rounds::warm(args.pairs)
        .of_pair(&label, alone, flow)
        .await?;
    let (rates, flows): (Vec<_>, Vec<_>) = flows.into_iter().unzip();
    let ratios = ratios(&rates, &each(&alones, Slot::records_per_s));

    let told = json!({
        "produce_alone": slots(&alones),
        "produce_in_flow": slots(&flows),
        "flow_records_per_s": Pairs::of(&rates),
        "share": Pairs::of(&ratios),
        "times_in_the_last_flow": times,
    });
    Ok((ratios, told))
}

pub(crate) async fn producer(
    cluster: &Measured,
    marks: Marks,
) -> Result<Rc<ProduceCaller>, RigError> {
    let caller = cluster.producer(TOPIC, PRODUCERS, (BATCH, RECORD_BYTES));
    Ok(Rc::new(caller.await?.with_marks(marks)))
}

pub(crate) async fn produce(
    caller: &Rc<ProduceCaller>,
    calls: u64,
    cluster: &Measured,
    stop: &Stop,
) -> Result<Slot, RigError> {
    drive::closed(caller, PRODUCERS, Until::Calls(calls), cluster.cpu(), stop).await
}

/// Produces while consumers take and ack: what was produced, and the seconds until all of it was
/// acked.
pub(crate) async fn flow(
    cluster: &Measured,
    marks: Marks,
    calls: u64,
    stop: &Stop,
) -> Result<(Slot, f64, Value), RigError> {
    let caller = producer(cluster, marks).await?;
    let (consumers, tasks) = consume(cluster.servers(), TOPIC).await?;

    let began = Instant::now();
    let slot = produce(&caller, calls, cluster, stop).await?;

    let seconds = until_acked(&consumers, tasks, slot.records, began, stop).await?;
    Ok((slot, seconds, consumers.times()))
}

/// What working off a backlog has taken.
pub(crate) struct WorkOff {
    pub(crate) records_per_s: f64,
    /// The nodes' processor time for a record.
    pub(crate) node_us: f64,
    /// The bytes that the nodes have read, over those of the records.
    pub(crate) times_read: f64,
}

/// Works off a backlog of so many records.
pub(crate) async fn work_off(
    cluster: &Measured,
    records: u64,
    stop: &Stop,
) -> Result<WorkOff, RigError> {
    let used_s = || cluster.cpu().seconds().unwrap_or(f64::NAN);
    let read_bytes = || {
        cluster
            .cpu()
            .read_bytes()
            .map_or(f64::NAN, |bytes| bytes as f64)
    };
    let before_s = used_s();
    let before_bytes = read_bytes();

    let began = Instant::now();
    let (consumers, tasks) = consume(cluster.servers(), TOPIC).await?;
    let seconds = until_acked(&consumers, tasks, records, began, stop).await?;

    Ok(WorkOff {
        records_per_s: records as f64 / seconds,
        node_us: (used_s() - before_s) * 1e6 / records as f64,
        times_read: (read_bytes() - before_bytes) / (records as f64 * RECORD_BYTES as f64),
    })
}

/// Stops the consumers once they have acked so many records, and returns the seconds since `began`.
async fn until_acked(
    consumers: &Consumers,
    tasks: Vec<tasks::Task<()>>,
    records: u64,
    began: Instant,
    stop: &Stop,
) -> Result<f64, RigError> {
    consumers.last.set(Instant::now());
    while consumers.acked.get() < records {
        stop.check()?;
        if let Some(error) = consumers.failure.take() {
            return call("consuming", Err(error));
        }
        if consumers.last.get().elapsed() > STALLED_AFTER {
            return Err(RigError::Failed(format!(
                "{} of {} records were acked, and no more came for {} s",
                consumers.acked.get(),
                records,
                STALLED_AFTER.as_secs()
            )));
        }
        glommio::timer::sleep(Duration::from_millis(1)).await;
    }
    let seconds = began.elapsed().as_secs_f64();

    consumers.stopped.set(true);
    for task in tasks {
        task.await;
    }
    Ok(seconds)
}

/// Starts the consumers.
async fn consume(
    servers: &[String],
    topic: &'static str,
) -> Result<(Rc<Consumers>, Vec<tasks::Task<()>>), RigError> {
    let consumers = Consumers::new();
    let mut tasks = Vec::new();
    for addr in servers.iter().cycle().take(CONSUMERS) {
        let link = connect_link(&Glommio, addr, CALL_DEADLINE).await;
        let link = Rc::new(call("connecting", link)?);
        tasks.push(tasks::spawn(consumers.clone().run(link, topic)));
    }
    Ok((consumers, tasks))
}
