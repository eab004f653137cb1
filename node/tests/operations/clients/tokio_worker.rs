//! The worker loop of `narad-client`.

mod acks;
mod closing;
mod lost_jobs;
mod threads;

use crate::client::one_node;
use crate::on_tokio;
use crate::support::{Cluster, PATIENCE, wait_for};
use futures::future::{join, pending};
use narad_client::{Client, Credentials, ErrorCode, Failure, Record, Task, WorkerOptions};
use narad_wire::client::ClientOptions;
use narad_wire::runtime::Tokio;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// A node with the topics `t` and `dead`.
pub(super) fn queue(name: &str, settings: &str) -> (Cluster, Client) {
    let (cluster, addrs) = one_node(name, &[]);
    for topic in ["dead", &format!("t {settings}")] {
        let line = format!("topic create {topic} --partitions 1");
        let args = Vec::from_iter(line.split_whitespace());
        wait_for("the topic is created", || {
            let output = crate::narad(&addrs[0], &args).output().unwrap();
            output.status.success().then_some(())
        });
    }
    (cluster, Client::new(addrs, Credentials::default()).unwrap())
}

pub(super) fn run<T>(test: impl Future<Output = T>) -> T {
    on_tokio(async { timeout(PATIENCE, test).await.expect("it ends") })
}

async fn produce(client: &Client, values: &[&str]) {
    for value in values {
        let record = Record::new(*value).key(&value[..1]);
        client.produce("t", record).await.unwrap();
    }
}

async fn in_flight(client: &Client) -> u64 {
    let topic = client.with(async |c| c.describe_topic("t").await).await;
    topic.unwrap().partitions[0].backlog.in_flight
}

pub(super) async fn wait_in_flight(client: &Client, count: u64) {
    while in_flight(client).await != count {
        sleep(Duration::from_millis(20)).await;
    }
}

/// The leases of `t` once a worker of this client has had its chance to take and start a job. These
/// calls share its thread and its connection, and it needs two at most: a lookup and a poll.
async fn in_flight_after_a_turn(client: &Client) -> u64 {
    for _ in 0..3 {
        in_flight(client).await;
    }
    in_flight(client).await
}

fn counted(concurrency: u32, count: u64) -> WorkerOptions {
    let mut options = WorkerOptions::new(concurrency);
    options.count = Some(count);
    options
}

fn value(task: &Task) -> String {
    String::from_utf8_lossy(&task.record.value).into()
}

#[test]
fn ok_is_acked_and_errors_and_panics_become_reasons() {
    let settings = "--max-deliveries 2 --dead-letter dead --retry-backoff 10ms";
    let (_cluster, client) = queue("worker-reasons", settings);
    run(async {
        produce(&client, &["1", "error", "panic"]).await;
        let handler = async |task: Task| {
            assert!(value(&task) != "panic", "out of cups");
            value(&task).parse::<u8>()?;
            Ok(())
        };
        let worked = client
            .work("t", counted(3, 5), pending(), handler)
            .await
            .unwrap();
        assert_eq!((worked.acknowledged, worked.failed), (1, 4));
        let mut reasons = Vec::new();
        for _ in 0..2 {
            let dead = client.consume("dead", 1, PATIENCE).await.unwrap();
            let reason = dead[0].record.extras.header("narad.reason").unwrap();
            reasons.push(String::from_utf8_lossy(reason).into_owned());
        }
        reasons.sort();
        let error = "x".parse::<u8>().unwrap_err().to_string();
        assert_eq!(reasons, [&error, "the handler panicked: out of cups"]);

        for (topic, concurrency, code) in [
            ("typo", 1, ErrorCode::UnknownTopic),
            ("t", 0, ErrorCode::Invalid),
        ] {
            let refused = client
                .work(topic, counted(concurrency, 1), pending(), handler)
                .await;
            assert_eq!(refused.unwrap_err().code(), Some(code));
        }
    });
}

