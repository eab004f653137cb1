//! The Rust client of `outage`. The module `process` explains its input and output.

use narad_wire::client::{
    Client, ClientOptions, Credentials, Producer, ProducerOptions, Record, Task, WorkerOptions,
};
use narad_wire::error::WireError;
use narad_wire::runtime::Tokio;
use std::env::var;
use std::error::Error;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::{LocalSet, spawn_local};

/// Produces and works until standard input ends.
pub fn run() -> Result<(), Box<dyn Error>> {
    let (sender, numbers) = mpsc::channel(1);
    std::thread::spawn(move || {
        for number in std::io::stdin().lines().map_while(Result::ok) {
            let _ = sender.blocking_send(number);
        }
        // The benchmark has gone, and an orderly end would wait for its nodes.
        std::process::exit(0);
    });

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    LocalSet::new().block_on(&runtime, async {
        let topic = var("TOPIC")?;
        let producing = produce_all(&topic, numbers);
        match var("WORKLOAD")?.as_str() {
            "first" | "flood" => producing.await,
            _ => futures::try_join!(producing, work(&topic)).map(drop),
        }
    })
}

fn connect() -> Result<Client<Tokio>, Box<dyn Error>> {
    let servers = var("NARAD_SERVER")?.split(',').map(String::from).collect();
    let options = ClientOptions::new(servers);
    Ok(Client::secure(Tokio, options, Credentials::from_env()?))
}

#[derive(Clone)]
enum Sender {
    /// Calls the client's own node for this topic, whereas a `Producer` first tries the owner.
    Proxy(Client<Tokio>, String),
    Keyed(Producer<Tokio>),
    Ids(Producer<Tokio>),
    /// With the size of a job.
    Flood(Producer<Tokio>, usize),
}

impl Sender {
    fn new(topic: &str) -> Result<Self, Box<dyn Error>> {
        let client = connect()?;
        if var("ROUTE")? == "proxy" {
            return Ok(Self::Proxy(client, topic.to_owned()));
        }

        if var("WORKLOAD")? == "flood" {
            let options = ProducerOptions {
                attempt: Duration::from_millis(var("CALL_MS")?.parse()?),
                ..ProducerOptions::default()
            };
            return Ok(Self::Flood(
                client.producer(topic, options),
                var("JOB_BYTES")?.parse()?,
            ));
        }

        let producer = client.producer(topic, ProducerOptions::default());
        Ok(match var("WORKLOAD")?.as_str() {
            "ids" => Self::Ids(producer.with_dedup_ids()),
            _ => Self::Keyed(producer),
        })
    }

    async fn send(&self, number: &str) -> Result<(), WireError> {
        let record = Record::new(number);
        match self {
            Self::Proxy(client, topic) => {
                let records = [record.key(number)];
                client
                    .produce_once(topic, &records, None)
                    .await?
                    .remove(0)?
            }
            Self::Keyed(producer) => producer.send(record.key(number), None).await?.await?,
            Self::Flood(producer, bytes) => {
                let value = number.to_owned() + &" ".repeat(bytes - number.len());
                producer.send(Record::new(value), None).await?.await?
            }
            Self::Ids(producer) => producer.send(record, None).await?.await?,
        };
        Ok(())
    }
}

async fn produce_all(
    topic: &str,
    mut numbers: mpsc::Receiver<String>,
) -> Result<(), Box<dyn Error>> {
    let mut next = numbers.recv().await;
    let mut senders = Vec::new();
    for _ in 0..var("PRODUCERS").map_or(Ok(1), |count| count.parse())? {
        senders.push(Sender::new(topic)?);
    }

    while let Some(number) = next {
        let sender = &senders[number.parse::<usize>()? % senders.len()];
        spawn_local(produce(sender.clone(), number));
        next = numbers.recv().await;
    }
    Ok(())
}

async fn produce(sender: Sender, number: String) {
    match sender.send(&number).await {
        Ok(()) => println!("confirmed {number}"),
        Err(error) => {
            eprintln!("job {number}: {error}");
            println!("failed {number}");
        }
    }
}

async fn work(topic: &str) -> Result<(), Box<dyn Error>> {
    let job_time = Duration::from_millis(var("JOB_MS")?.parse()?);
    let handle = async move |task: Task| {
        // The jobs of a backlog are filler, and not a number.
        let text = String::from_utf8_lossy(&task.record.value);
        let number: usize = text.parse().unwrap_or_default();
        println!("started {number} {}", task.lease.partition.0);
        if !job_time.is_zero() {
            tokio::time::sleep(job_time).await;
        }
        Ok(())
    };

    let mut options = WorkerOptions::new(var("SLOTS")?.parse()?);
    options.visibility_ms = var("LEASE_MS")?.parse()?;
    let worker = connect()?.worker(topic, options);
    let (_, result) = worker.run(handle, std::future::pending()).await;
    Ok(result?)
}
