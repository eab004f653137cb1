//! Workers that stop lost jobs.

use super::{counted, produce, queue, run, value, wait_in_flight};
use futures::future::{join, pending};
use narad_client::{Client, Subcode, Task, WorkerOptions};
use std::sync::{Arc, Mutex};
use std::time::Duration;

fn stopping(mut options: WorkerOptions) -> WorkerOptions {
    options.stop_lost_jobs = true;
    options
}

async fn purge(client: &Client) {
    let purged = client.with(async |c| c.purge_topic("t", false).await);
    purged.await.unwrap();
}

#[test]
fn a_purge_drops_the_handler_and_the_next_job_gets_its_slot() {
    let (_cluster, client) = queue("lost-purged", "");
    let handler = async |task: Task| match &*value(&task) {
        "stuck" => pending().await,
        _ => Ok(()),
    };

    let (stats, ()) = run(join(
        client.work("t", stopping(counted(1, 2)), pending(), handler),
        async {
            produce(&client, &["stuck"]).await;
            wait_in_flight(&client, 1).await;
            purge(&client).await;
            produce(&client, &["next"]).await;
        },
    ));

    let stats = stats.unwrap();
    assert_eq!(
        (stats.unsettled, stats.failed, stats.acknowledged),
        (1, 0, 1)
    );
}

#[test]
fn a_thread_that_goes_on_keeps_the_slot_and_hangs_only_after_the_time_limit() {
    let (_cluster, client) = queue("lost-thread", "");
    let mut options = stopping(WorkerOptions::new(1));
    options.visibility_ms = 600;
    options.time_limit = Some(Duration::from_secs(1));

    let slots = Arc::new(Mutex::new(Vec::new()));
    let kept = slots.clone();
    let handler = move |task: Task| {
        kept.lock().unwrap().push(task.hold_slot());
        pending()
    };

    let (result, ()) = run(join(client.work("t", options, pending(), handler), async {
        produce(&client, &["stuck"]).await;
        wait_in_flight(&client, 1).await;
        purge(&client).await;
        produce(&client, &["next"]).await;
    }));

    assert_eq!(result.unwrap_err().subcode(), Some(Subcode::HandlersHung));
    assert_eq!(slots.lock().unwrap().len(), 1);
}