#[test]
fn a_failure_carries_a_detail_to_its_dead_letter() {
    let (_cluster, client) = queue("worker-details", "--max-deliveries 1 --dead-letter dead");
    let handler = async |task: Task| match &*value(&task) {
        "panic" => panic!("out of\ncups"),
        "reject" => Err(Failure::reject("no").with_detail("\x1b[1ma\x1b[m\r\n\tb\n")),
        "long" => Err(Failure::from("no").with_detail("é".repeat(3_000))),
        "sources" => {
            let error = std::ffi::CString::new([0xff])?.into_string().unwrap_err();
            Err(Failure::of_error(&error))
        }
        _ => Err("no".into()),
    };

    run(async {
        for (job, end) in [
            ("panic", Some("the handler panicked: out of\ncups")),
            ("reject", Some("a\n\tb")),
            ("long", Some(&*"é".repeat(2_048))),
            (
                "sources",
                Some("\nCaused by: invalid utf-8 sequence of 1 bytes from index 0"),
            ),
            ("plain", None),
        ] {
            produce(&client, &[job]).await;
            client
                .work("t", counted(1, 1), pending(), handler)
                .await
                .unwrap();

            let dead = client.consume("dead", 1, PATIENCE).await.unwrap();
            let detail = dead[0].record.extras.header("narad.detail");
            let detail = detail.map(String::from_utf8_lossy);
            assert_eq!(detail.is_some(), end.is_some(), "{job}");
            assert!(
                detail.unwrap_or_default().ends_with(end.unwrap_or("")),
                "{job}"
            );
        }
    });
}

#[test]
fn one_empty_poll_after_the_last_ack_ends_a_worker() {
    let (cluster, client) = queue("worker-empty", "");
    run(async {
        produce(&client, &["job"]).await;
        let mut options = counted(1, 2);
        options.until_empty = true;
        let handler = |_: Task| async { Ok(()) };
        let worked = client.work("t", options, pending(), handler).await.unwrap();
        assert_eq!(worked.acknowledged, 1);
    });
    // The lease, the poll with the ack, and the poll that parks.
    assert_eq!(calls(&cluster, "Consume"), 3);
}

fn calls(cluster: &Cluster, call: &str) -> u64 {
    let start = format!("narad_calls_total{{call=\"{call}\"");
    cluster.nodes[0].metric(&start).unwrap_or(0)
}

#[test]
fn a_last_failure_waits_for_no_retry() {
    let (cluster, client) = queue("worker-last", "--max-deliveries 1 --dead-letter dead");
    run(async {
        produce(&client, &["job"]).await;
        let handler = async |_| Err(Failure::from("no"));
        let worked = client.work("t", counted(1, 1), pending(), handler).await;
        assert_eq!(worked.unwrap().failed, 1);
    });
    assert_eq!(
        crate::ok(&cluster.nodes[0].addr(), &["peek", "t", "--delayed"]),
        ""
    );
}

#[test]
fn a_key_goes_on_when_its_hanging_record_is_discarded() {
    let (cluster, client) = queue("worker-discard", "--ordered --visibility-ms 3s");
    let server = cluster.nodes[0].addr();
    run(async {
        produce(&client, &["k hangs", "k next"]).await;
        let (started, mut starts) = mpsc::unbounded_channel();
        let handler = move |task: Task| {
            started.send(value(&task)).unwrap();
            pending()
        };
        let mut options = WorkerOptions::new(2);
        options.grace = Duration::ZERO;
        let watching = async {
            assert_eq!(starts.recv().await.unwrap(), "k hangs");
            crate::run(&server, "topic discard t --partition 0 --offset 0");
            while starts.recv().await.unwrap() != "k next" {}
        };
        client.work("t", options, watching, handler).await.unwrap();
    });
}

