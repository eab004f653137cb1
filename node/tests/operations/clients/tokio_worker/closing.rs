//! Closing a client under its worker.

use super::{counted, produce, queue, run};
use futures::future::{join, pending, select};
use narad_client::{Client, Credentials, ErrorCode, Task, WorkerOptions};
use std::sync::Arc;
use tokio::sync::Semaphore;

/// The records of `t` that are not acked, as another client sees them.
async fn unfinished(server: String) -> u64 {
    let client = Client::new(vec![server], Credentials::default()).unwrap();
    let topic = client.with(async |c| c.describe_topic("t").await).await;
    let partition = &topic.unwrap().partitions[0];
    partition.hwm - partition.frontier
}

#[test]
fn close_waits_for_the_jobs_of_a_dropped_worker() {
    let (cluster, client) = queue("close-dropped", "--max-deliveries 1 --dead-letter dead");
    let started = Arc::new(Semaphore::new(0));
    let counter = started.clone();
    let handler = move |task: Task| {
        counter.add_permits(1);
        async move {
            task.shutting_down().await;
            Ok(())
        }
    };

    run(async {
        produce(&client, &["a", "b", "c", "d"]).await;
        let working = client.work("t", WorkerOptions::new(4), pending(), handler);
        select(Box::pin(working), Box::pin(started.acquire_many(4))).await;
        client.close().await;

        assert_eq!(unfinished(cluster.nodes[0].addr()).await, 0);
    });
}

#[test]
fn close_gives_back_a_job_that_outlasts_the_grace() {
    let (_cluster, client) = queue("close-grace", "");
    let started = Arc::new(Semaphore::new(0));
    let counter = started.clone();
    let handler = move |_| {
        counter.add_permits(1);
        pending()
    };
    let mut options = WorkerOptions::new(1);
    options.grace = std::time::Duration::from_millis(10);

    run(async {
        produce(&client, &["a"]).await;
        let closing = async {
            drop(started.acquire().await);
            client.close().await;
        };
        let (stats, ()) = join(client.work("t", options, pending(), handler), closing).await;

        assert_eq!(stats.unwrap().given_back, 1);
    });
}

#[test]
fn a_handler_that_closes_its_client_finishes_its_job() {
    let (_cluster, client) = queue("close-handler", "");
    let own = client.clone();
    let handler = move |_| {
        let client = own.clone();
        async move {
            client.close().await;
            Ok(())
        }
    };

    run(async {
        produce(&client, &["a"]).await;
        let stats = client.work("t", WorkerOptions::new(1), pending(), handler);

        assert_eq!(stats.await.unwrap().acknowledged, 1);
    });
}

#[test]
fn a_closed_client_starts_no_worker() {
    let client = Client::new(vec!["127.0.0.1:1".into()], Credentials::default()).unwrap();
    run(async {
        client.close().await;
        let refused = client.work("t", counted(1, 1), pending(), async |_| Ok(()));

        assert_eq!(refused.await.unwrap_err().code(), Some(ErrorCode::Invalid));
    });
}
