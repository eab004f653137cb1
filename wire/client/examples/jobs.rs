//! Adds jobs, works them off, and checks the results: `cargo run -p narad-client --example jobs`.
//!
//! It reads `NARAD_SERVER`, and the variables for TLS and a login, as `narad` does.

use anyhow::{Context, ensure};
use narad_client::{Client, Delivery, Reject, TopicOptions};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::future::pending;
use std::sync::{Arc, Mutex};
use std::time::Duration;

const TOPIC: &str = "example-orders";
const DEAD_LETTERS: &str = "example-orders-failed";
const ORDERS: u32 = 500;

#[derive(Debug, Serialize, Deserialize)]
struct Order {
    cups: u32,
}

/// A job may come twice, so the work must bear being repeated.
type Served = Arc<Mutex<BTreeSet<u32>>>;

async fn serve(order: Delivery<Order>, served: Served) -> anyhow::Result<()> {
    let cups = order.data().cups;
    if cups == 0 {
        return Err(Reject::new("an order needs a cup").into());
    }

    served.lock().expect("no handler panics").insert(cups);
    Ok(())
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let client = Client::from_env()?.with_dedup_ids();
    let orders = client.queue::<Order>(TOPIC);
    let failed = client.queue::<Order>(DEAD_LETTERS);
    failed.create(TopicOptions::new()).await?;
    let options = TopicOptions::new().max_deliveries(5);
    orders.create(options.dead_letter(DEAD_LETTERS)).await?;

    let batch = Vec::from_iter((0..=ORDERS).map(|cups| Order { cups }));
    orders.add_all(&batch).await?;

    let served = Served::default();
    let state = served.clone();
    let handler = move |order| serve(order, state);
    let worker = orders.worker().concurrency(8).until_empty();
    worker.run(handler, pending()).await?;

    let served = served.lock().expect("no handler panics").clone();
    ensure!(
        served == BTreeSet::from_iter(1..=ORDERS),
        "jobs are missing"
    );

    let wait = Duration::from_secs(60);
    let dead = client.consume(DEAD_LETTERS, 10, wait).await?;
    let letter = &dead.first().context("no job was rejected")?.record;
    let reason = letter.extras.header("narad.reason").unwrap_or_default();
    ensure!(reason == b"an order needs a cup", "the reason is wrong");
    println!("{} jobs done, {} rejected", served.len(), dead.len());

    for topic in [TOPIC, DEAD_LETTERS] {
        client
            .with(async move |c| c.delete_topic(topic).await)
            .await?;
    }
    client.close().await;
    Ok(())
}
