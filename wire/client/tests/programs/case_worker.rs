//! The Rust worker for `schema/python/tests/worker_cases.toml`, which explains its arguments and
//! jobs.

use narad_client::{Client, Credentials, Failure, Task, WorkerOptions};
use nix::sys::signal::{SigSet, Signal, kill};
use nix::unistd::getpid;
use std::env::var;
use std::path::Path;
use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

static BEGUN: AtomicU64 = AtomicU64::new(0);

fn option(name: &str) -> Option<u64> {
    let value: i64 = var(name).ok()?.parse().unwrap();
    // A `Duration` cannot be negative, and `saturating_duration_since` gives zero for a time that
    // has passed.
    Some(value.try_into().unwrap_or(0))
}

async fn handle(task: Task) -> Result<(), Failure> {
    println!(
        "{} {} {}",
        task.topic(),
        task.lease.offset.0,
        task.deliveries
    );
    if Some(BEGUN.fetch_add(1, Ordering::Relaxed) + 1) == option("DIE_IN") {
        kill(getpid(), Signal::SIGKILL)?;
    }

    let mut job = str::from_utf8(&task.record.value)?;
    let delay = Duration::from_millis(option("DELAY_MS").unwrap_or(0));
    loop {
        let (verb, rest) = job.split_once(' ').unwrap_or((job, ""));
        match verb {
            "ok" => return Ok(()),
            "stop" => return Ok(kill(getpid(), Signal::SIGTERM)?),
            "fail" => return Err(rest.into()),
            "retry" => return Err(Failure::from(rest).retry_in(delay)),
            "reject" => return Err(Failure::reject(rest)),
            "postpone" => return Err(Failure::postpone(delay)),
            "wait" | "block" | "hang" => {
                let slot = (verb != "wait").then(|| task.hold_slot());
                let waiting = tokio::task::spawn_blocking(move || {
                    while !Path::new("go").exists() {
                        std::thread::sleep(Duration::from_millis(50));
                    }
                    drop(slot);
                });
                waiting.await?;
            }
            _ => panic!("no such job: {job}"),
        }
        job = rest;
    }
}

fn main() -> ExitCode {
    let signals = SigSet::from(Signal::SIGTERM);
    signals.thread_block().unwrap();
    let (sender, stop) = tokio::sync::watch::channel(false);
    std::thread::spawn(move || sender.send(signals.wait().is_ok()));
    tracing_subscriber::fmt()
        .with_writer(std::io::stderr)
        .with_ansi(false)
        .init();

    let servers = var("NARAD_SERVER")
        .unwrap()
        .split(',')
        .map(String::from)
        .collect();
    let client = Client::new(servers, Credentials::from_env().unwrap()).unwrap();
    let mut options = WorkerOptions::new(option("CONCURRENCY").unwrap_or(1).try_into().unwrap());
    options.ahead = option("AHEAD").map_or(options.ahead, |ahead| ahead.try_into().unwrap());
    options.count = option("COUNT");
    options.time_limit = option("TIME_LIMIT_MS").map(Duration::from_millis);
    options.visibility_ms = option("VISIBILITY_MS").unwrap_or(0).try_into().unwrap();

    let runtime = tokio::runtime::Builder::new_current_thread()
        .build()
        .unwrap();
    let mut code = ExitCode::SUCCESS;
    for topics in std::env::args().skip(1) {
        let stop = async {
            drop(stop.clone().wait_for(|is_set| *is_set).await);
            // The other workers take the signal themselves, and log this.
            eprintln!("stopping");
        };
        if let Err(error) = runtime.block_on(client.work(&topics, options, stop, handle)) {
            eprintln!("{error}");
            code = ExitCode::FAILURE;
        }
    }
    runtime.block_on(client.close());
    runtime.shutdown_background();
    code
}
