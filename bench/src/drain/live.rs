//! `narad-bench drain --live`: a whole drain as an operator runs it, with default settings, TLS and
//! producers on every node, in rounds with the same drain unthrottled.
//!
//! Invariants: each drain has a fresh cluster, whose throttles know nothing yet. It is timed from
//! the start of the command to its exit. A confirmed record that the other nodes do not count
//! afterwards fails the run.

use super::{DRAINED, DrainArgs, RECEIVERS};
use crate::error::{RigError, call};
use crate::node::cannot_start;
use crate::report::bars::{Bar, BarReport, Bound};
use crate::report::machine::Machine;
use crate::rig::bench_cluster::{ClusterArgs, Measured};
use crate::rig::callers::Caller;
use crate::rig::drive;
use crate::rig::place::program;
use crate::rig::rounds::{Rounds, each, ratios};
use crate::stop::Stop;
use narad_core::ids::PartitionIndex;
use narad_wire::client::{Client, ClientOptions, Record};
use narad_wire::error::WireError;
use narad_wire::runtime::Glommio;
use serde_json::json;
use std::cell::Cell;
use std::process::{Child, Command, Stdio};
use std::rc::Rc;
use std::time::{Duration, Instant};

const NODES: u32 = 1 + RECEIVERS;
const BACKLOG: &str = "backlog";
/// The backlog's partitions on each node: twice as many as move at once.
const PARTITIONS_PER_NODE: u32 = 8;
const BACKLOG_RECORD_BYTES: usize = 512 << 10;
const JOBS: &str = "jobs";
const JOB_BYTES: usize = 1 << 10;
/// Produce calls a second to each node, well above the 40 at which a throttle takes notice.
const CALLS_PER_S: f64 = 100.0;
/// The producers alone, from which the nodes learn their usual latency.
const WARM_UP: Duration = Duration::from_secs(5);
const LOOK_EVERY: Duration = Duration::from_millis(50);
/// How long the records in ingress WALs may take to reach their owners.
const COUNTED_WITHIN: Duration = Duration::from_secs(30);
/// The adaptive throttle promises this much of the speed.
const SPEED_MIN: f64 = 0.5;
/// What that should buy of the clients' p99, in a drain of 20 s or more.
const P99_MAX: f64 = 0.5;
/// The wait after the last move, over the time of copying.
const WAIT_MAX: f64 = 0.5;

#[derive(serde::Serialize)]
struct Drained {
    /// Until the node owned nothing.
    copying_s: f64,
    /// Until the command ended.
    whole_s: f64,
    p99_before_ms: f64,
    p99_beside_ms: f64,
}

/// A client for each node, which goes to another when its own leaves.
struct Producers(Vec<Client>);

impl Caller for Producers {
    async fn call(&self, at: usize) -> Result<u64, WireError> {
        produce(&self.0[at], JOBS, None, JOB_BYTES).await?;
        Ok(1)
    }

    fn record_bytes(&self) -> u64 {
        JOB_BYTES as u64
    }
}

async fn produce(
    client: &Client,
    topic: &str,
    partition: Option<PartitionIndex>,
    bytes: usize,
) -> Result<(), WireError> {
    let records = [Record::new(vec![b'x'; bytes])];
    for result in client.produce_once(topic, &records, partition).await? {
        result?;
    }
    Ok(())
}

/// Drains a node with `bytes` on it, with each throttle and program in turn.
pub(super) async fn run(
    args: &DrainArgs,
    bytes: u64,
    machine: Machine,
    stop: &Stop,
) -> Result<BarReport, RigError> {
    let baseline = args.baseline_cluster();
    let programs = [&args.cluster, &baseline];
    let sides = if args.baseline.is_some() { 4 } else { 2 };

    let drains = Rounds::cold(args.rounds as usize).of_many("live drains", sides, async |side| {
        let is_adaptive = side % 2 == 0;
        once(programs[side / 2], bytes, is_adaptive, stop).await
    });
    let drains = drains.await?;

    let mut all = bars(&drains[0], &drains[1]);
    let mut figures = json!({"bytes": bytes, "adaptive": drains[0], "unlimited": drains[1]});
    if let [adaptive, unlimited] = &drains[2..] {
        figures["baseline"] = json!({"adaptive": adaptive, "unlimited": unlimited});
        all.extend(bars(adaptive, unlimited).into_iter().map(|bar| Bar {
            name: format!("baseline: {}", bar.name),
            bound: Bound::None,
            ..bar
        }));
    }

    Ok(BarReport {
        command: "drain",
        machine,
        bars: all,
        figures,
    })
}

