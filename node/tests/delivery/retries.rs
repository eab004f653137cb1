//! Jobs that fail or end late: backoff, late acks, dead letters by the owner's clock, and jobs that
//! run alone.

use crate::client::{
    ask, eventually, leases, one_node, only_if, text, three_nodes, topic, value, with_client,
};
use crate::patient_topic;
use crate::support::{founders, wait_for, wait_settled};
use narad_core::ids::PartitionIndex;
use narad_core::meta::Setting;
use narad_wire::build_view;
use narad_wire::client::calls::{ConsumeRequest, Settle};
use narad_wire::client::{Client, ConsumerOptions, Delivery, Settings, TopicView};
use narad_wire::error::ErrorCode;

async fn wait_until(client: &Client, name: &str, holds: impl Fn(&TopicView) -> bool) -> TopicView {
    eventually(async || only_if(client.describe_topic(name).await.unwrap(), &holds)).await
}

async fn fill(client: &Client, partition: u32, values: &[&str]) {
    let records: Vec<_> = values.iter().map(|value| text(value)).collect();
    let produced = client.produce_once("t", &records, Some(PartitionIndex(partition)));
    assert!(produced.await.unwrap().iter().all(Result::is_ok));
    wait_settled(&client.servers()[0]);
}

/// Leases records for a moment.
async fn glance(client: &Client, max_records: u32) -> Vec<Delivery> {
    let brief = ConsumeRequest {
        visibility_ms: 1,
        ..ask(max_records, 10_000)
    };
    client.consume_once("t", brief).await.unwrap()
}

fn limited(max_deliveries: u32) -> Settings {
    build_view!(Settings {
        max_deliveries,
        dead_letter: "dead".into(),
        ..patient_topic()
    })
}

#[test]
fn a_backoff_delays_nacks_and_expiries_and_a_late_ack_counts() {
    let (_cluster, addrs) = one_node("retries-backoff", &[]);
    with_client(addrs, async |client| {
        topic(&client, "t", 1, patient_topic()).await;
        let alter = async |text: &str| {
            let mut settings = Settings::default();
            settings.retry_backoff = text.into();
            client
                .alter_topic("t", &settings, &[Setting::RetryBackoff])
                .await
        };

        for bad in ["10m..1s", "1s..13h", "0s..1s", "soon"] {
            assert_eq!(
                alter(bad).await.unwrap_err().code(),
                Some(ErrorCode::Invalid),
                "{bad}"
            );
        }
        assert_eq!(
            alter("60m..4h").await.unwrap().settings.retry_backoff,
            "1h..4h"
        );

        fill(&client, 0, &["nacked", "expired", "late"]).await;
        let nacked = leases(&client.consume_once("t", ask(1, 0)).await.unwrap());
        client
            .settle_once("t", &nacked, Settle::Nack { delay_ms: 0 })
            .await
            .unwrap();
        let ended = leases(&glance(&client, 2).await);

        let waiting = wait_until(&client, "t", |topic| {
            topic.partitions[0].backlog.delayed == 3
        })
        .await;
        let partition = &waiting.partitions[0];
        assert_eq!(
            (partition.ready(), partition.backlog.oldest_ready_ms),
            (0, 0)
        );
        assert!((1_800_000..=4_500_000).contains(&partition.backlog.delayed_for_ms));

        let late = client.settle_once("t", &ended[1..], Settle::Ack).await;
        assert_eq!(late.unwrap(), [Ok(())]);

        alter("").await.unwrap();
        fill(&client, 0, &["plain"]).await;
        for deliveries in 1..=2 {
            assert_eq!(glance(&client, 9).await[0].deliveries, deliveries);
        }
    });
}

#[test]
fn nacks_rejects_and_expired_leases_are_failures_and_other_returns_are_not() {
    let (cluster, addrs) = one_node("retries-failures", &[]);
    with_client(addrs, async |client| {
        topic(&client, "dead", 1, Settings::default()).await;
        topic(&client, "t", 1, limited(9)).await;
        fill(&client, 0, &["job"; 5]).await;
        let got = leases(&client.consume_once("t", ask(4, 0)).await.unwrap());
        assert_eq!(glance(&client, 1).await.len(), 1);

        // The second nack is stale.
        for _ in 0..2 {
            client
                .nack_with_reason("t", &got[..1], 0, "no")
                .await
                .unwrap();
        }
        client.reject("t", &got[1..2], "never").await.unwrap();
        client.postpone("t", &got[2..3], 0).await.unwrap();
        client
            .settle_once("t", &got[3..4], Settle::Ack)
            .await
            .unwrap();

        wait_until(&client, "t", |topic| {
            topic.partitions[0].backlog.in_flight == 0
        })
        .await;
        assert_eq!(client.describe_topic("t").await.unwrap().failures, 3);
    });

    let counted = || cluster.nodes[0].metric("narad_topic_failures_total{topic=\"t\"");
    wait_for("the metric", || counted().filter(|count| *count == 3));
}

