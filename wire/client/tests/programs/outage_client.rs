//! The Rust client for `schema/python/tests/outage_cases.toml`, which explains its commands.

use narad_client::{Failure, Local, Record, Task, WorkerOptions};
use narad_wire::client::{ClientOptions, Producer, ProducerOptions};
use narad_wire::runtime::Tokio;
use std::env::var;
use std::path::Path;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::{LocalSet, spawn_local};

fn duration(text_ms: &str) -> Duration {
    Duration::from_millis(text_ms.parse().unwrap())
}

async fn add(producer: Producer<Tokio>, key: String, value: String) {
    let name = value.trim_end_matches('.').to_owned();
    let mut record = Record::new(value);
    record.key = (!key.is_empty()).then(|| key.into());

    let stored = async { producer.send(record, None).await?.await };
    match stored.await {
        Ok(_) => println!("confirmed {name}"),
        Err(error) => println!("failed {name} {error}"),
    }
}

async fn handle(task: Task) -> Result<(), Failure> {
    let name = str::from_utf8(&task.record.value)?.trim_end_matches('.');
    println!("ran {name} {}", task.deliveries);

    while name.contains("long") && !Path::new("go").exists() {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}

async fn work(client: Local, topic: String) {
    let worker = client.worker(&topic, WorkerOptions::new(8));
    let (_, result) = worker.run(handle, std::future::pending()).await;
    println!("failed worker {result:?}");
}

async fn obey(mut commands: mpsc::Receiver<String>) {
    let topic = var("TOPIC").unwrap();
    let servers = var("NARAD_SERVER").unwrap();
    let timeout = duration(&var("TIMEOUT_MS").unwrap());

    let mut options = ClientOptions::new(servers.split(',').map(String::from).collect());
    options.deadline = timeout;
    options.attempt = timeout;
    options.pool.connect_deadline = timeout;
    let client = Local::with(Tokio, options);

    let options = ProducerOptions {
        attempt: timeout,
        give_up: timeout,
        ..ProducerOptions::default()
    };
    let mut producer = client.producer(&topic, options);
    if var("DEDUP_IDS").unwrap() == "1" {
        producer = producer.with_dedup_ids();
    }

    while let Some(command) = commands.recv().await {
        match Vec::from_iter(command.split(' '))[..] {
            ["add", key, value] => {
                spawn_local(add(producer.clone(), key.into(), value.into()));
            }
            ["work"] => {
                spawn_local(work(client.clone(), topic.clone()));
            }
            ["block", time_ms] => std::thread::sleep(duration(time_ms)),
            _ => panic!("no such command: {command}"),
        }
    }
}

fn main() {
    tracing_subscriber::fmt()
        .with_writer(std::io::stderr)
        .with_ansi(false)
        .init();

    let (sender, commands) = mpsc::channel(1);
    std::thread::spawn(move || {
        for line in std::io::stdin().lines() {
            sender.blocking_send(line.unwrap()).unwrap();
        }
    });

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    LocalSet::new().block_on(&runtime, obey(commands));
}
