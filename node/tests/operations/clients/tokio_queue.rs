//! The typed queues of `narad-client`.

use super::tokio_worker::{queue, run};
use crate::support::PATIENCE;
use anyhow::Context;
use futures::future::pending;
use narad_client::{
    Client, Delivery, ErrorCode, HandlerError, Postpone, RawBytes, Record, Reject, Retry,
    TopicOptions, WorkerStats,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tracing::Instrument;

const ONE_DELIVERY: &str = "--max-deliveries 1 --dead-letter dead";

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Mail {
    to: String,
}

fn mail(to: &str) -> Mail {
    Mail { to: to.into() }
}

#[derive(Debug, thiserror::Error)]
enum MailError {
    #[error("sending failed")]
    Io(#[from] std::io::Error),
    #[error(transparent)]
    Later(#[from] Postpone),
    #[error("bad address: {0}")]
    Never(#[from] Reject),
}

/// Runs the first job of `t` into the error, and stops.
async fn fail_once<E: HandlerError<Kind> + 'static, Kind>(
    client: &Client,
    error: fn() -> E,
) -> WorkerStats {
    let mails = client.queue::<Mail>("t");
    mails.add(&mail("ann")).await.unwrap();

    // A job that fails during a shutdown would not count, so the stop waits for its outcome.
    let calls = Arc::new(tokio::sync::Semaphore::new(0));
    let counter = calls.clone();
    let handler = async move |_| {
        counter.add_permits(1);
        Err(error())
    };
    let settled = async {
        drop(calls.acquire().await);
        super::tokio_worker::wait_in_flight(client, 0).await;
    };
    mails.worker().run(handler, settled).await.unwrap()
}

async fn dead_reason(client: &Client) -> String {
    let dead = client.consume("dead", 1, PATIENCE).await.unwrap();
    let reason = dead[0].record.extras.header("narad.reason").unwrap();
    String::from_utf8_lossy(reason).into()
}

#[test]
fn a_handler_with_state_gets_each_job_with_its_options() {
    let (_cluster, client) = queue("typed-options", "");
    let mails = client.queue::<Mail>("t");
    let seen = Arc::new(Mutex::new(Vec::new()));
    let state = seen.clone();
    let handler = async move |job: Delivery<Mail>| -> anyhow::Result<()> {
        let options = (
            job.key().map(<[u8]>::to_vec),
            job.header("h").map(<[u8]>::to_vec),
        );
        state.lock().unwrap().push((job.into_data(), options));
        Ok(())
    };

    run(async {
        let add = || {
            mails
                .add(&mail("ann"))
                .key("k")
                .header("h", "1")
                .dedup_id("once")
        };
        add().await.unwrap();
        add().await.unwrap();
        mails
            .add(&mail("later"))
            .delay(Duration::from_secs(3_600))
            .await
            .unwrap();
        mails.add_all(&[mail("bob")]).await.unwrap();
        mails
            .worker()
            .until_empty()
            .run(handler, pending())
            .await
            .unwrap();
    });

    let ann = (mail("ann"), (Some(b"k".to_vec()), Some(b"1".to_vec())));
    assert_eq!(*seen.lock().unwrap(), [ann, (mail("bob"), (None, None))]);
}

#[test]
fn each_job_of_a_batch_gets_its_own_options() {
    let (_cluster, client) = queue("typed-batch-options", "");
    let users = client.queue::<String>("t");
    let names = ["ann", "bob", "ann"].map(String::from);

    let records = run(async {
        let added = users.add_all_with(&names, |name, record| {
            record.header("user", name).dedup_id(name)
        });
        assert_eq!(added.await.unwrap().len(), 3);
        client.consume("t", 10, PATIENCE).await.unwrap()
    });

    let headers = records.iter().map(|it| it.record.extras.header("user"));
    assert_eq!(Vec::from_iter(headers.flatten()), [b"ann", b"bob"]);
}

#[test]
fn a_number_that_json_cannot_hold_is_refused_and_an_absent_one_is_not() {
    let (_cluster, client) = queue("typed-nan", "");
    let prices = client.queue::<BTreeMap<&str, Vec<Option<f64>>>>("t");
    let add = |price| {
        let job = BTreeMap::from([("prices", vec![Some(1.5), price])]);
        run(async { prices.add(&job).await }).map_err(|error| error.code())
    };

    assert_eq!(add(Some(f64::NAN)).unwrap_err(), Some(ErrorCode::Invalid));
    add(None).unwrap();
}

#[test]
fn create_sets_the_options_and_leaves_an_existing_topic_alone() {
    let (_cluster, client) = queue("typed-create", "");
    let mails = client.queue::<Mail>("mails");
    let options = TopicOptions::new()
        .partitions(2)
        .retry_backoff(Duration::from_secs(1), Duration::from_secs(600));

    let topic = run(async {
        mails.create(options).await.unwrap();
        mails
            .create(TopicOptions::new().delete_acked())
            .await
            .unwrap();
        client
            .with(async |c| c.describe_topic("mails").await)
            .await
            .unwrap()
    });

    assert_eq!(topic.partitions.len(), 2);
    assert_eq!(topic.settings.retry_backoff, "1s..10m");
    assert!(!topic.settings.delete_acked);
}

#[test]
fn create_fails_if_the_topic_lacks_what_only_a_creation_can_set() {
    let (_cluster, client) = queue("typed-create-order", "--ordered");
    let create = |options| run(client.queue::<Mail>("t").create(options));

    create(TopicOptions::new()).unwrap();
    create(TopicOptions::new().ordered()).unwrap();
    let error = create(TopicOptions::new().replace_waiting()).unwrap_err();

    assert_eq!(error.code(), Some(ErrorCode::TopicExists));
    assert!(error.to_string().contains("can set: replace_waiting"));
}

#[test]
fn a_batch_tells_which_jobs_have_failed() {
    let (_cluster, client) = queue("typed-batch", "--max-record-bytes 1KiB");
    // JSON has no keys that are lists.
    let maps = client.queue::<BTreeMap<Vec<u8>, u8>>("t");
    let jobs = [
        BTreeMap::new(),
        BTreeMap::from([(vec![1], 1)]),
        BTreeMap::new(),
    ];
    let texts = ["a".to_owned(), "b".repeat(2_000)];

    let unwritable = run(maps.add_all(&jobs)).unwrap_err();
    let too_large = run(client.queue("t").add_all(&texts)).unwrap_err();

    let results = unwritable.results.iter().chain(&too_large.results);
    let codes = Vec::from_iter(results.map(|result| result.as_ref().err()?.code()));
    let wanted = [
        None,
        Some(ErrorCode::Invalid),
        None,
        None,
        Some(ErrorCode::TooLarge),
    ];
    assert_eq!(codes, wanted);
}

#[test]
fn raw_bytes_come_back_unchanged() {
    let (_cluster, client) = queue("typed-bytes", "");
    let images = client.queue::<RawBytes>("t");
    let check = async |job: Delivery<RawBytes>| {
        assert_eq!(**job.data(), [0xff, 0]);
        anyhow::Ok(())
    };

    let stats = run(async {
        images.add(&vec![0xff, 0].into()).await.unwrap();
        images.worker().until_empty().run(check, pending()).await
    });

    assert_eq!(stats.unwrap().acknowledged, 1);
}

#[test]
fn a_reason_has_the_whole_chain_of_any_error() {
    let (_cluster, client) = queue("typed-reasons", ONE_DELIVERY);
    fn own() -> MailError {
        std::io::Error::other("no route").into()
    }

    run(async {
        fail_once(&client, own).await;
        assert_eq!(dead_reason(&client).await, "sending failed: no route");

        fail_once(&client, || anyhow::Error::new(own()).context("for ann")).await;
        assert_eq!(
            dead_reason(&client).await,
            "for ann: sending failed: no route"
        );

        fail_once(&client, || Box::<dyn std::error::Error>::from(own())).await;
        assert_eq!(dead_reason(&client).await, "sending failed: no route");
    });
}

#[test]
fn a_wrapped_postpone_reject_or_retry_takes_effect() {
    const HOUR: Duration = Duration::from_secs(3_600);
    let (_cluster, client) = queue("typed-outcomes", "--max-deliveries 9 --dead-letter dead");

    run(async {
        let transparent = || MailError::from(Postpone::new(HOUR));
        assert_eq!(fail_once(&client, transparent).await.postponed, 1);

        let bare = || anyhow::Error::from(Postpone::new(HOUR));
        assert_eq!(fail_once(&client, bare).await.postponed, 1);

        let with_context = || {
            Err::<(), _>(Retry::new("busy", HOUR))
                .context("ann")
                .unwrap_err()
        };
        assert_eq!(fail_once(&client, with_context).await.failed, 1);

        let as_source = || MailError::from(Reject::new("no @"));
        assert_eq!(fail_once(&client, as_source).await.rejected, 1);
        assert_eq!(dead_reason(&client).await, "bad address: no @");
    });
}

#[test]
fn unreadable_data_is_rejected_with_the_reason() {
    let (_cluster, client) = queue("typed-unreadable", "--max-deliveries 9 --dead-letter dead");
    let worker = client.queue::<Mail>("t").worker().until_empty();

    let reason = run(async {
        client.produce("t", Record::new("{}")).await.unwrap();
        worker
            .run(async |_| anyhow::Ok(()), pending())
            .await
            .unwrap();
        dead_reason(&client).await
    });

    assert!(reason.contains("Mail: missing field `to`"), "{reason}");
}

#[test]
fn unreadable_data_is_kept_if_there_is_no_dead_letter_topic() {
    let (_cluster, client) = queue("typed-kept", "--retry-backoff 1h");
    let worker = client.queue::<Mail>("t").worker().until_empty();

    let topic = run(async {
        client.produce("t", Record::new("{}")).await.unwrap();
        worker
            .run(async |_| anyhow::Ok(()), pending())
            .await
            .unwrap();
        client.with(async |c| c.describe_topic("t").await).await
    });

    assert_eq!(topic.unwrap().partitions[0].backlog.delayed, 1);
}

#[test]
fn a_job_runs_in_a_span_below_that_of_its_worker() {
    let (cluster, client) = queue("typed-spans", "");
    let path = cluster.dir.join("spans.log");
    let subscriber = tracing_subscriber::fmt()
        .with_ansi(false)
        .with_writer(std::fs::File::create(&path).unwrap());
    let _guard = tracing::subscriber::set_default(subscriber.finish());
    let mails = client.queue::<Mail>("t");
    let handler = async |_| {
        tracing::info!("sent");
        anyhow::Ok(())
    };

    run(async {
        mails.add(&mail("ann")).await.unwrap();
        let working = mails.worker().until_empty().run(handler, pending());
        working
            .instrument(tracing::info_span!("mailer"))
            .await
            .unwrap();
    });

    let log = std::fs::read_to_string(path).unwrap();
    let spans = r#"mailer:job{topic="t" partition=0 offset=0 delivery=1}"#;
    assert!(log.contains(spans), "{log}");
}