#[test]
fn spent_records_go_without_a_consumer_and_once() {
    let (_cluster, addrs) = one_node("retries-dead", &[]);
    with_client(addrs, async |client| {
        topic(&client, "dead", 1, Settings::default()).await;
        topic(&client, "t", 1, limited(1)).await;
        // More than one write of the WAL takes.
        let large = "x".repeat(3_000);
        fill(&client, 0, &[large.as_str(); 1_000]).await;
        let mut got = 0;
        while got < 1_000 {
            got += glance(&client, 1_000).await.len();
        }
        wait_until(&client, "t", |topic| topic.partitions[0].frontier == 1_000).await;
        wait_settled(&client.servers()[0]);
        let dead = client.describe_topic("dead").await.unwrap();
        assert_eq!(dead.partitions[0].hwm, 1_000);
    });
}

#[test]
fn a_consumer_holds_no_other_lease_while_a_job_runs_alone() {
    let (_cluster, addrs) = three_nodes("retries-alone");
    with_client(addrs, async |client| {
        topic(&client, "dead", 1, Settings::default()).await;
        topic(&client, "t", 6, limited(2)).await;
        fill(&client, 0, &["suspect"; 2]).await;
        assert_eq!(glance(&client, 2).await.len(), 2);
        for partition in 0..6 {
            fill(&client, partition, &["good"; 5]).await;
        }

        let mut consumer = client.consumer("t", ConsumerOptions::default());
        let mut done = 0;
        while done < 32 {
            let batch = consumer.next().await.unwrap();
            let is_suspect = batch.iter().any(|delivery| value(delivery) == "suspect");
            assert_eq!(consumer.runs_alone(), is_suspect);
            if is_suspect {
                let in_flight = |topic: &TopicView| {
                    topic
                        .partitions
                        .iter()
                        .map(|partition| partition.backlog.in_flight)
                        .sum::<u64>()
                };
                wait_until(&client, "t", |topic| in_flight(topic) == 1).await;
            }

            assert!(
                batch
                    .iter()
                    .all(|delivery| delivery.deliveries == 1 + u32::from(is_suspect))
            );
            consumer.ack(&batch).await;
            done += batch.len();
        }
    });
}

#[test]
fn a_slow_read_of_scattered_retries_ends_the_answer_and_the_rest_come_next() {
    let mut cluster = founders("retries-slow", 1, &["--cache-bytes=65536"]);
    let hold = cluster.dir.join("hold");
    let variable = ("NARAD_HOLD_READS".into(), hold.display().to_string());
    cluster.nodes[0].env.push(variable);
    cluster.start_ready();

    let addrs = cluster.addrs();
    with_client(addrs.clone(), async |client| {
        topic(&client, "t", 1, patient_topic()).await;
        fill(&client, 0, &["x".repeat(40_000).as_str(); 20]).await;

        let mut all = Vec::new();
        while all.len() < 20 {
            all.extend(leases(
                &client.consume_once("t", ask(20, 1_000)).await.unwrap(),
            ));
        }
        for (first, how) in [(0, Settle::Nack { delay_ms: 0 }), (1, Settle::Ack)] {
            let half = Vec::from_iter(all.iter().copied().skip(first).step_by(2));
            client.settle_once("t", &half, how).await.unwrap();
        }
    });

    let consume = || {
        with_client(addrs.clone(), async |client| {
            client.consume_once("t", ask(10, 0)).await.unwrap().len()
        })
    };
    std::fs::write(&hold, "").unwrap();
    let first = std::thread::scope(|threads| {
        let call = threads.spawn(consume);
        let is_held = || cluster.nodes[0].log().contains("held on purpose");
        wait_for("a held read", || is_held().then_some(()));

        // This uses up the call's time for reading.
        std::thread::sleep(std::time::Duration::from_millis(1_100));
        std::fs::remove_file(&hold).unwrap();
        call.join().unwrap()
    });
    assert_eq!(first, 1);

    let mut delivered = first;
    wait_for("the rest", || {
        delivered += consume();
        (delivered == 10).then_some(())
    });
}
