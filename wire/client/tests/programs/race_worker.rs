//! The Rust worker of `bench/race`, whose `contenders.py` explains the variables and the output.

use narad_client::{Client, Credentials, Failure, Task, WorkerOptions};
use std::env::var;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

static COUNT: AtomicU64 = AtomicU64::new(0);
static SUM: AtomicU64 = AtomicU64::new(0);

fn number(name: &str) -> u64 {
    var(name).unwrap().parse().unwrap()
}

fn count(task: &Task, jobs: u64, step: u64) -> Result<(), Failure> {
    let text = str::from_utf8(&task.record.value)?;
    let first = text.split(['[', ',']).nth(1).ok_or("no job")?;
    SUM.fetch_add(first.parse()?, Relaxed);

    let count = COUNT.fetch_add(1, Relaxed) + 1;
    if count >= jobs {
        println!("done {}", SUM.load(Relaxed));
    } else if count.is_multiple_of(step) {
        println!("step");
    }
    Ok(())
}

fn main() {
    let servers = vec![var("ADDRESS").unwrap()];
    let client = Client::new(servers, Credentials::default()).unwrap();
    let options = WorkerOptions::new(number("SLOTS").try_into().unwrap());
    let topics = var("QUEUE").unwrap();
    let jobs = number("JOBS");
    let step = number("STEP");

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build()
        .unwrap();
    let stop = async {
        while COUNT.load(Relaxed) < jobs {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };

    // The last release builds this file without the feature.
    #[cfg(feature = "race")]
    if var("TYPED").is_ok() {
        use narad_client::{Delivery, RawBytes};

        let handler = async move |job: Delivery<RawBytes>| count(job.task(), jobs, step);
        let worker = client.queue(&topics).worker();
        let working = worker.concurrency(options.concurrency).run(handler, stop);
        runtime.block_on(working).unwrap();
        return;
    }

    let handler = move |task| async move { count(&task, jobs, step) };
    let working = client.work(&topics, options, stop, handler);
    runtime.block_on(working).unwrap();
}
