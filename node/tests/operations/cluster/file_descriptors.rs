//! Clients that want more descriptors than a node has.

use crate::support::{Node, founders, wait_for};
use crate::{json, run, says, words};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;

const OPEN_FILES: usize = 400;
/// With three files each, these alone would take the last quarter and more.
const PARTITIONS: usize = 50;

/// Sends a request over a connection that stays open, and returns the status line.
fn post(connection: &mut BufReader<TcpStream>, path: &str) -> String {
    let request = format!("POST {path} HTTP/1.1\r\nHost: narad\r\nContent-Length: 1\r\n\r\nx");
    connection.get_mut().write_all(request.as_bytes()).unwrap();

    let lines = connection.by_ref().lines().map(Result::unwrap);
    let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    let length = head
        .iter()
        .find_map(|line| line.strip_prefix("Content-Length: "));
    let mut body = vec![0; length.map_or(0, |length| length.parse().unwrap())];
    connection.read_exact(&mut body).unwrap();

    head[0].clone()
}

/// Opens as many silent connections as the node may have files.
fn crowd(node: &Node) -> Vec<TcpStream> {
    let connect = |_| TcpStream::connect(node.addr()).unwrap();

    (0..OPEN_FILES).map(connect).collect()
}

#[test]
fn members_and_probes_get_through_while_clients_and_logs_hold_all_they_may() {
    narad_base::process::files::raise_open_file_limit();
    let mut cluster = founders("descriptors", 1, &[]);
    cluster.nodes[0].starter = vec!["prlimit".into(), format!("--nofile={OPEN_FILES}")];
    cluster.start_ready();
    let server = cluster.nodes[0].addr();
    run(
        &server,
        &format!("topic create t --partitions {PARTITIONS}"),
    );

    // Logs that come first leave less to the clients. Clients that come first must not push the
    // logs over the limit.
    let node = &cluster.nodes[0];
    let mut producer = BufReader::new(TcpStream::connect(("127.0.0.1", node.port + 2)).unwrap());
    let mut produce = |partition| {
        let status = post(
            &mut producer,
            &format!("/v1/topics/t/produce?partition={partition}"),
        );
        says(&status, &["202"]);
    };
    produce(0);
    let _first = crowd(node);
    wait_for("it says what is wrong", || {
        node.log().find("limit of open files")
    });
    (0..PARTITIONS).for_each(&mut produce);
    let _second = crowd(node);

    // While the crowd still arrives, it may displace a connection.
    for probe in ["/healthz", "/readyz", "/metrics"] {
        assert_eq!(wait_for(probe, || node.http("GET", probe)).0, 200);
    }
    let (_, body) = wait_for("a new client is refused", || {
        let answer = node.send("POST", "/v1/topics/t/produce?partition=1", "", "x");
        answer.filter(|(status, _)| *status == 503)
    });
    says(&body, &["busy", "open files"]);

    // Each of these takes another kind of connection: to the control core, for the members, and to
    // a shard.
    cluster.add("n2", &[&format!("--join={server}")]);
    cluster.node("n2").start_ready();
    let other = cluster.node("n2").addr();
    wait_for("the leader tells n2 of the members", || {
        (json(&other, &words("cluster members"))["local"] == false).then_some(())
    });

    // This is more than a stranger may send.
    let large = "x".repeat(200_000);
    let path = "/v1/topics/t/produce?partition=0";
    assert_eq!(
        cluster.nodes[1].send("POST", path, "", &large).unwrap().0,
        202
    );
    wait_for("the owner has the record", || {
        (cluster.nodes[1].get("/v1/topics/t")?["partitions"][0]["hwm"] == 3).then_some(())
    });

    let log = cluster.nodes[0].log();
    assert!(!log.contains("Too many open files"), "{log}");
}
