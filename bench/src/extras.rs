//! `narad-bench extras`: what headers and due times cost, and how punctual a delayed record is.
//!
//! Invariants: each part has a new node; both sides of a pair get the same calls on a new topic.

mod delays;

use crate::error::RigError;
use crate::report::bars::{Bar, BarReport, Bound};
use crate::report::machine::Machine;
use crate::rig::bench_cluster::{ClusterArgs, Measured};
use crate::rig::drive::{self, Slot, Until};
use crate::rig::rounds::{Rounds, compare, each};
use crate::rig::stock::{self, Stock};
use crate::stop::Stop;
use crate::units::parse_bytes;
use futures::{StreamExt, TryStreamExt, stream};
use narad_core::defaults::DELAYED_RECORDS_MAX;
use narad_wire::client::calls::Settle;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Instant;

const TOPIC: &str = "narad-bench-extras";
/// Records of a call, and the bytes of each.
const SHAPE: (usize, usize) = (100, 1 << 10);
/// Calls at a time, as in `flow`.
const AT_ONCE: usize = 16;
/// What a traced service would send.
const HEADERS: [(&str, &str); 3] = [
    ("content-type", "application/json"),
    ("tenant", "customer-4711"),
    (
        "traceparent",
        "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01",
    ),
];

/// Arguments.
#[derive(Clone, Debug, clap::Args)]
pub struct ExtrasArgs {
    #[command(flatten)]
    #[allow(missing_docs)]
    pub cluster: ClusterArgs,
    /// Bytes that one measurement of speed produces
    #[arg(long, default_value = "64MiB", value_parser = parse_bytes, value_name = "SIZE")]
    pub bytes: u64,
    /// Another narad program: compare the server's processor time a plain record with it, in turns
    #[arg(long, value_name = "PATH")]
    pub baseline: Option<PathBuf>,
    /// Records that are not due; 0: do not measure them
    #[arg(long, default_value_t = 1_000_000, value_name = "N", value_parser = clap::value_parser!(u64).range(..DELAYED_RECORDS_MAX as u64))]
    pub delayed: u64,
    /// Records that become due at once; 0: do not measure them
    #[arg(long, default_value_t = 100_000, value_name = "N", value_parser = clap::value_parser!(u64).range(..DELAYED_RECORDS_MAX as u64))]
    pub burst: u64,
    /// Exit with 1 when a bar falls short
    #[arg(long)]
    pub check: bool,
}

/// Runs everything.
pub async fn run(args: &ExtrasArgs, stop: &Stop) -> Result<BarReport, RigError> {
    args.cluster.own_only()?;
    let machine = Machine::of(&args.cluster.dir);
    let mut bars = Vec::new();
    let mut figures = json!({});
    figures["headers"] = headers(args, &mut bars, stop).await?;
    if let Some(program) = &args.baseline {
        figures["baseline"] = baseline(args, program, &mut bars, stop).await?;
    }
    figures["lateness_ms"] = delays::lateness(args, &mut bars, stop).await?;
    if args.delayed > 0 {
        figures["not_due"] = delays::not_due(args, &mut bars, stop).await?;
    }
    if args.burst > 0 {
        figures["burst"] = delays::burst(args, stop).await?;
    }
    Ok(BarReport {
        command: "extras",
        machine,
        bars,
        figures,
    })
}

/// Fills a new topic in batches.
async fn produce(
    args: &ExtrasArgs,
    cluster: &Measured,
    headers: &[(&str, &str)],
    stop: &Stop,
) -> Result<(Stock, Slot), RigError> {
    let stock = Stock::create(cluster.client(), TOPIC, &stock::settings(), stop).await?;
    let caller = cluster.producer(TOPIC, AT_ONCE, SHAPE).await?;
    let caller = Rc::new(caller.with_headers(headers));
    let calls = Until::Calls((args.bytes / (SHAPE.0 * SHAPE.1) as u64).max(1));
    let slot = drive::closed(&caller, AT_ONCE, calls, cluster.cpu(), stop).await?;
    Ok((stock, slot))
}

async fn headers(args: &ExtrasArgs, bars: &mut Vec<Bar>, stop: &Stop) -> Result<Value, RigError> {
    let cluster = Measured::start(&args.cluster, 1).await?;
    let sides = Rounds::USUAL.of_two("headers", async |side| {
        let (stock, slot) = produce(args, &cluster, [&HEADERS[..], &[]][side], stop).await?;
        let began = Instant::now();
        stream::iter(0..slot.calls)
            .map(Ok)
            .try_for_each_concurrent(AT_ONCE, |_| stock.work_off(SHAPE.0 as u64, &[Settle::Ack]))
            .await?;
        let consumed_per_s = slot.records as f64 / began.elapsed().as_secs_f64();
        stock.delete().await?;
        Ok([slot.records_per_s(), consumed_per_s])
    });
    let sides = sides.await?;
    let mut told = json!({});
    let works = [
        ("produce", "produced", Bound::AtLeast(0.8)),
        ("consume and ack", "consumed", Bound::None),
    ];
    for (nth, (work, field, bound)) in works.into_iter().enumerate() {
        let name = format!("{work}: speed with three headers / plain");
        let rates = sides.each_ref().map(|side| each(side, |rates| rates[nth]));
        let [headers, plain] = compare(bars, &name, rates, bound);
        told[format!("{field}_per_s")] = json!({"headers": headers, "plain": plain});
    }
    Ok(told)
}

async fn baseline(
    args: &ExtrasArgs,
    program: &Path,
    bars: &mut Vec<Bar>,
    stop: &Stop,
) -> Result<Value, RigError> {
    let (_dir, clusters) = Measured::start_beside(&args.cluster, program).await?;
    let used_us = Rounds::USUAL.of_two("against the baseline", async |side| {
        let (stock, slot) = produce(args, &clusters[side], &[], stop).await?;
        stock.delete().await?;
        Ok(slot.cpu_s_per_million().unwrap_or(f64::NAN))
    });
    let name = "plain produce: server CPU a record / the baseline's";
    let [ours, theirs] = compare(bars, name, used_us.await?, Bound::AtMost(1.05));
    Ok(json!({
        "program": program.display().to_string(),
        "record_cpu_us": ours,
        "baseline_record_cpu_us": theirs,
    }))
}
