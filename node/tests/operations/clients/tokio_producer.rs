//! How `narad-client` produces: its addresses, its time to give up, dropped calls, and order.

use super::tokio_worker::{queue, run};
use crate::support::{Cluster, PATIENCE, quick, started, wait_for, wait_settled};
use crate::{described, ok, words};
use futures::FutureExt;
use futures::future::join_all;
use narad_client::{Client, Credentials, Produced, Record, WireError};
use std::io::ErrorKind;
use std::time::Duration;

const SHORT: Duration = Duration::from_millis(200);

fn client_of(servers: &[&str]) -> std::io::Result<Client> {
    let servers = servers.iter().map(ToString::to_string).collect();
    Client::new(servers, Credentials::default())
}

/// The values of `t`, once a last record has followed everything that the client still had.
async fn stored_values(client: &Client) -> Vec<String> {
    client.produce("t", Record::new("last")).await.unwrap();

    let mut values = Vec::new();
    while values.last().is_none_or(|value| value != "last") {
        for job in client.consume("t", 100, PATIENCE).await.unwrap() {
            values.push(String::from_utf8(job.record.value).unwrap());
        }
    }
    values
}

#[test]
fn addresses_that_name_no_node_are_refused() {
    for servers in [&[][..], &[""], &["localhost"], &["a:1,b"], &["http://a:1"]] {
        let error = client_of(servers).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidInput, "{servers:?}");
    }
}

#[test]
fn an_address_may_be_a_list() {
    let (cluster, _) = queue("producer-list", "");
    let list = format!("127.0.0.1:1, {}", cluster.nodes[0].addr());

    run(client_of(&[&list]).unwrap().produce("t", Record::new("a"))).unwrap();
}

#[test]
fn a_call_that_reaches_no_node_says_so_when_it_gives_up() {
    let client = client_of(&["127.0.0.1:1"]).unwrap().with_give_up(SHORT);

    // The first call may end before its dial has.
    let is_named = |error: WireError| matches!(error, WireError::Connect { .. }).then_some(());
    wait_for("a produce names the cause", || {
        is_named(run(client.produce("t", Record::new("a"))).unwrap_err())
    });
    wait_for("another call names it", || {
        is_named(run(client.with(async |c| c.list_topics().await)).unwrap_err())
    });
}

#[test]
fn records_that_gave_up_or_were_dropped_unsent_are_never_stored() {
    let (mut cluster, client) = queue("producer-outage", "");
    run(client.produce("t", Record::new("first"))).unwrap();
    assert!(cluster.nodes[0].stop().success());

    let hurried = client.clone().with_give_up(SHORT);
    wait_for("the client has seen the connection end", || {
        let error = run(hurried.with(async |c| c.info().await)).unwrap_err();
        matches!(error, WireError::Connect { .. }).then_some(())
    });
    run(async {
        let give_up = |_| hurried.produce("t", Record::new("gave up"));
        for result in join_all((0..100).map(give_up)).await {
            assert!(!result.unwrap_err().outcome_unknown());
        }

        let drop_later = |_| Box::pin(client.produce("t", Record::new("dropped")));
        let mut dropped = Vec::from_iter((0..100).map(drop_later));
        for call in &mut dropped {
            assert!(futures::poll!(call).is_pending());
        }
        // The client's thread has taken them by the time that it gives up a later record.
        give_up(0).await.unwrap_err();
        drop(dropped);

        assert!(
            client
                .produce("t", Record::new("polled"))
                .now_or_never()
                .is_none()
        );
    });
    cluster.nodes[0].start_ready();

    assert_eq!(run(stored_values(&client)), ["first", "last"]);
}

#[test]
fn a_record_that_was_sent_when_its_time_ended_is_in_doubt() {
    let (cluster, client) = queue("producer-doubt", "");
    run(client.produce("t", Record::new("first"))).unwrap();
    cluster.nodes[0].pause();

    let hurried = client.with_give_up(Duration::from_secs(2));
    let error = run(hurried.produce("t", Record::new("sent"))).unwrap_err();

    assert!(error.outcome_unknown(), "{error}");
}

