//! The bars of produce.
//!
//! Invariants: both sides of a pair are measured back to back, and who goes first changes
//! from pair to pair; what is compared with the disk is compared for the same number of bytes.

use super::{Bench, PARTITIONS, TOPIC};
use crate::cpu::Cpu;
use crate::error::{RigError, call};
use crate::limits::RECORD_BYTES;
use crate::report::bars::{Bar, Bound, Pairs, median};
use crate::rig::callers::{EchoCaller, ProduceCaller, SharedCaller};
use crate::rig::disk;
use crate::rig::drive::{self, Slot, Until, slots};
use crate::rig::ring::Aligned;
use crate::rig::rounds::{compare, each, ratios};
use serde_json::{Map, Value, json};
use std::rc::Rc;
use std::time::Duration;

/// Clients of the bars about small calls, one call each.
const CLIENTS: usize = 64;
/// Batches at a time where bytes a second are measured: (records, bytes of each, batches at a
/// time).
const SHAPES: [(usize, usize, usize, &str); 3] = [
    (
        100,
        RECORD_BYTES,
        64,
        "batches of 100: share of the raw disk",
    ),
    (
        1_000,
        RECORD_BYTES,
        16,
        "batches of 1,000: share of the raw disk",
    ),
    (1, 1 << 20, 16, "records of 1 MiB: share of the raw disk"),
];
/// Least share of the raw disk; the one of large records is only told.
const DISK_SHARE: f64 = 0.7;
/// Share of the peak rate at which times of calls are compared.
const QUIET: f64 = 0.1;
/// How many durable writes a produce may take beyond an echo, at the 99th percentile.
const WRITES_BEYOND_ECHO: f64 = 3.0;

const RATE: &str = "64 clients: calls a second, share of the echo";
const CPU: &str = "64 clients: server CPU a record, times the echo";
const GATHERED: &str = "p99 at a tenth of the peak: gathered, of calls of their own";
const TAIL: &str = "p99 at a tenth of the peak: of echo p99 + 3 raw durable writes";

/// All of them that are asked for.
pub async fn all(
    bench: &Bench<'_>,
    figures: &mut Map<String, Value>,
) -> Result<Vec<Bar>, RigError> {
    let mut bars = Vec::new();
    let args = bench.args;
    if args.wants(RATE) || args.wants(CPU) || args.wants(TAIL) || args.wants(GATHERED) {
        let small = Small::connect(bench).await?;
        let peak = small.against_echo(bench, &mut bars, figures).await?;
        if args.wants(TAIL) {
            bars.push(small.quiet(bench, peak, figures).await?);
        }
        if args.wants(GATHERED) {
            bars.push(small.gathered(bench, peak, figures).await?);
        }
    }
    for (records, bytes, concurrent, name) in SHAPES {
        if args.wants(name) {
            bars.extend(against_disk(bench, records, bytes, concurrent, name, figures).await?);
        }
    }
    Ok(bars)
}

/// Both sides of the bars about small calls.
struct Small {
    echo: Rc<EchoCaller>,
    own_echo: Rc<EchoCaller>,
    produce: Rc<ProduceCaller>,
    echo_cpu: Cpu,
    own_echo_cpu: Cpu,
}

impl Small {
    async fn connect(bench: &Bench<'_>) -> Result<Self, RigError> {
        bench.cluster.fresh(TOPIC, PARTITIONS).await?;
        let echo = EchoCaller::connect(bench.echo.addr(), CLIENTS, RECORD_BYTES).await;
        let own = EchoCaller::connect(bench.own_echo.addr(), CLIENTS, RECORD_BYTES).await;
        let produce = bench.cluster.producer(TOPIC, CLIENTS, (1, RECORD_BYTES));
        Ok(Self {
            echo: Rc::new(call("connecting to the echo", echo)?),
            own_echo: Rc::new(call("connecting to the echo", own)?),
            produce: Rc::new(produce.await?),
            echo_cpu: Cpu::of(vec![bench.echo.pid()]),
            own_echo_cpu: Cpu::of(vec![bench.own_echo.pid()]),
        })
    }

    /// Rate and processor time; the median of the rates is the peak.
    async fn against_echo(
        &self,
        bench: &Bench<'_>,
        bars: &mut Vec<Bar>,
        figures: &mut Map<String, Value>,
    ) -> Result<f64, RigError> {
        let until = Until::Time(bench.args.slot());
        let stop = bench.stop;
        let echoes = async || {
            let own =
                drive::closed(&self.own_echo, CLIENTS, until, &self.own_echo_cpu, stop).await?;
            let echo = drive::closed(&self.echo, CLIENTS, until, &self.echo_cpu, stop).await?;
            Ok((own, echo))
        };
        let produce = || drive::closed(&self.produce, CLIENTS, until, bench.cluster.cpu(), stop);
        let label = "64 clients, one record a call";
        let (echoes, produces) = bench.rounds().of_pair(label, echoes, produce).await?;
        let (owns, echoes): (Vec<_>, Vec<_>) = echoes.into_iter().unzip();

        let rates = [&produces, &echoes].map(|side| each(side, Slot::calls_per_s));
        let peak = median(&rates[0]);
        compare(bars, RATE, rates, Bound::AtLeast(0.6));

        let cpus: Vec<f64> = produces
            .iter()
            .zip(&echoes)
            .filter_map(|(p, e)| Some(p.cpu_s_per_million()? / e.cpu_s_per_million()?))
            .collect();
        // Nodes that run elsewhere do not tell their processor time.
        if cpus.len() == produces.len() {
            bars.push(Bar::paired(CPU, &cpus, Bound::AtMost(1.5)));
        }

        figures.insert("echo_64".into(), slots(&echoes));
        figures.insert("own_echo_64".into(), slots(&owns));
        figures.insert("produce_64".into(), slots(&produces));
        Ok(peak)
    }

