//! The Rust client of `outage`. The module `clients` explains its input and output.

use narad_wire::client::{Client, ClientOptions, Credentials, Record, Task, WorkerOptions};
use narad_wire::runtime::Tokio;
use std::env::var;
use std::error::Error;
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
        spawn_local(produce_all(connect()?, topic.clone(), numbers));
        work(&topic).await
    })
}

fn connect() -> Result<Client<Tokio>, Box<dyn Error>> {
    let options = ClientOptions::new(vec![var("NARAD_SERVER")?]);
    Ok(Client::secure(Tokio, options, Credentials::from_env()?))
}

async fn produce_all(client: Client<Tokio>, topic: String, mut numbers: mpsc::Receiver<String>) {
    while let Some(number) = numbers.recv().await {
        spawn_local(produce(client.clone(), topic.clone(), number));
    }
}

/// Calls the client's own node, whereas a `Producer` would first try the key's owner.
async fn produce(client: Client<Tokio>, topic: String, number: String) {
    let record = Record::new(number.as_str()).key(number.as_str());
    match client
        .produce_once(&topic, &[record], None)
        .await
        .as_deref()
    {
        Ok([Ok(_)]) => println!("confirmed {number}"),
        failure => {
            eprintln!("job {number}: {failure:?}");
            println!("failed {number}");
        }
    }
}

async fn work(topic: &str) -> Result<(), Box<dyn Error>> {
    let handle = async |task: Task| {
        let number = String::from_utf8_lossy(&task.record.value);
        println!("started {number} {}", task.lease.partition.0);
        Ok(())
    };

    let worker = connect()?.worker(topic, WorkerOptions::new(var("SLOTS")?.parse()?));
    let (_, result) = worker.run(handle, std::future::pending()).await;
    Ok(result?)
}
