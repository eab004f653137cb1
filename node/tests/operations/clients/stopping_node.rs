//! A node that stops in order leaves no call with an unknown outcome.

use crate::support::{PATIENCE, founders};
use crate::{ok, with_topic};
use narad_wire::client::calls;
use narad_wire::error::ErrorCode;
use narad_wire::rpc::connect_link;
use narad_wire::runtime::Tokio;
use std::cell::Cell;

#[test]
fn a_client_that_slept_through_the_stop_learns_that_its_calls_were_not_started() {
    let mut cluster = founders("goodbye-asleep", 1, &[]);
    let server = with_topic(&mut cluster);
    crate::on_tokio(async {
        let link = connect_link(&Tokio, &server, PATIENCE).await.unwrap();
        let records = [crate::client::text("one")];
        let produce = || {
            let records = records.iter().map(|record| record.as_ref());
            calls::produce(&Tokio, link.node(), PATIENCE, "t", records, None)
        };
        produce().await.unwrap();
        // This blocks the client's executor until the process has gone.
        assert!(cluster.nodes[0].stop().success());
        for late in futures::future::join_all((0..20).map(|_| produce())).await {
            assert_eq!(late.unwrap_err().code(), Some(ErrorCode::ShuttingDown));
        }
    });
}

#[test]
fn every_call_that_races_the_stop_is_either_stored_or_refused() {
    let mut cluster = founders("goodbye-race", 1, &[]);
    let server = with_topic(&mut cluster);
    ok(&server, &["topic", "create", "idle", "--partitions=1"]);

    let stored = crate::on_tokio(async {
        let link = connect_link(&Tokio, &server, PATIENCE).await.unwrap();
        let stored = Cell::new(0);
        let stopped = Cell::new(false);

        let producer = async || {
            let record = crate::client::text("one");
            // It keeps calling after refusals, until the connection has ended.
            while !link.is_closed() {
                let records = std::iter::once(record.as_ref());
                match calls::produce(&Tokio, link.node(), PATIENCE, "t", records, None).await {
                    Ok(placed) => stored.update(|n| n + placed.iter().flatten().count()),
                    Err(error) => {
                        assert_eq!(error.code(), Some(ErrorCode::ShuttingDown), "{error}")
                    }
                }
                if stored.get() >= 200 && !stopped.replace(true) {
                    cluster.nodes[0].signal(nix::sys::signal::SIGTERM);
                }
                tokio::task::yield_now().await;
            }
        };

        let request = calls::ConsumeRequest {
            max_records: 1,
            max_bytes: 1,
            wait_ms: 30_000,
            visibility_ms: 0,
            local_only: false,
        };
        let addr = server.as_str().into();
        let poll = calls::consume(&Tokio, link.node(), &addr, PATIENCE, "idle", request);

        let (_, polled) =
            futures::join!(futures::future::join_all((0..16).map(|_| producer())), poll);
        assert_eq!(polled.unwrap_err().code(), Some(ErrorCode::ShuttingDown));
        stored.get()
    });

    assert!(cluster.nodes[0].wait_end().success());
    cluster.nodes[0].start();
    cluster.wait_ready();
    assert_eq!(ok(&server, &["peek", "t"]).lines().count(), stored);
}
