//! Where records go: keys over many partitions, and records without a key over nodes.

use super::{Bench, TOPIC};
use crate::cpu::Cpu;
use crate::error::{RigError, call};
use crate::limits::{PAIRS_MIN, RECORD_BYTES};
use crate::peers::jobs::Workers;
use crate::report::bars::{Bar, Bound, Pairs};
use crate::rig::callers::{Marks, SharedCaller};
use crate::rig::disk::scattered_seconds;
use crate::rig::drive::{self, Slot, Until, slots};
use crate::rig::rounds::{Rounds, compare, each, ratios};
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;
use std::rc::Rc;

const CLIENTS: usize = 64;
const KEYED_PARTITIONS: u32 = 64;
/// Records a call, and the bar's name.
const KEYED: [(usize, &str); 2] = [
    (
        1,
        "keys over 64 partitions, one record a call: share of a bare loop with as many files",
    ),
    (
        100,
        "keys over 64 partitions, batches of 100: share of no keys",
    ),
];
const KEYED_SHARE: Bound = Bound::AtLeast(0.8);
/// Partitions, and the least share of one partition's rate that single records with keys keep over
/// them.
const KEYED_OVER_ONE: [(u32, f64); 2] = [(3, 0.85), (KEYED_PARTITIONS, 0.45)];
const SPREAD_RECORDS: u64 = 200_000;
/// How far a partition's records may be from the mean, as a share of it.
const SPREAD_DEVIATION: Bound = Bound::AtMost(0.2);

/// Records that all have different keys, against records without. Single ones need a write each, so
/// their bar is a bare loop.
pub(super) async fn keyed(
    bench: &Bench<'_>,
    figures: &mut Map<String, Value>,
) -> Result<Vec<Bar>, RigError> {
    let mut bars = Vec::new();
    for (records, name) in KEYED.into_iter().filter(|row| bench.args.wants(row.1)) {
        let has_bare = records == 1;
        let mut bare = Vec::new();
        let sides = Rounds::USUAL
            .of_two(name, async |side| {
                if has_bare && side == 0 {
                    bare.push(bare_files(bench).await?);
                }
                let marks = [Marks::Keys(u64::MAX), Marks::None][side];
                produce_slot(bench, KEYED_PARTITIONS, records, marks).await
            })
            .await?;

        let bare: Vec<_> = bare.into_iter().skip(1).collect();
        let other = if records == 1 { &bare } else { &sides[1] };
        if !other.is_empty() {
            let rates = [&sides[0], other].map(|side| each(side, Slot::records_per_s));
            let bound = if has_bare { Bound::None } else { KEYED_SHARE };
            compare(&mut bars, name, rates, bound);
        }

        let told = json!({ "keyed": slots(&sides[0]), "unkeyed": slots(&sides[1]), "bare": has_bare.then(|| slots(&bare)) });
        figures.insert(format!("keys_{records}"), told);
        if records > 1 {
            let share = bare_share(bench, CLIENTS * records * RECORD_BYTES).await?;
            figures.insert("keys_bare_disk_share".into(), json!(share));
        }
    }

    for (partitions, least) in KEYED_OVER_ONE {
        let name =
            format!("keys over {partitions} partitions, one record a call: share of one partition");
        if bench.args.wants(&name) {
            let rates = Rounds::USUAL.of_two(&name, async |side| {
                let slot = produce_slot(bench, [partitions, 1][side], 1, Marks::Keys(u64::MAX));
                Ok(slot.await?.records_per_s())
            });
            compare(&mut bars, &name, rates.await?, Bound::AtLeast(least));
        }
    }
    Ok(bars)
}

/// One measurement on a fresh topic.
async fn produce_slot(
    bench: &Bench<'_>,
    partitions: u32,
    records: usize,
    marks: Marks,
) -> Result<Slot, RigError> {
    let cluster = bench.cluster;
    cluster.fresh(TOPIC, partitions).await?;
    let caller = cluster.producer(TOPIC, CLIENTS, (records, RECORD_BYTES));
    let caller = Rc::new(caller.await?.with_marks(marks));
    let drive = |time| {
        drive::closed(
            &caller,
            CLIENTS,
            Until::Time(time),
            cluster.cpu(),
            bench.stop,
        )
    };
    // This makes the logs.
    drive(bench.args.slot() / 2).await?;
    drive(bench.args.slot()).await
}

async fn bare_files(bench: &Bench<'_>) -> Result<Slot, RigError> {
    let producers =
        Workers::of_bare_files(&bench.args.cluster.dir, KEYED_PARTITIONS as usize, CLIENTS).await?;
    let until = Until::Time(bench.args.slot());
    drive::closed(
        &Rc::new(producers),
        CLIENTS,
        until,
        &Cpu::default(),
        bench.stop,
    )
    .await
}

/// What the disk alone keeps of its speed when the bytes of all clients go to a file for each
/// partition, and not to one.
async fn bare_share(bench: &Bench<'_>, round_bytes: usize) -> Result<Option<Pairs>, RigError> {
    const ROUNDS: u64 = 20;
    let [many, single] = Rounds::USUAL
        .of_two("the bare disk with many files", async |side| {
            let files = [KEYED_PARTITIONS as usize, 1][side];
            Ok(scattered_seconds(
                &bench.args.cluster.dir,
                files,
                round_bytes,
                ROUNDS,
            )?)
        })
        .await?;
    Ok(Pairs::of(&ratios(&single, &many)))
}

/// Tasks share one producer, and wait for one record each.
pub(super) async fn spread(
    bench: &Bench<'_>,
    nodes: usize,
    figures: &mut Map<String, Value>,
) -> Result<Option<Bar>, RigError> {
    let name = format!("spread without keys, cluster of {nodes}: largest deviation of a partition");
    let cluster = bench.cluster;
    if !bench.args.wants(&name) {
        return Ok(None);
    }

    eprintln!("measuring: {name}");
    let mut runs = Vec::new();
    let mut deviations = Vec::new();
    let mut bytes_by_node = BTreeMap::new();
    for _ in 0..PAIRS_MIN {
        cluster
            .fresh(TOPIC, super::PARTITIONS * nodes as u32)
            .await?;
        let caller = Rc::new(SharedCaller::new(cluster.client(), TOPIC, RECORD_BYTES));
        runs.push(
            drive::closed(
                &caller,
                CLIENTS,
                Until::Calls(SPREAD_RECORDS),
                cluster.cpu(),
                bench.stop,
            )
            .await?,
        );

        let topic = call(
            "looking at the topic",
            cluster.client().describe_topic(TOPIC).await,
        )?;
        let mean = SPREAD_RECORDS as f64 / topic.partitions.len() as f64;
        let off = topic
            .partitions
            .iter()
            .map(|partition| (partition.hwm as f64 / mean - 1.0).abs());
        deviations.push(off.fold(0.0, f64::max));
        for partition in topic.partitions {
            *bytes_by_node.entry(partition.owner).or_insert(0) +=
                partition.hwm * RECORD_BYTES as u64;
        }
    }

    let told = json!({ "produce": slots(&runs), "bytes_by_node": bytes_by_node });
    figures.insert(format!("spread_{nodes}"), told);
    Ok(Some(Bar::median(
        name,
        "ratio",
        &deviations,
        SPREAD_DEVIATION,
    )))
}