fn bars(adaptive: &[Drained], unlimited: &[Drained]) -> Vec<Bar> {
    let speed = |what: &str, seconds: fn(&Drained) -> f64| {
        let shares = ratios(&each(unlimited, seconds), &each(adaptive, seconds));
        let name = format!("speed of {what}, adaptive / unlimited");
        Bar::paired(name, &shares, Bound::AtLeast(SPEED_MIN))
    };
    let mut bars = vec![
        speed("the drain", |drain| drain.whole_s),
        speed("its copying", |drain| drain.copying_s),
    ];

    let p99s = |drains| each(drains, |drain: &Drained| drain.p99_beside_ms);
    let shares = ratios(&p99s(adaptive), &p99s(unlimited));
    bars.push(Bar::paired(
        "clients' p99, adaptive / unlimited",
        &shares,
        Bound::AtMost(P99_MAX),
    ));

    for (throttle, drains) in [("adaptive", adaptive), ("unlimited", unlimited)] {
        let waits = each(drains, |drain| drain.whole_s / drain.copying_s - 1.0);
        let name = format!("{throttle}: wait after the last move / copying");
        bars.push(Bar::paired(name, &waits, Bound::AtMost(WAIT_MAX)));

        let shown = |what: &str, unit, figure: fn(&Drained) -> f64| {
            let name = format!("{throttle}: {what}");
            Bar::median(name, unit, &each(drains, figure), Bound::None)
        };
        bars.extend([
            shown("from the command to its exit", "s", |drain| drain.whole_s),
            shown("clients' p99 before", "ms", |drain| drain.p99_before_ms),
            shown("clients' p99 meanwhile", "ms", |drain| drain.p99_beside_ms),
        ]);
    }
    bars
}

async fn once(
    args: &ClusterArgs,
    bytes: u64,
    is_adaptive: bool,
    stop: &Stop,
) -> Result<Drained, RigError> {
    let (_dir, cluster) = Measured::start_with_tls(args, NODES as usize, &["--access=off"])?;
    cluster.wait_for_members(NODES as usize).await?;
    let client_of = |addr: &String| {
        let servers = std::iter::once(addr).chain(cluster.servers().iter().filter(|a| *a != addr));
        let options = ClientOptions::new(servers.cloned().collect());
        Client::secure(Glommio, options, cluster.credentials.clone())
    };
    let producers = Rc::new(Producers(cluster.servers().iter().map(client_of).collect()));
    let staying = &cluster.servers()[1];
    let client = client_of(staying);

    let backlog_records = fill(&cluster, bytes, stop).await?;
    cluster.fresh(JOBS, NODES).await?;
    let throttle = client.copy_limit(Some((0, is_adaptive))).await;
    call("setting the throttle", throttle)?;

    let count = NODES as usize;
    let rate = CALLS_PER_S * f64::from(NODES);
    let cpu = cluster.cpu();
    let first = drive::closed(&producers, count, drive::Until::Calls(100), cpu, stop).await?;
    let before = drive::open(&producers, count, rate, WARM_UP, cpu, stop).await?;

    let is_over = Cell::new(false);
    let draining = async {
        let times = decommission(args, staying, &client, stop).await;
        is_over.set(true);
        times
    };
    let producing = drive::open_while(&producers, count, rate, |_| !is_over.get(), cpu, stop);
    let (times, beside) = futures::join!(draining, producing);
    let (copying, whole) = times?;
    let beside = beside?;

    check_count(&client, BACKLOG, backlog_records).await?;
    check_count(
        &client,
        JOBS,
        first.records + before.records + beside.records,
    )
    .await?;
    Ok(Drained {
        copying_s: copying.as_secs_f64(),
        whole_s: whole.as_secs_f64(),
        p99_before_ms: before.us(0.99) as f64 / 1e3,
        p99_beside_ms: beside.us(0.99) as f64 / 1e3,
    })
}

