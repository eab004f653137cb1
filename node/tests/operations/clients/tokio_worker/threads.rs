//! Time limits while handlers block the threads of their runtime.

use super::{counted, produce, queue, run};
use crate::support::PATIENCE;
use futures::future::pending;
use narad_client::{Client, Subcode, Task, WireError, WorkerOptions, WorkerStats};
use std::sync::mpsc;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Works with handlers that share one thread.
fn work_on_one_thread(
    client: &Client,
    options: WorkerOptions,
    handler: impl Fn(Task) + Send + Sync + 'static,
) -> Result<WorkerStats, WireError> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .build()
        .unwrap();
    let handler = move |task| {
        handler(task);
        std::future::ready(Ok(()))
    };

    let result = runtime.block_on(client.work("t", options, pending(), handler));
    runtime.shutdown_background();
    result
}

#[test]
fn the_time_limit_of_a_job_that_waits_for_a_thread_has_not_begun() {
    let (_cluster, client) = queue("threads-waiting", "--retry-backoff 1h");
    run(produce(&client, &["a", "b"]));
    let mut options = counted(2, 2);
    options.time_limit = Some(Duration::from_secs(3));

    // The first handler keeps the thread until its own limit is over.
    let is_first = Mutex::new(true);
    let handler = move |task: Task| {
        if std::mem::take(&mut *is_first.lock().unwrap()) {
            while !task.lease_lost() {
                std::thread::sleep(Duration::from_millis(10));
            }
        }
    };
    let stats = work_on_one_thread(&client, options, handler).unwrap();

    assert_eq!((stats.failed, stats.acknowledged), (1, 1));
}

#[test]
fn a_runtime_that_is_blocked_for_good_ends_the_worker() {
    let (_cluster, client) = queue("threads-blocked", "--retry-backoff 1h");
    run(produce(&client, &["a", "b"]));
    let mut options = WorkerOptions::new(8);
    options.time_limit = Some(Duration::from_millis(100));

    let (_release, released) = mpsc::channel::<()>();
    let released = Arc::new(Mutex::new(released));
    let handler = move |_| {
        let _ = released.lock().unwrap().recv_timeout(PATIENCE);
    };
    let error = work_on_one_thread(&client, options, handler).unwrap_err();

    assert_eq!(error.subcode(), Some(Subcode::HandlersHung));
    let waiting = run(client.consume("t", 2, PATIENCE)).unwrap();
    assert_eq!(
        Vec::from_iter(waiting.iter().map(|job| job.deliveries)),
        [1]
    );
}
