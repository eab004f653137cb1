//! Producers beside owners that refuse or hold their calls. Their clock moves only when told to.

use crate::common::{
    Cluster, Mood, OnClock, PATIENCE, Refusal, TOPIC, client_on, run, until, value,
};
use narad_core::ids::PartitionIndex;
use narad_wire::client::{Producer, ProducerOptions, Receipt, Record};
use narad_wire::error::ErrorCode;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// Sends each record alone, and one at a time to each owner.
fn producer(cluster: &Rc<Cluster>) -> Producer<OnClock> {
    let options = ProducerOptions {
        batch_records: 1,
        in_flight: 1,
        attempt: PATIENCE,
        give_up: PATIENCE,
        ..ProducerOptions::default()
    };
    client_on(OnClock::new(cluster), cluster, &[0]).producer(TOPIC, options)
}

async fn add(producer: &Producer<OnClock>, number: usize) -> Receipt {
    producer
        .send(Record::new(value(number)), None)
        .await
        .unwrap()
}

#[test]
fn keyless_records_leave_a_busy_owner_and_return_later() {
    run(async {
        let cluster = Cluster::start(2, 2);
        let producer = producer(&cluster);
        cluster.mood(1, Mood::Overloaded);
        while cluster.calls(1, "produce") == 0 {
            add(&producer, 0).await.await.unwrap();
        }

        for number in 1..10 {
            add(&producer, number).await.await.unwrap();
        }
        assert_eq!(cluster.calls(1, "produce"), 1);
        assert_eq!(u128::from(cluster.timeout_ms.get()), PATIENCE.as_millis());

        cluster.mood(1, Mood::Fine);
        cluster.clock.set(Duration::from_secs(60));
        while cluster.calls(1, "produce") == 1 {
            add(&producer, 0).await.await.unwrap();
        }
    });
}

#[test]
fn whole_batches_leave_a_busy_owner_and_tell_their_deadline() {
    run(async {
        let cluster = Cluster::start(2, 2);
        let client = client_on(OnClock::new(&cluster), &cluster, &[0]);
        let spreader = client.round_robin_producer(TOPIC);
        let timeout = client.options().deadline - Duration::from_secs(1);
        cluster.mood(1, Mood::Overloaded);

        for _ in 0..6 {
            let whole_stint = Record::new(vec![0; 1 << 20]);
            let hurried = spreader.with_deadline(Instant::now() + timeout);
            hurried.produce_once(&[whole_stint]).await.unwrap();
        }
        assert!(cluster.calls(1, "produce") <= 1);
        assert!((1..=timeout.as_millis()).contains(&cluster.timeout_ms.get().into()));
    });
}

#[test]
fn a_backlog_goes_past_an_owner_that_holds_its_calls() {
    run(async {
        let cluster = Cluster::start(2, 2);
        let producer = producer(&cluster);
        cluster.mood(0, Mood::Swallow);
        for number in 0..4 {
            drop(add(&producer, number).await);
        }

        until("only the held record is open", || {
            cluster
                .clock
                .update(|time| time + Duration::from_millis(10));
            producer.pending() == 1
        })
        .await;
        assert_eq!(cluster.stored().len(), 4);
    });
}

#[test]
fn a_refused_record_of_an_ordered_topic_stays_at_its_owner_and_first() {
    run(async {
        let cluster = Cluster::start(2, 2);
        cluster.is_ordered.set(true);
        cluster.mood(0, Mood::Overloaded);
        let producer = producer(&cluster);
        for number in 0..3 {
            let record = Record::new(value(number)).key("key");
            producer
                .send(record, Some(PartitionIndex(0)))
                .await
                .unwrap();
        }

        until("three refusals", || cluster.calls(0, "produce") >= 3).await;
        cluster.mood(0, Mood::Fine);
        producer.flush().await;

        let partitions = cluster.partitions.borrow();
        let stored = Vec::from_iter(partitions[0].log.iter().map(|record| record.value.clone()));
        assert_eq!(stored, [0, 1, 2].map(value));
        assert_eq!(cluster.calls(1, "produce"), 0);
    });
}

#[test]
fn the_deadline_covers_the_queue_and_a_refusal_leaves_no_doubt() {
    run(async {
        let cluster = Cluster::start(1, 1);
        cluster.mood(0, Mood::Overloaded);
        let producer = producer(&cluster);
        let sent = add(&producer, 0).await;
        let queued = add(&producer, 1).await;

        until("a refusal", || cluster.calls(0, "produce") > 0).await;
        cluster.clock.set(2 * PATIENCE);
        assert_eq!(sent.await.unwrap_err().code(), Some(ErrorCode::Busy));

        let error = queued.await.unwrap_err();
        assert_eq!(error.code(), Some(ErrorCode::Busy));
        assert!(error.to_string().contains("was not sent"), "{error}");
    });
}

#[test]
fn a_final_refusal_after_a_lost_answer_leaves_the_outcome_open() {
    run(async {
        let cluster = Cluster::start(1, 1);
        cluster.mood(0, Mood::Swallow);
        let receipt = add(&producer(&cluster), 0).await;
        until("the record", || cluster.stored().len() == 1).await;

        cluster.mood(0, Mood::Refuse(Refusal(ErrorCode::Refused.into())));
        cluster.kill(0).await;
        cluster.revive(0);
        let error = receipt.await.unwrap_err();
        assert!(error.outcome_unknown(), "{error}");
    });
}
