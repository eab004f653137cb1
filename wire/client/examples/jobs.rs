//! Many tasks produce, one worker consumes: `cargo run -p narad-client --example jobs`.
//!
//! It reads `NARAD_SERVER`, and the variables for TLS and a login, as `narad` does.

use narad_client::{Client, Credentials, Record};
use std::collections::BTreeSet;
use std::error::Error;
use std::time::Duration;

const TOPIC: &str = "example-tokio";
const JOBS: usize = 500;

fn main() -> Result<(), Box<dyn Error>> {
    tokio::runtime::Builder::new_current_thread()
        .build()?
        .block_on(run())
}

async fn run() -> Result<(), Box<dyn Error>> {
    let servers = std::env::var("NARAD_SERVER").unwrap_or("127.0.0.1:7420".into());
    let client = Client::new(
        servers.split(',').map(String::from).collect(),
        Credentials::from_env()?,
    )?;
    client
        .with(|c| async move { c.create_topic(TOPIC, 3, None, &Default::default()).await })
        .await?;

    let mut producers = tokio::task::JoinSet::new();
    for number in 0..JOBS {
        let client = client.clone();
        producers.spawn(async move {
            client
                .produce(TOPIC, Record::new(format!("job {number}")))
                .await
        });
    }
    for stored in producers.join_all().await {
        stored?;
    }

    // A job may come twice, so the work must bear being repeated.
    let mut done = BTreeSet::new();
    while done.len() < JOBS {
        let jobs = client.consume(TOPIC, 100, Duration::from_secs(10)).await?;
        let leases: Vec<_> = jobs.iter().map(|job| job.lease).collect();
        done.extend(jobs.into_iter().map(|job| job.record.value));
        client.ack(TOPIC, &leases).await?;
    }
    println!("{} jobs done", done.len());
    client
        .with(|c| async move { c.delete_topic(TOPIC).await })
        .await?;
    client.close().await;
    Ok(())
}
