//! Every RPC method, route and SQS action, 200 times at once, on the smallest node.
//!
//! The calls are made from the product's own lists, and their parameters are chosen by name. So a
//! new call is sent without a change here. If it needs a new parameter, it is refused as invalid,
//! and that fails the test.

mod abandoned;
mod http;
mod rpc;
mod sqs;
mod stage;

use crate::support::{Node, PATIENCE, wait_for};
use narad_core::access::Operation;
use narad_core::budget::MEMORY_PER_LONG_POLL_BYTES;
use narad_core::defaults::PARTITIONS_MAX;
use narad_sqs::request::Action;
use narad_wire::limits::WAIT_MAX_MS;
use nix::sys::signal::Signal;
use stage::{BUDGET_BYTES, JOB_COUNT, Shape, Stage};
use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::mpsc;
use std::time::Instant;

const CALL_COUNT: usize = 200;
/// Near the limit of a record, with room for its key and headers.
const LARGE_JOB_BYTES: usize = 1_000_000;

#[derive(Clone, Copy, Debug)]
enum Call {
    Rpc(&'static str),
    Http(&'static str),
    Sqs(Action),
}

/// What has become of one call. Refusals have their code.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Outcome {
    Answered,
    Refused(String),
    /// The call has not got past the check of its parameters, and so has tested nothing.
    Invalid(String),
    Closed,
    Hung,
}

impl Outcome {
    fn of_failure(error: &io::Error) -> Self {
        match error.kind() {
            ErrorKind::WouldBlock | ErrorKind::TimedOut => Self::Hung,
            _ => Self::Closed,
        }
    }
}

impl Call {
    /// Those that read come before those that destroy, so that the stage is seldom built anew.
    fn all() -> impl Iterator<Item = Self> {
        let ways = Operation::WAYS.iter().map(|(way, _)| *way);
        let calls = ways.map(|way| match way.contains(' ') {
            true => Self::Http(way),
            false => Self::Rpc(way),
        });
        let go_calls = http::GO_ROUTES.map(Self::Http);
        go_calls
            .into_iter()
            .chain(calls)
            .chain(Action::ALL.map(Self::Sqs))
    }

    fn address(self, node: &Node) -> String {
        match self {
            Self::Rpc(_) => node.addr(),
            Self::Http(_) | Self::Sqs(_) => node.http_addr(),
        }
    }

    /// All that the client with this number sends.
    fn request(self, stage: &Stage, client: usize) -> Vec<u8> {
        match self {
            Self::Rpc(method) => rpc::requests(method, stage, client..client + 1),
            Self::Http(route) => http::request(route, stage, client),
            Self::Sqs(action) => sqs::request(action, stage),
        }
    }

