//! Delayed records: how late they come, what they cost until they are due, and how fast many of
//! them leave.
//!
//! Invariants: a delay counts from before the produce call; a consumer parks for so long that only
//! the node can wake it in time.

use super::{ExtrasArgs, TOPIC};
use crate::error::RigError;
use crate::jobs::{FREED_WITHIN, ms_since, resident_bytes};
use crate::ledger::wall_ms;
use crate::report::bars::{Bar, Bound, Pairs};
use crate::rig::bench_cluster::Measured;
use crate::rig::callers::value;
use crate::rig::rounds::{Rounds, compare};
use crate::rig::stock::{self, SMALL_BYTES, Stock};
use crate::stop::Stop;
use glommio::timer::sleep;
use narad_wire::client::calls::Settle;
use narad_wire::client::{FullRecord, Record, WallMs};
use rand::prelude::{Rng, SeedableRng, SmallRng};
use serde_json::{Value, json};
use std::time::{Duration, Instant};

const EMPTY_TOPIC: &str = "narad-bench-extras-empty";
/// Records whose lateness is measured, and the pause after each: few enough that they do not wake
/// each other.
const LATE_RECORDS: usize = 50;
const LATE_EVERY: Duration = Duration::from_millis(50);
/// How long a consumer parks. It covers one round of a node's upkeep, and is longer than any
/// measured delay.
const PARK: Duration = Duration::from_secs(10);
/// Ready records of one side of a pair: one alone would measure a single sync.
const READY_RECORDS: u32 = 20;
/// What is the same but for noise.
const SAME: Bound = Bound::AtMost(1.5);
/// Records of one produce call.
const BATCH: u64 = 1_000;
const HOUR_MS: u64 = 3_600_000;
/// The due times of a burst lie within so many ms, so their order is not that of the log.
const BURST_MS: u64 = 1_000;

async fn start(args: &ExtrasArgs, stop: &Stop) -> Result<(Measured, Stock), RigError> {
    let cluster = Measured::start(&args.cluster, 1).await?;
    let stock = Stock::create(cluster.client(), TOPIC, &stock::settings(), stop).await?;
    Ok((cluster, stock))
}

/// Adds small records that are due within `spread_ms` from `first` on, in random order.
async fn fill(stock: &Stock, records: u64, first: WallMs, spread_ms: u64) -> Result<(), RigError> {
    let mut random = SmallRng::seed_from_u64(0);
    let plain = value(SMALL_BYTES);
    for done in (0..records).step_by(BATCH as usize) {
        let batch = (0..BATCH.min(records - done)).map(|_| {
            FullRecord::new(plain.clone()).at(WallMs(first.0 + random.random_range(0..spread_ms)))
        });
        stock.produce_full(&batch.collect::<Vec<_>>()).await?;
    }
    Ok(())
}

pub(super) async fn lateness(
    args: &ExtrasArgs,
    bars: &mut Vec<Bar>,
    stop: &Stop,
) -> Result<Value, RigError> {
    eprintln!("measuring: lateness");
    let (_cluster, stock) = start(args, stop).await?;
    // A first such record opens the log and waits for Raft, which is not lateness.
    fill(&stock, 1, wall_ms(), 1).await?;
    stock.work_off(1, &[Settle::Ack]).await?;

    let began = Instant::now();
    let mut random = SmallRng::seed_from_u64(0);
    let produce = async {
        let mut dues_ms = Vec::new();
        for _ in 0..LATE_RECORDS {
            let delay = Duration::from_millis(random.random_range(100..5_000));
            dues_ms.push(ms_since(began) + delay.as_secs_f64() * 1e3);
            let record = FullRecord::new(value(SMALL_BYTES)).delay(delay);
            stock.produce_full(&[record]).await?;
            sleep(LATE_EVERY).await;
        }
        Ok(dues_ms)
    };

    let consume = async {
        let mut came_ms = Vec::new();
        while came_ms.len() < LATE_RECORDS {
            stock.go_on(began, "delayed records")?;
            let got = stock.park(PARK).await?;
            came_ms.extend(
                got.iter()
                    .map(|delivery| (delivery.lease.offset, ms_since(began))),
            );
        }
        came_ms.sort_by_key(|(offset, _)| *offset);
        Ok::<_, RigError>(came_ms)
    };
    let (dues_ms, came_ms) = futures::try_join!(produce, consume)?;

    let both = came_ms.iter().zip(dues_ms);
    let late_ms: Vec<f64> = both.map(|((_, came), due)| came - due).collect();
    let told = Pairs::of(&late_ms);
    let latest_ms = told.map_or(f64::NAN, |all| all.highest);
    let early = late_ms.iter().filter(|ms| **ms < 0.0).count() as f64;

    bars.extend([
        Bar::single(
            "the latest delayed record",
            "ms",
            latest_ms,
            Bound::AtMost(200.0),
        ),
        Bar::single("early records", "records", early, Bound::AtMost(0.0)),
    ]);
    Ok(json!(told))
}

