//! What a produce and a consume on other partitions cost while eight partitions move at full speed.
//!
//! Invariants: the same load on the same cluster, before and while; copies are not limited, and the
//! limit that was in force is told; the moves are waited for through the client interface, and what
//! is told of them is what their target says.

use super::{CONSUMERS, FlowArgs, consume};
use crate::error::RigError;
use crate::rig::bench_cluster::Measured;
use crate::rig::drive::{self, Until, slots};
use crate::rig::moves::{Moved, Mover};
use crate::stop::Stop;
use futures::future::{FutureExt as _, try_join};
use serde_json::{Value, json};
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

/// The topic whose partitions move.
const MOVING: &str = "narad-bench-moving";
/// How many.
const PARTITIONS: u32 = 8;
/// The topic whose times are taken.
const CALM: &str = "narad-bench-calm";
/// Calls a second on it: far from what a node can do.
const CALLS_PER_S: f64 = 1_000.0;
/// Connections that they come over.
const CONNECTIONS: usize = 16;
/// How long the times are taken before the moves.
const BEFORE: Duration = Duration::from_secs(4);
/// One part of the time during which things move.
const PART: Duration = Duration::from_secs(1);

/// Starts two nodes, fills, moves and measures.
pub async fn measure(args: &FlowArgs, stop: &Stop) -> Result<Value, RigError> {
    let cluster = Measured::start(&args.cluster, 2).await?;
    eprintln!("measuring: others while {PARTITIONS} partitions move");
    cluster.fresh(MOVING, PARTITIONS).await?;
    cluster.fresh(CALM, 4).await?;
    let filler = Rc::new(cluster.producer(MOVING, 8, (1, 512 << 10)).await?);
    let calls = args.moving * u64::from(PARTITIONS) / (512 << 10);
    drive::closed(&filler, 8, Until::Calls(calls), cluster.cpu(), stop).await?;

    let caller = Rc::new(cluster.producer(CALM, CONNECTIONS, (1, 1 << 10)).await?);
    let (before_consumers, tasks) = consume(cluster.servers(), CALM).await?;
    let cpu = cluster.cpu();
    let before = drive::open(&caller, CONNECTIONS, CALLS_PER_S, BEFORE, cpu, stop).await?;
    before_consumers.stopped.set(true);
    for task in tasks {
        task.await;
    }

    let (consumers, tasks) = consume(cluster.servers(), CALM).await?;
    let mover = Mover::new(cluster.servers(), stop).await?;
    mover.take_over().await?;
    let is_over = Cell::new(false);
    let load = async {
        let mut during = Vec::new();
        while !is_over.get() {
            during.push(drive::open(&caller, CONNECTIONS, CALLS_PER_S, PART, cpu, stop).await?);
        }
        Ok(during)
    };
    let moving = mover.all(MOVING).inspect(|_| is_over.set(true));
    let (Moved { moves, seconds, .. }, during) = try_join(moving, load).await?;
    let limit = mover.throttle(None).await?;
    consumers.stopped.set(true);
    for task in tasks {
        task.await;
    }
    let bytes: u64 = moves.iter().map(|finished| finished.bytes_done).sum();
    let freezes: Vec<u64> = moves.iter().map(|finished| finished.freeze_us).collect();
    Ok(json!({
        "moves": moves.len(),
        "copies": mode(limit),
        "bytes": bytes,
        "bytes_per_s": bytes as f64 / seconds,
        "freeze_us": freezes,
        "calls_per_s": CALLS_PER_S,
        "consumers": CONSUMERS,
        "produce_before": slots(&[before]),
        "produce_while_moving": slots(&during),
        "consume_before": before_consumers.times(),
        "consume_while_moving": consumers.times(),
    }))
}

/// A limit on copies, as `narad cluster throttle` names it.
fn mode((bytes_per_s, adaptive): (u64, bool)) -> String {
    match (bytes_per_s, adaptive) {
        (_, true) => "adaptive".into(),
        (0, false) => "unlimited".into(),
        (rate, false) => format!("{rate} B/s"),
    }
}
