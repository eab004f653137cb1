//! `narad-bench once`: what dedup ids, ordered keys and fair keys cost.
//!
//! Invariants: each part has new nodes; both sides of a pair get the same calls on a new topic; a
//! record counts only if it is in a log.

mod fair;
mod moving;

use crate::error::{RigError, call};
use crate::flow::{self, BATCH, PARTITIONS, RECORD_BYTES, TOPIC};
use crate::report::bars::{Bar, BarReport, Bound, Pairs};
use crate::report::machine::Machine;
use crate::rig::bench_cluster::{ClusterArgs, Measured};
use crate::rig::callers::Marks;
use crate::rig::rounds::{Rounds, compare, ratios};
use crate::stop::Stop;
use crate::units::parse_bytes;
use narad_wire::client::Settings;
use serde_json::{Value, json};

/// Arguments.
#[derive(Clone, Debug, clap::Args)]
pub struct OnceArgs {
    #[command(flatten)]
    #[allow(missing_docs)]
    pub cluster: ClusterArgs,
    /// Bytes that one measurement of speed produces; ten times as many for 10,000 fair keys
    #[arg(long, default_value = "64MiB", value_parser = parse_bytes, value_name = "SIZE")]
    pub bytes: u64,
    /// Keys of the flow
    #[arg(long, default_value_t = 10_000, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub keys: u64,
    /// Ids in the window of the partition that moves; 0: do not measure moves
    #[arg(long, default_value_t = 1_000_000, value_name = "N")]
    pub ids: u32,
    /// Exit with 1 when a bar falls short
    #[arg(long)]
    pub check: bool,
}

impl OnceArgs {
    /// Produce calls of one measurement.
    fn calls(&self) -> u64 {
        (self.bytes / (BATCH * RECORD_BYTES) as u64).max(1)
    }

    /// Starts nodes whose budget has room for so many ids in one partition.
    async fn start(&self, nodes: usize, ids: u64) -> Result<Measured, RigError> {
        let memory = Measured::memory_for_ids(ids);
        Measured::start_with(&self.cluster, nodes, &["--memory", &memory]).await
    }
}

/// Runs everything.
pub async fn run(args: &OnceArgs, stop: &Stop) -> Result<BarReport, RigError> {
    let machine = Machine::of(&args.cluster.dir);
    let mut bars = Vec::new();
    let mut figures = json!({});
    figures["produced_per_s"] = ids(args, &mut bars, stop).await?;
    figures["flow_records_per_s"] = ordered(args, &mut bars, stop).await?;
    figures["backlog_records_per_s"] = fair::measure(args, &mut bars, stop).await?;
    if args.ids > 0 {
        figures["moves"] = moving::measure(args, &mut bars, stop).await?;
    }
    Ok(BarReport {
        command: "once",
        machine,
        bars,
        figures,
    })
}

/// Fails unless the topic's logs hold exactly so many records.
async fn check_stored(cluster: &Measured, topic: &str, records: u64) -> Result<(), RigError> {
    let view = call(
        "describing a topic",
        cluster.client().describe_topic(topic).await,
    )?;
    let stored: u64 = view.partitions.iter().map(|partition| partition.hwm).sum();
    if stored == records {
        return Ok(());
    }
    Err(RigError::Failed(format!(
        "{topic} holds {stored} records instead of {records}"
    )))
}

async fn ids(args: &OnceArgs, bars: &mut Vec<Bar>, stop: &Stop) -> Result<Value, RigError> {
    let cluster = args.start(1, args.calls() * BATCH as u64).await?;
    let rates = async |label, partitions| {
        Rounds::USUAL
            .of_two(label, async |side| {
                cluster.fresh(TOPIC, partitions).await?;
                let caller = flow::producer(&cluster, [Marks::Ids, Marks::None][side]).await?;
                let slot = flow::produce(&caller, args.calls(), &cluster, stop).await?;
                check_stored(&cluster, TOPIC, slot.records).await?;
                Ok(slot.records_per_s())
            })
            .await
    };
    let name = "produce: speed with dedup ids / plain";
    let [ids, plain] = compare(bars, name, rates("ids", 1).await?, Bound::AtLeast(0.7));
    // Ids spread a batch over all partitions, as keys do, while a plain batch goes to one.
    let [spread, whole] = rates("ids in several partitions", PARTITIONS).await?;
    let shares = ratios(&spread, &whole);
    Ok(json!({"ids": ids, "plain": plain, "share_in_4_partitions": Pairs::of(&shares)}))
}

async fn ordered(args: &OnceArgs, bars: &mut Vec<Bar>, stop: &Stop) -> Result<Value, RigError> {
    let cluster = args.start(1, 0).await?;
    let rates = Rounds::USUAL.of_two("ordered keys", async |side| {
        let mut settings = Settings::default();
        settings.ordered = side == 0;
        cluster.fresh_with(TOPIC, PARTITIONS, &settings).await?;
        let (slot, seconds, _) =
            flow::flow(&cluster, Marks::Keys(args.keys), args.calls(), stop).await?;
        Ok(slot.records as f64 / seconds)
    });
    let name = format!("flow with {} keys: speed ordered / plain", args.keys);
    let [ordered, plain] = compare(bars, &name, rates.await?, Bound::AtLeast(0.5));
    Ok(json!({"ordered": ordered, "plain": plain}))
}