#[test]
fn a_lease_is_extended_and_the_end_of_the_grace_gives_the_record_back_at_once() {
    let (_cluster, client) = queue("worker-grace", "--retry-backoff 1h --visibility-ms 300ms");
    run(async {
        produce(&client, &["a"]).await;
        let (began, mut running) = mpsc::unbounded_channel();
        let mut options = WorkerOptions::new(1);
        options.grace = Duration::from_millis(50);
        // Without extensions the lease would end meanwhile, and the record would wait for its
        // backoff.
        let stop = async {
            running.recv().await;
            sleep(Duration::from_secs(1)).await;
            wait_in_flight(&client, 1).await;
        };
        let handler = move |_| {
            let began = began.clone();
            async move {
                began.send(()).unwrap();
                pending().await
            }
        };
        let worked = client.work("t", options, stop, handler).await.unwrap();
        assert_eq!((worked.failed, worked.given_back), (0, 1));
        assert!(running.recv().await.is_none(), "the handler is dropped");
        let again = client.consume("t", 1, PATIENCE).await.unwrap();
        assert_eq!(again[0].deliveries, 1);
    });
}

#[test]
fn a_failure_just_before_the_stop_is_not_counted() {
    let (cluster, client) = queue("worker-stop", "--max-deliveries 1 --dead-letter dead");
    run(async {
        produce(&client, &["a"]).await;
        let (failed, mut failures) = mpsc::unbounded_channel();
        let handler = async |_| {
            failed.send(Instant::now()).unwrap();
            Err("its child was killed".into())
        };
        let stop = async {
            sleep_until(failures.recv().await.unwrap() + Duration::from_millis(50)).await;
        };

        // On one thread, this timer ends before the worker's own, however slow the machine is.
        let local = narad_wire::client::Client::with(Tokio, ClientOptions::new(cluster.addrs()));
        let worker = local.worker("t", WorkerOptions::new(1));
        let (worked, result) = worker.run(handler, stop).await;
        result.unwrap();
        assert_eq!((worked.failed, worked.given_back), (0, 1));
        let again = client.consume("t", 1, PATIENCE).await.unwrap();
        assert_eq!(again[0].deliveries, 1);
    });
}

#[test]
fn a_key_keeps_its_order_through_a_retry_while_another_goes_on() {
    let (_cluster, client) = queue("worker-order", "--ordered");
    run(async {
        produce(&client, &["a1", "a2", "a3", "b1", "b2"]).await;

        let log = Arc::new(Mutex::new(Vec::new()));
        let b_done = Arc::new(Semaphore::new(0));
        let seen = log.clone();
        let handler = move |task: Task| {
            let log = log.clone();
            let b_done = b_done.clone();
            async move {
                let is_first = (&*value(&task), task.deliveries) == ("a1", 1);
                if is_first {
                    drop(b_done.acquire().await);
                }
                log.lock().unwrap().push(value(&task));
                b_done.add_permits(usize::from(value(&task) == "b2"));
                match is_first {
                    true => Err(Failure::from("not yet").retry_in(Duration::ZERO)),
                    false => Ok(()),
                }
            }
        };

        client
            .work("t", counted(8, 6), pending(), handler)
            .await
            .unwrap();
        assert_eq!(*seen.lock().unwrap(), ["b1", "b2", "a1", "a1", "a2", "a3"]);
    });
}

#[test]
fn a_suspect_runs_alone_and_goes_back_uncounted_if_the_stop_comes_first() {
    let (_cluster, client) = queue(
        "worker-alone",
        "--max-deliveries 2 --dead-letter dead --visibility-ms 10m",
    );
    run(async {
        produce(&client, &["suspect"]).await;
        let suspect = [client.consume("t", 1, PATIENCE).await.unwrap()[0].lease];
        produce(&client, &["first"]).await;
        let (began, mut running) = mpsc::unbounded_channel();
        let gate = Arc::new(Semaphore::new(0));
        let passage = gate.clone();
        let handler = move |task: Task| {
            began.send((value(&task), task.deliveries)).unwrap();
            let gate = passage.clone();
            async move {
                gate.acquire().await?.forget();
                Ok(())
            }
        };
        let mut options = counted(4, 3);
        options.grace = PATIENCE;
        let (stopped, is_stopped) = tokio::sync::oneshot::channel();
        let stop = async {
            assert_eq!(running.recv().await.unwrap(), ("first".into(), 1));
            // Its consumer falls silent before its last delivery. The lease is stale once the
            // worker has the record.
            let shorten = || client.extend("t", &suspect, Duration::from_millis(1));
            while shorten().await.unwrap()[0].is_ok() {
                sleep(Duration::from_millis(300)).await;
            }
            assert_eq!(in_flight_after_a_turn(&client).await, 2);
            stopped.send(()).unwrap();
        };
        let finish_first = async {
            is_stopped.await.unwrap();
            wait_in_flight(&client, 1).await;
            gate.add_permits(1);
        };
        let (worked, ()) = join(
            client.work("t", options, stop, handler.clone()),
            finish_first,
        )
        .await;
        assert_eq!(worked.unwrap().acknowledged, 1);
        assert!(running.is_empty(), "the suspect has not run");

        produce(&client, &["last"]).await;
        let watch = async {
            assert_eq!(running.recv().await.unwrap(), ("suspect".into(), 2));
            assert_eq!(in_flight_after_a_turn(&client).await, 1);
            assert!(running.is_empty(), "nothing runs beside the suspect");
            gate.add_permits(2);
        };
        let (worked, ()) = join(client.work("t", counted(4, 2), pending(), handler), watch).await;
        assert_eq!(worked.unwrap().acknowledged, 2);
    });
}