pub(super) async fn not_due(
    args: &ExtrasArgs,
    bars: &mut Vec<Bar>,
    stop: &Stop,
) -> Result<Value, RigError> {
    let records = args.delayed;
    eprintln!("measuring: {records} records that are not due");
    let (mut cluster, stock) = start(args, stop).await?;
    let empty = Stock::create(cluster.client(), EMPTY_TOPIC, &stock::settings(), stop).await?;
    let pid = cluster.own().pids()[0];

    // Plain records fill the log's cache first, which is not memory of a record that waits.
    stock.fill(records, SMALL_BYTES).await?;
    stock.work_off(records, &[Settle::Ack]).await?;
    ready_ms(&empty, 1).await?;

    let at_rest = async || {
        sleep(FREED_WITHIN).await;
        let seconds = || cluster.cpu().seconds().unwrap_or(f64::NAN);
        let before = seconds();
        match stock.park(PARK).await?.is_empty() {
            true => Ok((resident_bytes(pid), (seconds() - before) * 1e3)),
            false => Err(too_soon()),
        }
    };

    let (before_bytes, before_cpu_ms) = at_rest().await?;
    fill(&stock, records, WallMs(wall_ms().0 + HOUR_MS), 11 * HOUR_MS).await?;
    let first_ready_ms = ready_ms(&stock, 1).await?;
    let (bytes, cpu_ms) = at_rest().await?;

    let sides = Rounds::USUAL.of_two("ready records", async |side| {
        ready_ms([&stock, &empty][side], READY_RECORDS).await
    });
    let name = "time of a ready record: behind those not due / on an empty topic";
    let [behind, alone] = compare(bars, name, sides.await?, SAME);

    let name = "server CPU at rest: with those not due / before";
    bars.push(Bar::single(name, "ratio", cpu_ms / before_cpu_ms, SAME));
    let name = "memory of a record that is not due";
    let record_bytes = (bytes - before_bytes) / records as f64;
    bars.push(Bar::single(
        name,
        "bytes",
        record_bytes,
        Bound::AtMost(64.0),
    ));

    Ok(json!({
        "records": records,
        "first_ready_ms": first_ready_ms,
        "ready_ms": behind,
        "ready_on_empty_ms": alone,
        "cpu_ms": cpu_ms,
        "cpu_before_ms": before_cpu_ms,
    }))
}

fn too_soon() -> RigError {
    RigError::Failed("a delayed record came before its time".into())
}

/// The mean time from the produce call of a ready record until it is delivered.
async fn ready_ms(stock: &Stock, records: u32) -> Result<f64, RigError> {
    let ready = [Record::new("ready")];
    let mut sum_ms = 0.0;
    for _ in 0..records {
        let began = Instant::now();
        stock.produce(&ready).await?;
        let taken = stock.take(1).await?;
        sum_ms += ms_since(began);
        if taken[0].record.value != ready[0].value {
            return Err(too_soon());
        }
        stock.settle(&[taken[0].lease], Settle::Ack).await?;
    }
    Ok(sum_ms / f64::from(records))
}

pub(super) async fn burst(args: &ExtrasArgs, stop: &Stop) -> Result<Value, RigError> {
    let records = args.burst;
    eprintln!("measuring: {records} records that become due at once");
    let (_cluster, stock) = start(args, stop).await?;
    // Time enough to produce them at 20,000 a second.
    let first = WallMs(wall_ms().0 + 3_000 + records / 20);
    fill(&stock, records, first, BURST_MS).await?;
    if wall_ms() >= first {
        return Err(RigError::Failed(
            "records were due before the last was produced; use a release build or a smaller --burst".into(),
        ));
    }
    let wait_ms = (first.0 + BURST_MS).saturating_sub(wall_ms().0);
    sleep(Duration::from_millis(wait_ms)).await;
    let began = Instant::now();
    stock.work_off(records, &[Settle::Ack]).await?;
    let delivered_per_s = records as f64 / began.elapsed().as_secs_f64();
    Ok(json!({"records": records, "delivered_per_s": delivered_per_s}))
}
