//! `narad-bench jobs`: what waiting records cost in memory and time, and how fast dead letters are
//! moved.
//!
//! Invariants: each figure of memory is of a new process; a restart or a move counts until a fresh
//! record is delivered, and fails the run if a waiting one comes instead.

use crate::error::{RigError, call};
use crate::report::bars::{Bar, BarReport, Bound, Pairs};
use crate::report::machine::Machine;
use crate::rig::bench_cluster::{ClusterArgs, Measured};
use crate::rig::moves::Mover;
use crate::rig::rounds::{Rounds, ratios};
use crate::rig::stock::{self, PUT_OFF, SMALL_BYTES, Stock};
use crate::stop::Stop;
use narad_wire::client::TopicSettingsView;
use narad_wire::client::calls::Settle;
use serde_json::{Value, json};
use std::time::{Duration, Instant};

const TOPIC: &str = "narad-bench-jobs";
const DEAD_TOPIC: &str = "narad-bench-jobs-dead";
/// Bytes of a dead letter.
const LETTER_BYTES: usize = 1 << 10;
/// Restarts and moves of each size. They have no bar, so a few are enough.
const REPEATS: usize = 3;
/// A node has returned the memory of its buffers by then.
pub(crate) const FREED_WITHIN: Duration = Duration::from_secs(3);
/// Between two attempts to reach a node that starts; it is part of the measured time.
const CONNECT_EVERY: Duration = Duration::from_millis(2);
/// Attempts until the client takes over, which says what is wrong.
const CONNECTS_MAX: usize = 10_000;

/// Arguments.
#[derive(Clone, Debug, clap::Args)]
pub struct JobsArgs {
    #[command(flatten)]
    #[allow(missing_docs)]
    pub cluster: ClusterArgs,
    /// Records that wait for a retry; 0: do not measure them
    #[arg(long, default_value_t = 1_000_000, value_name = "N", value_parser = stock::waiting_parser())]
    pub waiting: u64,
    /// Records that become dead letters at once; 0: do not measure them
    #[arg(long, default_value_t = 20_000, value_name = "N", value_parser = clap::value_parser!(u64).range(..=65_536))]
    pub dead_letters: u64,
    /// Exit with 1 when a bar falls short
    #[arg(long)]
    pub check: bool,
}

/// Runs everything.
pub async fn run(args: &JobsArgs, stop: &Stop) -> Result<BarReport, RigError> {
    args.cluster.own_only()?;
    let machine = Machine::of(&args.cluster.dir);
    let mut bars = Vec::new();
    let mut figures = json!({});

    if args.waiting > 0 {
        let bar = |name, bytes| Bar::single(name, "bytes", bytes, Bound::AtMost(64.0));
        let all = Waiting::new(args, args.waiting, &[PUT_OFF], stop).await?;
        bars.push(bar("memory of a waiting record", all.record_bytes));
        figures["all"] = all.times(stop).await?;
        let tenth = Waiting::new(args, args.waiting.div_ceil(10), &[PUT_OFF], stop).await?;
        figures["tenth"] = tenth.times(stop).await?;
        let sparse = Waiting::new(args, args.waiting, &[PUT_OFF, Settle::Ack], stop).await?;
        bars.push(bar(
            "the same, every other record acked",
            sparse.record_bytes,
        ));
    }

    if args.dead_letters > 0 {
        let (bar, told) = dead_letters(args, stop).await?;
        bars.push(bar);
        figures["dead_letters"] = told;
    }

    Ok(BarReport {
        command: "jobs",
        machine,
        bars,
        figures,
    })
}

/// A node of its own with waiting records.
struct Waiting {
    cluster: Measured,
    stock: Stock,
    records: u64,
    /// By how much the resident memory has grown for each of them.
    record_bytes: f64,
}

impl Waiting {
    async fn new(
        args: &JobsArgs,
        records: u64,
        ways: &[Settle],
        stop: &Stop,
    ) -> Result<Self, RigError> {
        eprintln!("measuring: {records} waiting records");
        let mut cluster = Measured::start(&args.cluster, 1).await?;
        let stock = Stock::create(cluster.client(), TOPIC, &stock::settings(), stop).await?;
        let pid = cluster.own().pids()[0];
        let all = records * ways.len() as u64;
        stock.fill(all, SMALL_BYTES).await?;
        let before = resident_bytes(pid);
        stock.work_off(all, ways).await?;
        let at_once = (resident_bytes(pid) - before) / records as f64;
        eprintln!("with what the allocator keeps for a while: {at_once:.1} bytes a record");
        glommio::timer::sleep(FREED_WITHIN).await;
        Ok(Self {
            record_bytes: (resident_bytes(pid) - before) / records as f64,
            cluster,
            stock,
            records,
        })
    }