#[test]
fn concurrent_calls_of_one_key_are_stored_in_order() {
    let (_cluster, client) = queue("producer-order", "--ordered");
    let produce = |_| client.produce("t", Record::new("").key("k"));

    let places = run(join_all((0..20_000).map(produce)));

    for (index, place) in (0..).zip(places) {
        let place = place.unwrap().place;
        assert!(
            matches!(place, Produced::Committed { offset, .. } if offset.0 == index),
            "call {index}: {place:?}"
        );
    }
}

/// A client of three nodes, of which n3 is killed, and a topic `t` with a partition on each.
fn with_killed_owner(mut cluster: Cluster, create: &str) -> (Cluster, Client) {
    let server = cluster.nodes[0].addr();
    ok(&server, &words(create));
    wait_settled(&server);

    cluster.nodes[2].kill();
    (cluster, client_of(&[&server]).unwrap())
}

#[test]
fn automatic_ids_lead_to_living_owners() {
    let cluster = quick::started("producer-ids", 3, &[]);
    let (mut cluster, client) = with_killed_owner(cluster, "topic create t");
    crate::wait_dead(&mut cluster, 0, "n3");
    let with_ids = client.with_dedup_ids();

    run(async {
        for _ in 0..60 {
            with_ids.produce("t", Record::new("a")).await.unwrap();
        }

        let mut received = 0;
        while received < 60 {
            let jobs = with_ids.consume("t", 60, PATIENCE).await.unwrap();
            assert!(
                jobs.iter()
                    .all(|job| job.record.extras.dedup_id().is_some())
            );
            received += jobs.len();
        }
    });
}

#[test]
fn automatic_ids_are_only_for_the_clone_that_asked() {
    let (_cluster, client) = queue("producer-clones", "");
    let with_ids = client.clone().with_dedup_ids();

    run(async {
        with_ids.produce("t", Record::new("a")).await.unwrap();
        client.consume("t", 1, PATIENCE).await.unwrap();
        client.produce("t", Record::new("b")).await.unwrap();

        let jobs = client.consume("t", 1, PATIENCE).await.unwrap();
        assert_eq!(jobs[0].record.extras.dedup_id(), None);
    });
}

#[test]
fn abandoned_records_of_a_dead_owner_leave_the_buffer_to_other_keys() {
    // The owner is never marked dead, or its records would be refused at once.
    let cluster = started("producer-buffer", 3, &[]);
    let (cluster, client) = with_killed_owner(cluster, "topic create t --ordered");
    let topic = described(&cluster.nodes[0].addr(), "t");
    let key_at = |is_dead: bool| {
        let mut keys = (0..).map(|number: u32| number.to_string());
        keys.find(|key| {
            let partition = narad_core::routing::partition_for_key(key.as_bytes(), 3);
            (topic["partitions"][partition.0 as usize]["owner"] == "n3") == is_dead
        })
        .unwrap()
    };
    let large = |key: String| Record::new(vec![0; 1 << 19]).key(key);

    run(async {
        // This record keeps its partition's queue from moving, for longer than the test may take.
        let patient = client.clone().with_give_up(Duration::MAX);
        let mut first = Box::pin(patient.produce("t", large(key_at(true))));
        assert!(futures::poll!(&mut first).is_pending());
        // It has left the queue by the time that a later record is stored.
        let later = patient.produce("t", large(key_at(false)));
        later.await.unwrap();

        let hurried = client.clone().with_give_up(Duration::from_secs(2));
        let abandoned = hurried
            .produce_all("t", vec![large(key_at(true)); 200])
            .await;
        assert!(abandoned.iter().all(Result::is_err));

        patient.produce("t", large(key_at(false))).await.unwrap();
    });
}
