//! A client that is too busy to read keeps its connection, and one that has vanished loses it.

use crate::client::{one_node, text, topic, with_client};
use crate::support::wait_for;
use narad_wire::limits::{TCP_BACKOFF_MAX_MS, TCP_USER_TIMEOUT_MS};
use narad_wire::rpc::Link;
use narad_wire::runtime::{Glommio, Socket, tasks};
use nix::libc;
use std::io::{Read, Write};
use std::os::fd::{AsRawFd, RawFd};
use std::time::{Duration, Instant};

/// Far more than a receive buffer takes.
const RECORD_BYTES: usize = 1_000_000;

/// Makes the kernel drop every packet for the socket, as if its machine were gone.
///
/// The socket demands a time to live that no packet has. A socket filter would do the same, but
/// some kernels allow that only to root.
fn vanish(socket: RawFd) {
    let min_ttl: libc::c_int = 255;
    let from = (&raw const min_ttl).cast();
    let len = size_of_val(&min_ttl) as u32;

    // SAFETY: the kernel copies the value, which outlives the call.
    let code = unsafe { libc::setsockopt(socket, libc::IPPROTO_IP, libc::IP_MINTTL, from, len) };
    assert_eq!(code, 0, "{}", std::io::Error::last_os_error());
}

/// A connection without keep-alive probes, which the node has answered once.
async fn connect(addr: &str) -> (Link, RawFd, u16) {
    let stream = glommio::net::TcpStream::connect(addr).await.unwrap();
    let socket = stream.as_raw_fd();
    let port = stream.local_addr().unwrap().port();
    let (link, driver) = Link::over(Glommio, Socket::from(stream));
    tasks::spawn(driver).detach();
    link.node().info_request().send().promise.await.unwrap();
    (link, socket, port)
}

/// Whether the node's end of a connection is established.
fn is_open(node_port: u16, client_port: u16) -> bool {
    let sockets = std::fs::read_to_string("/proc/net/tcp").unwrap();
    sockets.contains(&format!(":{node_port:04X} 0100007F:{client_port:04X} 01 "))
}

#[test]
fn a_busy_reader_outlasts_peers_that_vanish_idle_or_with_unread_answers() {
    let (mut cluster, addrs) = one_node("busy-readers", &[]);
    let node = cluster.nodes.remove(0);
    with_client(addrs.clone(), async move |client| {
        topic(&client, "jobs", 1, Default::default()).await;
        let mut links = Vec::new();
        for _ in 0..4 {
            links.push(connect(&addrs[0]).await);
        }
        let poll = |at: usize| {
            let mut request = links[at].0.node().consume_request();
            request.get().set_topic("jobs");
            request.get().set_wait_ms(60_000);
            request.get().set_max_records(1);
            request.get().set_visibility_ms(600_000);
            request.send().promise
        };
        let busy = poll(0);
        let _full = poll(1);
        let _unacknowledged = poll(2);
        // Calls are read in order, so the polls are parked behind these answers.
        for (link, _, port) in &links {
            assert!(is_open(node.port, *port));
            link.node().info_request().send().promise.await.unwrap();
        }

        // From here on the executor is blocked, so nothing is read.
        vanish(links[2].1);
        vanish(links[3].1);
        with_client(addrs.clone(), async |client| {
            let records = vec![text(&"x".repeat(RECORD_BYTES)); 3];
            client.produce_once("jobs", &records, None).await.unwrap();
        });
        let mut http = std::net::TcpStream::connect(("127.0.0.1", node.port + 2)).unwrap();
        let request = "GET /v1/topics/jobs/records?partition=0 HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";
        http.write_all(request.as_bytes()).unwrap();
        wait_for("the answers are sent", || {
            let topic = node.get("/v1/topics/jobs")?;
            (topic["partitions"][0]["in_flight"].as_u64()? >= 2).then_some(())
        });
        let busy_until = Instant::now()
            + Duration::from_millis((TCP_USER_TIMEOUT_MS + TCP_BACKOFF_MAX_MS).into());
        vanish(links[1].1);
        wait_for("the vanished peers are found", || {
            links[1..]
                .iter()
                .all(|(.., port)| !is_open(node.port, *port))
                .then_some(())
        });
        std::thread::sleep(busy_until.saturating_duration_since(Instant::now()));

        let mut body = Vec::new();
        http.read_to_end(&mut body).unwrap();
        assert!(body.len() > 3 * RECORD_BYTES, "{} bytes", body.len());
        let answer = busy.await.unwrap();
        assert_eq!(answer.get().unwrap().get_records().unwrap().len(), 1);
    });
}