    /// Whether a quiet program pays for a producer that gathers.
    async fn gathered(
        &self,
        bench: &Bench<'_>,
        peak: f64,
        figures: &mut Map<String, Value>,
    ) -> Result<Bar, RigError> {
        let shared = Rc::new(SharedCaller::new(
            bench.cluster.client(),
            TOPIC,
            RECORD_BYTES,
        ));
        let rate = peak * QUIET;
        let time = bench.args.slot() * 2;
        let cpu = bench.cluster.cpu();
        let gathered = || drive::open(&shared, CLIENTS, rate, time, cpu, bench.stop);
        let own = || drive::open(&self.produce, CLIENTS, rate, time, cpu, bench.stop);
        let (gathered, own) = bench.rounds().of_pair(GATHERED, gathered, own).await?;
        figures.insert("gathered".into(), json!([slots(&gathered), slots(&own)]));
        let [gathered, own] = [gathered, own].map(|side| each(&side, |slot| slot.us(0.99) as f64));
        Ok(Bar::paired(GATHERED, &ratios(&gathered, &own), Bound::None))
    }

    /// Times of calls at a tenth of the peak.
    async fn quiet(
        &self,
        bench: &Bench<'_>,
        peak: f64,
        figures: &mut Map<String, Value>,
    ) -> Result<Bar, RigError> {
        let rate = peak * QUIET;
        let time = bench.args.slot().max(Duration::from_millis(500)) * 2;

        let bare = async || {
            let echo =
                drive::open(&self.echo, CLIENTS, rate, time, &self.echo_cpu, bench.stop).await?;
            Ok((echo, disk::durable_writes(bench.place.path(), time / 2)?))
        };
        let produce = || {
            drive::open(
                &self.produce,
                CLIENTS,
                rate,
                time,
                bench.cluster.cpu(),
                bench.stop,
            )
        };
        let label = format!("times of calls at {rate:.0} calls/s");
        let (bares, produces) = bench.rounds().of_pair(&label, bare, produce).await?;
        let mut ratios = Vec::new();
        let mut told = Vec::new();
        for ((echo, raw), produce) in bares.iter().zip(produces) {
            let allowed =
                echo.us(0.99) as f64 + WRITES_BEYOND_ECHO * raw.value_at_quantile(0.99) as f64;
            ratios.push(produce.us(0.99) as f64 / allowed);
            told.push(json!({
                "echo_p50_us": echo.us(0.5),
                "echo_p99_us": echo.us(0.99),
                "raw_write_p50_us": raw.value_at_quantile(0.5),
                "raw_write_p99_us": raw.value_at_quantile(0.99),
                "produce_p50_us": produce.us(0.5),
                "produce_p99_us": produce.us(0.99),
                "stolen_percent": produce.stolen_percent,
                "produce_cpu_s_per_million": produce.cpu_s_per_million(),
            }));
        }
        figures.insert("quiet".into(), json!({"calls_per_s": rate, "pairs": told}));
        Ok(Bar::paired(TAIL, &ratios, Bound::None))
    }
}

async fn against_disk(
    bench: &Bench<'_>,
    records: usize,
    bytes: usize,
    concurrent: usize,
    name: &'static str,
    figures: &mut Map<String, Value>,
) -> Result<Option<Bar>, RigError> {
    let cluster = bench.cluster;
    let shape = (records, bytes);
    let calls = (bench.args.bytes / (records * bytes) as u64).max(1);
    let drive = async |caller: &Rc<ProduceCaller>, calls, cpu: &Cpu| {
        drive::closed(caller, concurrent, Until::Calls(calls), cpu, bench.stop).await
    };

    // A process that answers the same calls and stores nothing shows what a node could pass on to
    // the disk at most.
    let echo = [bench.own_echo.addr().to_owned()];
    let echo = ProduceCaller::connect(&echo, concurrent, TOPIC, shape).await;
    let echo = Rc::new(call("connecting to the echo", echo)?);
    let produce = async || {
        cluster.fresh(TOPIC, PARTITIONS).await?;
        let caller = Rc::new(cluster.producer(TOPIC, concurrent, shape).await?);
        // The logs are made by the first append, which is not what is measured.
        drive(&caller, concurrent as u64, cluster.cpu()).await?;
        let bare = drive(&echo, calls, &Cpu::of(vec![bench.own_echo.pid()])).await?;
        Ok((bare, drive(&caller, calls, cluster.cpu()).await?))
    };

    let path = bench.place.path().join("bandwidth");
    let all = calls * (records * bytes) as u64;
    let raw = async || Ok(disk::bandwidth(None, Some(&path), all, Aligned::huge)?);

    let (raws, produces) = bench.rounds().of_pair(name, raw, produce).await?;
    let (bares, produces): (Vec<_>, Vec<_>) = produces.into_iter().unzip();

    let [carried, stored] = [&bares, &produces].map(|side| each(side, Slot::bytes_per_s));
    let mut told = slots(&produces);
    let shares = ratios(&stored, &raws);
    told["raw_bytes_per_s"] = json!(Pairs::of(&raws));
    told["share_of_raw"] = json!(Pairs::of(&shares));
    told["bare_calls_share_of_raw"] = json!(Pairs::of(&ratios(&carried, &raws)));
    told["bare_calls_over_produce"] = json!(Pairs::of(&ratios(&carried, &stored)));
    told["bare_calls"] = slots(&bares);
    figures.insert(format!("{records}_x_{bytes}"), told);

    let is_bar = bytes == RECORD_BYTES;
    Ok(is_bar.then(|| Bar::paired(name, &shares, Bound::AtLeast(DISK_SHARE))))
}