    /// Restarts the node, and then moves the partition between it and a second one.
    async fn times(mut self, stop: &Stop) -> Result<Value, RigError> {
        let mut restarts_ms = Vec::new();
        let mut moves_ms = Vec::new();
        self.stock.fill(2 * REPEATS as u64, SMALL_BYTES).await?;

        for _ in 0..REPEATS {
            let began = Instant::now();
            self.cluster.own().restart_first()?;
            // The client's own pauses between attempts would be most of the time.
            for _ in 0..CONNECTS_MAX {
                if glommio::net::TcpStream::connect(&self.cluster.servers()[0])
                    .await
                    .is_ok()
                {
                    break;
                }
                glommio::timer::sleep(CONNECT_EVERY).await;
            }
            self.take_fresh().await?;
            restarts_ms.push(ms_since(began));
        }

        call(
            "pausing the controller",
            self.cluster.client().pause_rebalance(Some(true)).await,
        )?;
        self.cluster.grow()?;
        let mover = Mover::new(self.cluster.servers(), stop).await?;

        for _ in 0..REPEATS {
            mover.reclaimed().await;
            let moved = mover.all(TOPIC).await?;
            let began = Instant::now();
            self.take_fresh().await?;
            moves_ms.push(moved.moves[0].elapsed_ms as f64 + ms_since(began));
        }

        Ok(json!({
            "waiting": self.records,
            "restart_ms": Pairs::of(&restarts_ms).map(|times| times.median),
            "move_ms": Pairs::of(&moves_ms).map(|times| times.median),
        }))
    }

    async fn take_fresh(&self) -> Result<(), RigError> {
        let lease = self.stock.take(1).await?[0].lease;
        if lease.offset.0 < self.records {
            let offset = lease.offset;
            return Err(RigError::Failed(format!(
                "the waiting record {offset} came before its time"
            )));
        }
        self.stock.settle(&[lease], Settle::Ack).await
    }
}

/// No number if the process cannot be asked, which misses the bar.
pub(crate) fn resident_bytes(pid: u32) -> f64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let kib = status.lines().find_map(|line| {
        line.strip_prefix("VmRSS:")?
            .strip_suffix("kB")?
            .trim()
            .parse()
            .ok()
    });
    kib.unwrap_or(f64::NAN) * 1024.0
}

pub(crate) fn ms_since(began: Instant) -> f64 {
    began.elapsed().as_secs_f64() * 1e3
}

async fn dead_letters(args: &JobsArgs, stop: &Stop) -> Result<(Bar, Value), RigError> {
    let cluster = Measured::start(&args.cluster, 1).await?;
    let took_ms = Rounds::USUAL.of_two("dead letters", async |side| {
        move_letters(&cluster, args.dead_letters, side == 0, stop).await
    });
    let [owner_ms, client_ms] = took_ms.await?;
    let name = "dead letters: time of the owner / of a client";
    let told = json!({
        "records": args.dead_letters,
        "owner_ms": Pairs::of(&owner_ms),
        "client_ms": Pairs::of(&client_ms),
    });
    let ratios = ratios(&owner_ms, &client_ms);
    Ok((Bar::paired(name, &ratios, Bound::AtMost(1.5)), told))
}

/// The ms until all records are in the other topic and have left their own.
async fn move_letters(
    cluster: &Measured,
    records: u64,
    by_owner: bool,
    stop: &Stop,
) -> Result<f64, RigError> {
    let dead = Stock::create(cluster.client(), DEAD_TOPIC, &stock::settings(), stop).await?;
    let settings = TopicSettingsView {
        max_deliveries: 1,
        dead_letter: DEAD_TOPIC.into(),
        ..stock::settings()
    };
    let source = Stock::create(cluster.client(), TOPIC, &settings, stop).await?;
    source.fill(records, LETTER_BYTES).await?;
    let held = stock::leases(&source.take(if by_owner { records } else { 0 }).await?);

    let began = Instant::now();
    if by_owner {
        // The leases run out now, and nobody polls.
        source
            .settle(&held, Settle::Extend { visibility_ms: 1 })
            .await?;
    } else {
        for count in stock::batches(records) {
            let taken = source.take(count).await?;
            let leases = stock::leases(&taken);
            let letters: Vec<_> = taken.into_iter().map(|stored| stored.record).collect();
            dead.produce(&letters).await?;
            source.settle(&leases, Settle::Ack).await?;
        }
    }

    dead.until("all dead letters", |partition| partition.hwm >= records)
        .await?;
    source
        .until("all records to leave", |partition| {
            partition.frontier >= records
        })
        .await?;
    let took_ms = ms_since(began);

    source.delete().await?;
    dead.delete().await?;
    Ok(took_ms)
}