/// Fills the partitions of the node that is to leave, and returns the number of records.
async fn fill(cluster: &Measured, bytes: u64, stop: &Stop) -> Result<u64, RigError> {
    cluster.fresh(BACKLOG, PARTITIONS_PER_NODE * NODES).await?;
    let client = Client::new(cluster.servers().to_vec());
    let mut own = call("looking at the topic", client.describe_topic(BACKLOG).await)?.partitions;
    own.retain(|partition| partition.owner == DRAINED);
    if own.is_empty() {
        let why = format!("{DRAINED} was given no partition; is the disk of --dir nearly full?");
        return Err(RigError::Failed(why));
    }

    let records = bytes.div_ceil(BACKLOG_RECORD_BYTES as u64);
    let records = u32::try_from(records).unwrap_or(u32::MAX);
    super::each(records, stop, async |number| {
        let partition = PartitionIndex(own[number as usize % own.len()].index);
        let produced = produce(&client, BACKLOG, Some(partition), BACKLOG_RECORD_BYTES);
        call("producing", produced.await)
    })
    .await?;
    Ok(records.into())
}

/// Runs the operator's command, and returns the times until the node owns nothing and until the
/// command ends.
async fn decommission(
    args: &ClusterArgs,
    server: &str,
    client: &Client,
    stop: &Stop,
) -> Result<(Duration, Duration), RigError> {
    let narad = program(args.narad.as_ref());
    let mut command = Command::new(&narad);
    command.args(["cluster", "decommission", DRAINED, "--server", server]);
    command.args(["--wait", "--if-possible"]);

    let began = Instant::now();
    let child = command.stdout(Stdio::null()).spawn();
    let mut child = child.map_err(cannot_start(&narad))?;
    let moved_at = watch(&mut child, client, stop).await;
    let whole = began.elapsed();

    // The command may still run after an interruption.
    child.kill()?;
    child.wait()?;
    Ok((moved_at? - began, whole))
}

/// Waits for the command to succeed, and returns when the node was first seen to own nothing.
async fn watch(child: &mut Child, client: &Client, stop: &Stop) -> Result<Instant, RigError> {
    let mut moved_at = None;
    loop {
        stop.check()?;
        if moved_at.is_none() {
            let members = call("asking for the members", client.members().await)?.members;
            let owns = members
                .iter()
                .any(|member| member.id == DRAINED && member.owned > 0);
            moved_at = (!owns).then(Instant::now);
        }

        match child.try_wait()? {
            Some(status) if status.success() => return Ok(moved_at.unwrap_or_else(Instant::now)),
            Some(status) => {
                let why = format!("the drain failed ({status}); --keep leaves the nodes' logs");
                return Err(RigError::Failed(why));
            }
            None => glommio::timer::sleep(LOOK_EVERY).await,
        }
    }
}

async fn check_count(client: &Client, topic: &str, confirmed: u64) -> Result<(), RigError> {
    let began = Instant::now();
    loop {
        let view = call("looking at the topic", client.describe_topic(topic).await)?;
        let stored: u64 = view.partitions.iter().map(|partition| partition.hwm).sum();
        if stored >= confirmed {
            return Ok(());
        }

        if began.elapsed() > COUNTED_WITHIN {
            return Err(RigError::Failed(format!(
                "{topic} has {stored} of {confirmed} records; --keep leaves the nodes' data"
            )));
        }
        glommio::timer::sleep(LOOK_EVERY).await;
    }
}
