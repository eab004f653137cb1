//! A call that waits for memory ends when its client leaves, although the shortage lasts.
//!
//! The memory is held by many connections, each with too little to be closed as stalled. A client
//! leaves by closing its side, so that it can see what the node does.

use super::stage::{Shape, Stage};
use super::{Call, Outcome, connect, rpc};
use crate::support::wait_for;
use narad_core::defaults::{PARTITIONS_MAX, VISIBILITY_MAX_MS};
use narad_schema::client_capnp::node;
use narad_sqs::request::Action;
use std::io::Write;
use std::net::{Shutdown, TcpStream};

const HOLDER_COUNT: usize = 200;

fn send(address: &str, request: &[u8]) -> TcpStream {
    let mut socket = connect(address);
    socket.write_all(request).unwrap();
    socket
}

/// Leaves once the node has found `share` short.
fn outcome_after_leaving(stage: &Stage, share: &str, call: Call, request: &[u8]) -> Outcome {
    let name = format!("narad_memory_shortages_total{{share=\"{share}\"");
    let shortages = || stage.node().metric(&name).unwrap();
    let shortages_before = shortages();
    let socket = send(&call.address(stage.node()), request);
    wait_for("the call waits", || {
        (shortages() > shortages_before).then_some(())
    });

    socket.shutdown(Shutdown::Write).unwrap();
    let outcome = call.read_outcome(&socket);
    outcome.unwrap_or_else(|error| Outcome::of_failure(&error))
}

#[test]
fn while_it_waits_for_the_memory_of_its_response() {
    let mut stage = Stage::start(Shape {
        name: "abandoned-responses",
        partition_count: PARTITIONS_MAX,
        job_bytes: 30_000,
        ..Shape::SMALL
    });
    stage.produce(HOLDER_COUNT as u64);

    // A response with leases is kept until the client finishes its call.
    let consume = rpc::requests_with("consume", &stage, 0..1, |params, _| {
        let mut params = params.init_as::<node::consume_params::Builder<'_>>();
        params.set_topic("t");
        params.set_max_records(1);
        params.set_wait_ms(60_000);
        params.set_visibility_ms(VISIBILITY_MAX_MS as u32);
    });
    let _holders = [(); HOLDER_COUNT].map(|()| {
        let socket = send(&stage.node().addr(), &consume);
        assert_eq!(
            rpc::read_outcome("consume", &socket).unwrap(),
            Outcome::Answered
        );
        socket
    });

    for call in [
        Call::Rpc("describeTopic"),
        Call::Http("GET /v1/topics/{topic}"),
        Call::Sqs(Action::GetQueueAttributes),
    ] {
        let outcome = outcome_after_leaving(&stage, "answers", call, &call.request(&stage, 0));
        assert_eq!(outcome, Outcome::Closed, "{call:?}");
    }
}

#[test]
fn while_it_waits_for_the_memory_of_its_request() {
    let stage = Stage::start(Shape {
        name: "abandoned-requests",
        ..Shape::SMALL
    });
    // The first word of a message with one segment of this size.
    let announcement = |bytes: u32| [0, bytes / 8].map(u32::to_le_bytes).concat();

    let _holders = [(); HOLDER_COUNT].map(|()| send(&stage.node().addr(), &announcement(45_000)));
    wait_for("the holders are counted", || {
        let used_bytes = stage
            .node()
            .metric("narad_memory_used_bytes{share=\"requests\"")?;
        (used_bytes > HOLDER_COUNT as u64 * 45_000 / 10 * 11).then_some(())
    });

    let route = "POST /v1/topics/t/records";
    let upload = format!("{route} HTTP/1.1\r\nHost: narad\r\nContent-Length: 8000000\r\n\r\n");
    for (call, request) in [
        (Call::Rpc("produce"), announcement(8_000_000)),
        (Call::Http(route), upload.into_bytes()),
    ] {
        let outcome = outcome_after_leaving(&stage, "requests", call, &request);
        assert_eq!(outcome, Outcome::Closed, "{call:?}");
    }
}
