//! Moves of a partition with dedup ids in its window, in rounds with one that has none.
//!
//! Invariants: both logs have as many records and about as many bytes; a new owner that stores a
//! repeat fails the run.

use super::{OnceArgs, check_stored};
use crate::error::{RigError, call};
use crate::report::bars::{Bar, Bound, Pairs};
use crate::rig::bench_cluster::Measured;
use crate::rig::callers::{dedup_id, value};
use crate::rig::moves::Mover;
use crate::rig::rounds::{Rounds, compare, each};
use crate::rig::stock::{BATCH, SMALL_BYTES, Stock};
use crate::stop::Stop;
use narad_core::defaults::DEDUP_WINDOW_MAX_MS;
use narad_wire::client::{Client, ClientOptions, Record, Settings};
use narad_wire::runtime::Glommio;
use serde_json::{Value, json};
use std::time::{Duration, Instant};

const TOPICS: [&str; 2] = ["narad-bench-once-ids", "narad-bench-once-plain"];
/// About what an id and its time take in a log.
const ID_BYTES: usize = 44;
/// Before a move, so that the work of the one before is over.
const REST: Duration = Duration::from_millis(300);

fn record(number: u64) -> Record {
    Record::new(value(SMALL_BYTES)).dedup_id(dedup_id(number))
}

pub(super) async fn measure(
    args: &OnceArgs,
    bars: &mut Vec<Bar>,
    stop: &Stop,
) -> Result<Value, RigError> {
    let ids = u64::from(args.ids);
    let cluster = args.start(2, ids).await?;
    let mover = Mover::new(cluster.servers(), stop).await?;
    mover.take_over().await?;
    let stocks = fill(&cluster, ids, stop).await?;

    let sides = Rounds::USUAL.of_two("moves", async |side| {
        mover.reclaimed().await;
        glommio::timer::sleep(REST).await;
        let done = mover.all(TOPICS[side]).await?;
        let moved = &done.moves[0];
        let seen = Instant::now();
        if side == 0 {
            let owner = client_of(&stocks[0].client, &moved.target).await?;
            let stock = Stock::of(&owner, TOPICS[0], stop);
            stock.until_dropped(&[0, ids - 1].map(record)).await?;
        }
        let since_order_ms = (done.seconds + seen.elapsed().as_secs_f64()) * 1e3;
        Ok([
            moved.freeze_us as f64,
            since_order_ms - moved.elapsed_ms as f64,
        ])
    });
    let sides = sides.await?;
    check_stored(&cluster, TOPICS[0], ids).await?;

    let figure = |side: usize, nth: usize| each(&sides[side], |figures| figures[nth]);
    let name = format!("freeze with {ids} ids / without");
    let [with, without] = compare(
        bars,
        &name,
        [figure(0, 0), figure(1, 0)],
        Bound::AtMost(1.2),
    );
    Ok(json!({
        "freeze_us": {"ids": with, "plain": without},
        "judged_directly_after_ms": Pairs::of(&figure(0, 1)),
    }))
}

async fn fill(cluster: &Measured, ids: u64, stop: &Stop) -> Result<[Stock; 2], RigError> {
    eprintln!("filling: {ids} ids");
    let mut settings = Settings::default();
    settings.dedup_window_ms = DEDUP_WINDOW_MAX_MS;
    let mut stocks = TOPICS.map(|topic| Stock::of(cluster.client(), topic, stop));
    for stock in &mut stocks {
        cluster.fresh_with(stock.topic, 1, &settings).await?;
        let view = call(
            "describing a topic",
            stock.client.describe_topic(stock.topic).await,
        )?;
        stock.client = client_of(&stock.client, &view.partitions[0].owner).await?;
    }
    for first in (0..ids).step_by(BATCH as usize) {
        let batch: Vec<_> = (first..ids.min(first + BATCH)).map(record).collect();
        stocks[0].produce(&batch).await?;
    }
    stocks[1].fill(ids, SMALL_BYTES + ID_BYTES).await?;
    for stock in &stocks {
        stock
            .until("all records", |partition| partition.hwm == ids)
            .await?;
    }
    Ok(stocks)
}

/// A client that talks to this member only.
async fn client_of(any: &Client, id: &str) -> Result<Client, RigError> {
    let members = call("asking for the members", any.members().await)?.members;
    let addr = members
        .into_iter()
        .filter(|member| member.id == id)
        .map(|member| member.addr);
    Ok(Client::with(Glommio, ClientOptions::new(addr.collect())))
}