#[test]
fn a_hung_handler_is_retried_and_its_thread_keeps_its_slot() {
    let settings = "--max-deliveries 3 --dead-letter dead --retry-backoff 10ms";
    let (_cluster, client) = queue("worker-time-limit", settings);
    run(async {
        produce(&client, &["job"]).await;

        let (began, mut runs) = mpsc::unbounded_channel();
        let handler = move |task: Task| {
            began.send((task.hold_slot(), task)).unwrap();
            pending()
        };
        let mut options = counted(1, 2);
        options.time_limit = Some(Duration::from_millis(500));

        let watching = async {
            let (_slot, task) = runs.recv().await.unwrap();
            let retry = client.consume("t", 1, PATIENCE).await.unwrap();
            assert!(task.lease_lost());
            client
                .nack("t", &[retry[0].lease], Duration::ZERO)
                .await
                .unwrap();
            assert_eq!(in_flight_after_a_turn(&client).await, 0);
            assert!(runs.is_empty());
        };

        let (worked, ()) = join(client.work("t", options, pending(), handler), watching).await;
        assert_eq!(worked.unwrap().failed, 2);
        let dead = client.consume("dead", 1, PATIENCE).await.unwrap();
        assert_eq!(
            dead[0].record.extras.header("narad.reason").unwrap(),
            b"ran longer than 500ms"
        );
    });
}

#[test]
fn plain_calls_postpone_reject_and_cancel() {
    let (_cluster, client) = queue(
        "worker-plain",
        "--max-deliveries 2 --dead-letter dead --dedup-until-done",
    );
    run(async {
        for (name, partitions) in [("t", 1), ("new", 2)] {
            let topic = client.ensure_topic(name, 2, &Default::default()).await;
            assert_eq!(topic.unwrap().partitions.len(), partitions);
        }

        let take = async || {
            let job = client.consume("t", 1, PATIENCE).await.unwrap().remove(0);
            assert_eq!(job.deliveries, 1);
            [job.lease]
        };

        let record = Record::new("job").dedup_id("id");
        client.produce("t", record.clone()).await.unwrap();
        assert_eq!(
            client
                .postpone("t", &take().await, Duration::ZERO)
                .await
                .unwrap(),
            [Ok(())]
        );

        take().await;
        assert_eq!(
            client.cancel("t", b"id", None).await.unwrap(),
            narad_client::CancelOutcome::Running
        );

        client.produce("t", record).await.unwrap();
        assert_eq!(
            client.reject("t", &take().await, "no").await.unwrap(),
            [Ok(())]
        );

        let consuming = client.with(async |client| {
            let mut consumer = client.consumer("dead", Default::default());
            let batch = consumer.next().await?;
            let refused = consumer.reject(&batch, "no").await.unwrap_err();
            assert_eq!(refused.code(), Some(ErrorCode::Refused));
            assert_eq!(
                consumer.postpone(&batch, 0).await?,
                [narad_wire::client::Settled::Done]
            );
            Ok(consumer.next().await?[0].deliveries)
        });
        assert_eq!(consuming.await.unwrap(), 1);
    });
}