    fn read_outcome(self, socket: &TcpStream) -> io::Result<Outcome> {
        match self {
            Self::Rpc(method) => rpc::read_outcome(method, socket),
            Self::Http(_) => http::read_response(socket).map(http::outcome),
            Self::Sqs(action) => Ok(sqs::outcome(action, http::read_response(socket)?)),
        }
    }
}

/// Whether a method or route needs a login, even on a node that requires none for the others.
fn needs_login(way: &str) -> bool {
    let mut ways = Operation::WAYS.iter();
    ways.any(|(known, operation)| *known == way && operation.always_requires_authorization())
}

fn connect(address: &str) -> TcpStream {
    let socket = TcpStream::connect(address).unwrap();
    socket.set_read_timeout(Some(PATIENCE)).unwrap();
    socket.set_write_timeout(Some(PATIENCE)).unwrap();
    socket
}

/// Sends a call over many connections. The node stands still meanwhile, so that the calls arrive
/// together however fast it is.
fn send_from_many_clients(call: Call, stage: &Stage) -> Vec<Outcome> {
    let node = stage.node();
    let requests = Vec::from_iter((0..CALL_COUNT).map(|client| call.request(stage, client)));

    node.pause();
    let sockets = Vec::from_iter(requests.iter().map(|request| {
        let mut socket = TcpStream::connect(call.address(node)).unwrap();
        socket.write_all(split(request).0).unwrap();
        socket
    }));

    let (sender, receiver) = mpsc::channel();
    std::thread::scope(|scope| {
        for (mut socket, request) in sockets.iter().zip(&requests) {
            let sender = sender.clone();
            scope.spawn(move || {
                // A node may refuse a request without reading all of it.
                let _ = socket.write_all(split(request).1);
                let outcome = call.read_outcome(socket);
                let _ = socket.shutdown(Shutdown::Both);
                sender.send(outcome.unwrap_or(Outcome::Closed)).unwrap();
            });
        }
        node.signal(Signal::SIGCONT);

        // A slow machine may take any time for the whole burst, as long as calls keep ending.
        let ended = std::iter::from_fn(|| receiver.recv_timeout(PATIENCE).ok());
        let mut outcomes = Vec::from_iter(ended.take(CALL_COUNT));
        outcomes.resize_with(CALL_COUNT, || Outcome::Hung);
        for socket in &sockets {
            let _ = socket.shutdown(Shutdown::Both);
        }
        outcomes
    })
}

/// The start of a request, which the socket of a node takes without being read, and the rest.
fn split(request: &[u8]) -> (&[u8], &[u8]) {
    request.split_at(request.len().min(4 << 10))
}

/// Sends more calls over one connection than may run there at a time.
fn send_from_one_client(call: Call, stage: &Stage) -> Vec<Outcome> {
    let Call::Rpc(method) = call else {
        unreachable!("only RPC has concurrent calls on a connection");
    };
    let mut socket = connect(&stage.node().addr());
    socket
        .write_all(&rpc::requests(method, stage, 0..CALL_COUNT))
        .unwrap();

    let read = |_| rpc::read_outcome(method, &socket);
    let outcomes: io::Result<_> = (0..CALL_COUNT).map(read).collect();
    outcomes.unwrap_or_else(|error| vec![Outcome::of_failure(&error)])
}

/// Sends one burst, and returns what was wrong with it.
fn check_burst(call: Call, stage: &Stage, send: fn(Call, &Stage) -> Vec<Outcome>) -> Vec<String> {
    stage.forget_peak();
    let started_at = Instant::now();

    let mut counts = BTreeMap::<Outcome, u64>::new();
    for outcome in send(call, stage) {
        *counts.entry(outcome).or_default() += 1;
    }
    let peak_bytes = stage.peak_bytes();
    let report = format!("{call:?}: {} MiB, {counts:?}", peak_bytes >> 20);
    println!("{:5} ms {report}", started_at.elapsed().as_millis());
    assert!(!counts.contains_key(&Outcome::Hung), "calls hang: {report}");

    // On a starved machine a client may read so late that the node takes it for stalled.
    let mut faults = Vec::new();
    let closed_count = counts.get(&Outcome::Closed);
    if closed_count.is_some_and(|count| *count > stage.stalled_connections()) {
        faults.push(format!("calls got no response: {report}"));
    }
    if counts
        .keys()
        .all(|outcome| matches!(outcome, Outcome::Invalid(_)))
    {
        faults.push(format!("this test needs parameters for {report}"));
    }
    if peak_bytes > BUDGET_BYTES + BUDGET_BYTES / 3 {
        faults.push(format!("too much memory: {report}"));
    }
    faults
}

fn check_bursts(
    shape: Shape,
    calls: impl Iterator<Item = Call>,
    send: fn(Call, &Stage) -> Vec<Outcome>,
) {
    let mut stage = Stage::start(shape);
    let mut faults = Vec::new();

    for call in calls {
        let burst_faults = check_burst(call, &stage, send);
        stage.wait_until_idle();
        stage.run_one_job();

        // What the allocator keeps of an excess would be blamed on the next calls.
        if !burst_faults.is_empty() {
            stage.restart();
        }
        faults.extend(burst_faults);
        stage.repair();
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

#[test]
fn every_call_with_many_topics_and_large_jobs() {
    let shape = Shape {
        name: "bursts-large",
        topic_count: 100,
        partition_count: 300,
        job_bytes: LARGE_JOB_BYTES,
        ..Shape::SMALL
    };
    check_bursts(shape, Call::all(), send_from_many_clients);
}

/// Each needs so much memory that a few which held some while they waited would stop all.
#[test]
fn descriptions_of_the_widest_topic_do_not_deadlock() {
    let shape = Shape {
        name: "bursts-widest",
        partition_count: PARTITIONS_MAX,
        ..Shape::SMALL
    };
    let calls = ["describeTopic", "listTopics"].map(Call::Rpc);
    check_bursts(shape, calls.into_iter(), send_from_many_clients);
}

#[test]
fn descriptions_share_the_read_of_the_oldest_job() {
    let stage = Stage::start(Shape {
        name: "bursts-ages",
        job_bytes: LARGE_JOB_BYTES,
        ..Shape::SMALL
    });
    let read_before = stage.disk_read_bytes();

    let outcomes = send_from_many_clients(Call::Rpc("describeTopic"), &stage);

    // The index of the topic's keys may read each job once meanwhile.
    let read_bytes = stage.disk_read_bytes() - read_before;
    assert!(outcomes.contains(&Outcome::Answered));
    assert!(
        read_bytes < 2 * JOB_COUNT * LARGE_JOB_BYTES as u64,
        "{read_bytes} bytes"
    );
}

#[test]
fn long_polls_that_are_woken_together_stay_within_the_budget() {
    let stage = Stage::start(Shape {
        name: "bursts-polls",
        partition_count: 100,
        wait_ms: WAIT_MAX_MS,
        job_bytes: LARGE_JOB_BYTES,
        ..Shape::SMALL
    });
    stage.succeed("POST /v1/topics/t/pause", "");
    (0..stage.shape.partition_count).for_each(|partition| stage.produce_batch(partition));
    let poll = Call::Rpc("consume");

    let faults = std::thread::scope(|scope| {
        let burst = scope.spawn(|| check_burst(poll, &stage, send_from_many_clients));
        wait_for("all polls wait", || {
            let used_bytes = stage
                .node()
                .metric("narad_memory_used_bytes{share=\"polls\"")?;
            (used_bytes == CALL_COUNT as u64 * MEMORY_PER_LONG_POLL_BYTES).then_some(())
        });
        stage.succeed("DELETE /v1/topics/t/pause", "");
        burst.join().unwrap()
    });
    assert!(faults.is_empty(), "{faults:?}");
}

/// Clients that have asked for a large replay, and read none of it. Returns once each has the start
/// of its response.
fn stalled_readers(stage: &Stage) -> Vec<TcpStream> {
    let call = "GET /v1/topics/t/records?partition=0&offset=0&max=100";
    let request = http::framed(call, "", "");

    let sockets = Vec::from_iter((0..CALL_COUNT / 2).map(|_| {
        let mut socket = connect(&stage.node().http_addr());
        socket.write_all(&request).unwrap();
        socket
    }));
    for socket in &sockets {
        wait_for("the response begins", || socket.peek(&mut [0]).ok());
    }
    sockets
}

#[test]
fn clients_that_stop_reading_keep_the_node_within_its_budget() {
    let stage = Stage::start(Shape {
        name: "bursts-stalled-memory",
        job_bytes: LARGE_JOB_BYTES,
        ..Shape::SMALL
    });

    let _readers = stalled_readers(&stage);

    let peak_bytes = stage.peak_bytes();
    assert!(peak_bytes < BUDGET_BYTES, "{} MiB", peak_bytes >> 20);
}

#[test]
fn clients_that_stop_reading_do_not_block_the_largest_description() {
    let stage = Stage::start(Shape {
        name: "bursts-stalled-wait",
        partition_count: PARTITIONS_MAX,
        job_bytes: LARGE_JOB_BYTES,
        ..Shape::SMALL
    });
    let _readers = stalled_readers(&stage);

    let describe = Call::Rpc("describeTopic");
    let mut socket = connect(&describe.address(stage.node()));
    socket.write_all(&describe.request(&stage, 0)).unwrap();

    assert_eq!(describe.read_outcome(&socket).unwrap(), Outcome::Answered);
}

#[test]
fn every_method_over_one_connection() {
    let methods = Call::all().filter(|call| matches!(call, Call::Rpc(_)));
    check_bursts(Shape::SMALL, methods, send_from_one_client);
}

mod long {
    use super::*;

    /// Here the descriptions alone would exceed the budget, if they were not counted.
    #[test]
    #[ignore = "takes long: scripts/long.sh runs it"]
    fn every_call_with_thousands_of_partitions() {
        let shape = Shape {
            name: "bursts-wide",
            topic_count: 1_000,
            partition_count: 5_000,
            ..Shape::SMALL
        };
        check_bursts(shape, Call::all(), send_from_many_clients);
    }
}
