//! Closing a client: which answers the nodes take as confirmed, and what becomes of other calls.

use crate::common::{Cluster, Mood, TOPIC, run, until, value};
use futures::future::{join, pending};
use narad_wire::client::calls::ConsumeRequest;
use narad_wire::client::{Client, ClientOptions, ProducerOptions, Record, WorkerOptions};
use narad_wire::error::{ErrorCode, WireError};
use narad_wire::rpc::Link;
use narad_wire::runtime::{Glommio, Runtime, Tokio};
use std::time::Duration;

const ONE: ConsumeRequest = ConsumeRequest {
    max_records: 1,
    max_bytes: u32::MAX,
    wait_ms: 60_000,
    visibility_ms: 0,
    local_only: false,
};

/// Whether the node sees the receipt of a program that consumes and ends at once.
async fn is_confirmed(closes: bool) -> bool {
    let cluster = Cluster::start(1, 1);
    cluster.put(0, Record::new(value(0)));
    let options = ClientOptions::new(vec![cluster.addr(0)]);
    let program = std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build();
        tokio::task::LocalSet::new().block_on(&runtime.unwrap(), async {
            let client = Client::with(Tokio, options);
            assert_eq!(client.consume_once(TOPIC, ONE).await.unwrap().len(), 1);
            if closes {
                client.close().await;
            }
        });
    });
    until("the program's end", || program.is_finished()).await;
    program.join().unwrap();
    until("the receipt's end", || cluster.receipts.borrow().len() == 1).await;
    cluster.receipts.take()[0]
}

#[test]
fn the_last_answer_is_confirmed_only_by_closing() {
    assert!(run(is_confirmed(true)));
    assert!(!run(is_confirmed(false)));
}

/// Nodes close through capnp-rpc's disconnector.
#[test]
fn the_orderly_close_of_either_message_loop_confirms_an_answer_that_is_still_held() {
    run(async {
        for is_library in [false, true] {
            let cluster = Cluster::start(1, 1);
            cluster.put(0, Record::new(value(0)));

            let stream = Glommio.connect(&cluster.addr(0), Duration::from_secs(60));
            let stream = stream.await.unwrap();
            let link = if is_library {
                let (link, driver) = Link::over_library(Glommio, stream);
                Glommio.spawn(Box::pin(driver));
                link
            } else {
                let (link, driver) = Link::over(Glommio, stream);
                Glommio.spawn(Box::pin(driver));
                link
            };

            let mut request = link.node().consume_request();
            request.get().set_topic(TOPIC);
            let _held = request.send().promise.await.unwrap();

            drop(link);
            until("the receipt's end", || cluster.receipts.borrow().len() == 1).await;
            assert_eq!(cluster.receipts.take(), [true]);
        }
    });
}

/// An answer to a closed socket would reset the connection, and could discard a confirmation.
#[test]
fn a_dropped_link_keeps_its_socket_until_the_node_has_closed_too() {
    run(async {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let addr = listener.local_addr().unwrap().to_string();
        let stream = Glommio.connect(&addr, Duration::from_secs(60)).await;
        let (node_end, _) = listener.accept().unwrap();
        let (link, driver) = Link::over(Glommio, stream.unwrap());
        let mut driver = Box::pin(driver);

        drop(link);
        assert!(futures::poll!(&mut driver).is_pending());

        drop(node_end);
        driver.await;
    });
}

#[test]
fn what_a_call_in_flight_leases_is_not_confirmed() {
    run(async {
        let cluster = Cluster::start(1, 1);
        let client = Client::new(vec![cluster.addr(0)]);
        let closing = async {
            until("the poll", || cluster.calls(0, "consume") == 1).await;
            // The parked poll is answered while the client waits for its last question.
            cluster.mood(0, Mood::Stall);
            cluster.put(0, Record::new(value(0)));
            client.close().await;
        };
        let _ = join(client.consume_once(TOPIC, ONE), closing).await;
        until("the receipt's end", || cluster.receipts.borrow().len() == 1).await;
        assert_eq!(cluster.receipts.take(), [false]);
    });
}

#[test]
fn closing_at_a_silent_node_ends_calls_in_doubt_and_refuses_later_ones() {
    run(async {
        let cluster = Cluster::start(1, 1);
        cluster.mood(0, Mood::Swallow);
        let client = Client::new(vec![cluster.addr(0)]);
        let clone = client.clone();
        let producer = client.producer(TOPIC, ProducerOptions::default());
        let stored = producer.send(Record::new(value(0)), None).await.unwrap();
        until("the record", || !cluster.stored().is_empty()).await;
        cluster.mood(0, Mood::Stall);
        let closing = join(client.close(), clone.close());
        let (polled, _) = join(client.consume_once(TOPIC, ONE), closing).await;
        assert!(
            matches!(polled, Err(WireError::Disconnected { .. })),
            "{polled:?}"
        );
        assert!(stored.await.unwrap_err().outcome_unknown());

        cluster.mood(0, Mood::Fine);
        client.close().await;
        assert_eq!(
            clone.info().await.unwrap_err().code(),
            Some(ErrorCode::Invalid)
        );
        assert_eq!(client.pool().live(), 0);
    });
}

#[test]
fn a_worker_leaves_its_client_open() {
    run(async {
        let cluster = Cluster::start(1, 1);
        cluster.put(0, Record::new(value(0)));
        let client = Client::new(vec![cluster.addr(0)]);
        let mut options = WorkerOptions::new(1);
        options.count = Some(1);
        let worker = client.worker(TOPIC, options);
        worker.run(async |_| Ok(()), pending()).await.1.unwrap();
        assert_eq!(cluster.receipts.take(), [true]);
        client.info().await.unwrap();
    });
}
