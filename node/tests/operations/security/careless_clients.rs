//! Every kind of careless client at once, beside a well-behaved user and a move.

use super::{Secure, cert, done};
use crate::support::{founders, wait_for};
use capnp::traits::HasTypeId;
use capnp_rpc::rpc_capnp::message;
use narad_core::access::Principal;
use narad_schema::client_capnp::node;
use narad_wire::tls::rustls::{ClientConnection, StreamOwned};
use std::io::Write;
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const BUDGET_BYTES: u64 = 512 << 20;

fn framed(fill: impl FnOnce(message::Builder<'_>)) -> Vec<u8> {
    let mut message = capnp::message::Builder::new_default();
    fill(message.init_root());
    capnp::serialize::write_message_to_words(&message)
}

/// The start of a connection, and so many calls of the method with this ordinal.
fn calls(count: u32, method: u16, fill: impl Fn(capnp::any_pointer::Builder<'_>)) -> Vec<u8> {
    let frames = (1..=count).flat_map(|id| {
        framed(|message| {
            let mut call = message.init_call();
            call.set_question_id(id);
            call.set_interface_id(node::Client::TYPE_ID);
            call.set_method_id(method);
            call.reborrow().init_target().init_promised_answer();
            fill(call.init_params().init_content());
        })
    });
    framed(|message| message.init_bootstrap().set_question_id(0))
        .into_iter()
        .chain(frames)
        .collect()
}

/// What each connection of one kind sends before it falls silent. It reads nothing.
struct Habit {
    user: &'static str,
    is_http: bool,
    connections: usize,
    bytes: Vec<u8>,
}

fn endless_polls() -> Habit {
    let polls = calls(1_024, 2, |params| {
        let mut params = params.init_as::<node::consume_params::Builder<'_>>();
        params.set_topic("bad.empty");
        params.set_wait_ms(60_000);
    });
    Habit {
        user: "bad2",
        is_http: false,
        connections: 4,
        bytes: polls,
    }
}

fn habits() -> Vec<Habit> {
    let acks = calls(100, 3, |params| {
        let mut params = params.init_as::<node::ack_params::Builder<'_>>();
        params.set_topic("bad.big");
        params.init_leases(10_000);
    });
    let replays = calls(40, 6, |params| {
        let mut params = params.init_as::<node::replay_params::Builder<'_>>();
        params.set_topic("bad.big");
        params.set_max_bytes(4 << 20);
    });

    let half_a_call = [&[0, 0, 0, 0, 0, 0, 8, 0], &vec![0; 4_000_000][..]].concat();
    let upload =
        "POST /v1/topics/bad.big/records HTTP/1.1\r\nHost: x\r\nContent-Length: 8388608\r\n\r\n";
    let upload = (upload.to_owned() + &" ".repeat(8_000_000)).into_bytes();
    let gets = |path| {
        format!("GET {path} HTTP/1.1\r\nHost: x\r\n\r\n")
            .repeat(200)
            .into_bytes()
    };

    let all = [
        ("bad1", false, 2, acks),
        ("bad1", false, 20, replays),
        ("bad2", false, 20, half_a_call),
        ("bad2", true, 20, upload.clone()),
        ("idle", true, 20, upload),
        (
            "bad1",
            true,
            20,
            gets("/v1/topics/bad.big/records?partition=0"),
        ),
        ("idle", true, 20, gets("/v1/topics")),
        ("idle", false, 100, Vec::new()),
        ("gone", false, 100, Vec::new()),
    ];
    all.map(|(user, is_http, connections, bytes)| Habit {
        user,
        is_http,
        connections,
        bytes,
    })
    .into()
}

/// Opens the connections of a habit, and returns those that the node has not refused.
fn indulge(secure: &Secure, habit: &Habit, scale: usize) -> Vec<TcpStream> {
    let tls = secure.tls(Principal::User {
        name: habit.user.into(),
        secret: None,
    });
    let port = secure.cluster.nodes[0].port + if habit.is_http { 2 } else { 0 };
    let open = |_| {
        let socket = TcpStream::connect(("127.0.0.1", port)).ok()?;
        socket
            .set_read_timeout(Some(crate::support::PATIENCE))
            .ok()?;
        socket
            .set_write_timeout(Some(Duration::from_millis(30)))
            .ok()?;
        let name = "localhost".try_into().unwrap();
        let session = ClientConnection::new(tls.current().client.clone(), name).unwrap();
        let mut stream = StreamOwned::new(session, socket);
        stream.conn.complete_io(&mut stream.sock).ok()?;
        // The node stops reading sooner or later, and a write that blocks also waits for input.
        stream
            .sock
            .set_read_timeout(Some(Duration::from_millis(30)))
            .ok()?;
        let _ = stream.write_all(&habit.bytes);
        Some(stream.sock)
    };
    (0..habit.connections * scale).filter_map(open).collect()
}

/// One job over each interface. The command line would hide a `busy`, and HTTP does not.
fn work(secure: &Secure, token: &str) {
    let call = |way: &str, body: &str| {
        // Whether a node stands still for two seconds depends on the machine. Any other refusal
        // fails the test.
        let (status, answer) = wait_for("the end of a stall", || {
            let (status, answer) = secure.http(token, way, body);
            (!answer.contains("this node stood still")).then_some((status, answer))
        });
        assert!(status < 300, "{way}: {status} {answer}");
        answer
    };
    call("POST /v1/topics/good/produce", &"1".repeat(100_000));
    let leased = call("POST /v1/topics/good/leases?wait=20s", "");
    call("POST /v1/topics/good/acks", &leased);
    call("GET /v1/topics/good/consume?wait=10ms", "");
    done(&mut secure.user(token, "produce good --count 1 --size 100KiB"));
    done(&mut secure.user(token, "consume good --count 1 --follow"));
}

fn bad_neighbours(scale: usize) {
    narad_base::process::files::raise_open_file_limit();
    let name = format!("access-neighbours-{scale}");
    let secure = Secure::start_with(&name, 2, &[("NARAD_MEMORY", "512MiB")]);
    let root = secure.root("user add root admin --token");
    let operator = |line: &str| secure.user(&root, line);
    for user in ["bad1 admin:bad.*", "bad2 admin:bad.*", "idle", "gone"] {
        secure.root(&format!("user add {user} --no-password"));
        cert(&secure.certs, &format!("user {}", &user[..4]));
    }
    secure.root("user delete gone");
    let token = secure.root("user add good admin:good --token");
    for topic in ["good", "bad.big", "bad.empty"] {
        secure.root(&format!("topic create {topic} --partitions 1"));
        Secure::move_topic(topic, "n1", operator);
    }
    let partitions = 20 * scale;
    secure.root(&format!("topic create bad.wide --partitions {partitions}"));
    secure.move_to("n1", operator);
    secure.root("produce bad.big --count 8 --size 1000000");
    secure.root("produce t --count 20 --size 1000000");

    let is_over = AtomicBool::new(false);
    let secure = &secure;
    let node = &secure.cluster.nodes[0];
    let metrics = || node.http("GET", "/metrics").unwrap().1;
    let was_short = |share: &str| {
        let series = format!("narad_memory_shortages_total{{share=\"{share}\"}} ");
        !metrics().split_once(&series).unwrap().1.starts_with('0')
    };
    let jobs = std::thread::scope(|scope| {
        let worker = scope.spawn(|| {
            let turns = std::iter::repeat_with(|| work(secure, &token));
            turns
                .take_while(|()| !is_over.load(Ordering::Relaxed))
                .count()
        });
        let neighbours = scope.spawn(|| {
            // The polls go first: once their user's other calls fill its share of requests, the
            // node reads no more of them.
            let _pollers = indulge(secure, &endless_polls(), scale);
            wait_for("a shortage of polls", || was_short("polls").then_some(()));

            let start = |habit| scope.spawn(move || indulge(secure, &habit, scale));
            let neighbours: Vec<_> = habits().into_iter().map(start).collect();
            for partition in 0..partitions {
                secure.root(&format!(
                    "produce bad.wide --partition {partition} --count 2 --size 1000000"
                ));
            }
            let _held: Vec<_> = neighbours
                .into_iter()
                .map(|neighbour| neighbour.join().unwrap())
                .collect();
            secure.move_to("n2", operator);
        });
        let ended = neighbours.join();
        is_over.store(true, Ordering::Relaxed);
        ended.and(worker.join()).unwrap()
    });
    let peak = crate::peak_bytes(node.pid());
    println!("peak: {} MiB, beside {jobs} rounds of jobs", peak >> 20);
    assert!(jobs > 0 && peak <= BUDGET_BYTES / 5 * 6);
    for share in ["requests", "answers", "polls"] {
        assert!(was_short(share), "{share}");
        // Whatever the connections held is returned.
        let series = format!("narad_memory_used_bytes{{share=\"{share}\"}} ");
        wait_for(&series, || {
            let used: u64 = metrics()
                .split_once(&series)?
                .1
                .lines()
                .next()?
                .parse()
                .ok()?;
            (used < 1 << 20).then_some(())
        });
    }
    crate::says(
        &node.log(),
        &["a share of the memory is short", "user:bad1"],
    );
}

#[test]
fn bad_neighbours_stay_within_the_budget_and_fail_nobody_else() {
    bad_neighbours(1);
}

mod long {
    #[test]
    #[ignore = "takes long: scripts/long.sh runs it"]
    fn ten_times_the_bad_neighbours_stay_within_the_same_budget() {
        super::bad_neighbours(10);
    }
}

#[test]
fn a_poll_whose_client_has_left_returns_its_share() {
    let mut cluster = founders("access-left", 1, &[]);
    crate::with_topic(&mut cluster);
    let node = &cluster.nodes[0];
    let has_polls = || {
        !node
            .http("GET", "/metrics")
            .unwrap()
            .1
            .contains("narad_memory_used_bytes{share=\"polls\"} 0\n")
    };
    wait_for("no polls", || (!has_polls()).then_some(()));
    let mut client = TcpStream::connect(("127.0.0.1", node.port + 2)).unwrap();
    client
        .write_all(b"GET /v1/topics/t/consume?wait=60s HTTP/1.1\r\nHost: x\r\n\r\n")
        .unwrap();
    wait_for("the poll", || has_polls().then_some(()));
    drop(client);
    wait_for("its end", || (!has_polls()).then_some(()));
    // A poll that runs to its end is counted.
    let metrics = node.http("GET", "/metrics").unwrap().1;
    assert!(
        !metrics.contains("narad_consume_seconds_count{outcome=\"Empty\"} 1"),
        "{metrics}"
    );
}
