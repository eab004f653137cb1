//! Addresses that change, and settings as people and container files write them.

use crate::client::with_client;
use crate::support::{Cluster, founders, free_ports, no_nodes, quick, wait_for};
use crate::{
    fails, json, move_to, narad, numbered, ok, produce, says, text, wait_consumed, with_topic,
};
use narad_core::ids::{NodeId, NodeIncarnation};
use narad_wire::pool::PeerPool;
use std::net::TcpListener;

/// Starts two founders and two nodes that joined at these ports.
fn restart_at(cluster: &mut Cluster, ports: [u16; 4]) {
    for (at, node) in cluster.nodes.iter_mut().enumerate() {
        node.relocate(ports[at]);
        match at {
            0 | 1 => node.set(
                "--peers",
                &format!("n1=127.0.0.1:{}, n2 = 127.0.0.1:{}", ports[0], ports[1]),
            ),
            _ => node.set("--join", &format!("127.0.0.1:{}", ports[0])),
        }
    }
    cluster.start_ready();
}

#[test]
fn all_nodes_get_new_addresses_at_once_and_then_each_other_s() {
    // No list names a majority of the four voters.
    let mut cluster = quick::founders("new-addresses", 2, &[]);
    let join = format!("--join={}", cluster.nodes[0].addr());
    cluster.add("n3", &[&join]);
    cluster.add("n4", &[&join]);
    let server = with_topic(&mut cluster);
    for id in ["n3", "n4"] {
        wait_for("it votes", || {
            cluster.nodes[0].member(id).filter(crate::support::votes)
        });
    }

    let lines = numbered("a", 50);
    produce(&server, "t", &lines);

    cluster.nodes.iter_mut().for_each(|node| node.kill());
    // Old addresses are silent, as those of another subnet.
    let silent = |addr: String| wait_for("the port is free", || silent_listener(&addr));
    let _silent: Vec<_> = cluster
        .nodes
        .iter()
        .map(|node| silent(node.addr()))
        .collect();

    let mut ports = [(); 4].map(|()| free_ports());
    restart_at(&mut cluster, ports);
    move_to(&cluster.nodes[0].addr(), "n4");

    cluster.nodes.iter_mut().for_each(|node| node.kill());
    ports.rotate_left(1);
    restart_at(&mut cluster, ports);
    wait_consumed(&cluster.nodes[0].addr(), "t", &lines);
}

/// A listener that never answers. It shares the port with what is left of a node's connections.
pub(crate) fn silent_listener(addr: &str) -> Option<TcpListener> {
    use nix::sys::socket::{self, AddressFamily, Backlog, SockFlag, SockType, SockaddrIn, sockopt};
    use std::os::fd::AsRawFd;
    let fd = socket::socket(
        AddressFamily::Inet,
        SockType::Stream,
        SockFlag::SOCK_CLOEXEC,
        None,
    )
    .ok()?;
    socket::setsockopt(&fd, sockopt::ReusePort, &true).ok()?;
    socket::bind(fd.as_raw_fd(), &addr.parse::<SockaddrIn>().ok()?).ok()?;
    socket::listen(&fd, Backlog::MAXCONN).ok()?;
    Some(fd.into())
}

#[test]
fn raft_messages_of_one_id_are_taken_from_one_process_at_a_time() {
    let mut cluster = founders("one-speaker", 2, &[]);
    let server = with_topic(&mut cluster);

    let second_is_heard = || {
        let addr = server.clone();
        with_client(Vec::new(), |_| async move {
            let pool = PeerPool::for_control_plane(NodeId("n2".into()), NodeIncarnation(7));
            let mut call = pool
                .peer(&NodeId("n1".into()), &addr)
                .await
                .unwrap()
                .raft_request();
            // What founders ask each other: it changes nothing.
            call.get().set_kind(1_000);
            !call
                .send()
                .promise
                .await
                .unwrap()
                .get()
                .unwrap()
                .has_error()
        })
    };

    wait_for("the second is refused", || {
        (!second_is_heard()).then_some(())
    });
    cluster.nodes[1].kill();
    wait_for("the second is heard", || second_is_heard().then_some(()));
}

#[test]
fn a_client_is_told_what_is_wrong_with_its_address() {
    let mut cluster = founders("wrong-address", 1, &[]);
    let server = with_topic(&mut cluster);
    let port = cluster.nodes[0].port;
    let list = ["topic", "list"];
    says(
        &fails(&format!("http://{server}"), &list),
        &["without http://"],
    );
    says(
        &fails(&format!("127.0.0.1:{}", port + 2), &list),
        &["HTTP port", "--listen"],
    );
    says(
        &fails(&format!("[::1]:{port}"), &list),
        &["IPv4 only", &server],
    );
    ok(
        &format!(" 127.0.0.1:{} , localhost:{port},", port + 3),
        &list,
    );
}

#[test]
fn a_check_takes_units_a_tilde_and_empty_variables_and_touches_nothing() {
    let home = no_nodes("check");
    let settings = "\u{feff}node_id = 'a'\r\ndata_dir = '~/data'\nlisten = 'localhost:7000'\njoin = ['127.0.0.1:1, 127.0.0.1:2']\n\
                    segment_bytes = '64 MiB'\nscrub_every_ms = '7d'\nscrub_bytes_per_s = '1MiB/s'\n\
                    allow_volatile_disk = true\n";
    std::fs::write(home.dir.join("narad.toml"), settings).unwrap();

    let help = ok("", &["serve", "--help"]);
    let variables = help
        .split([' ', '='])
        .filter(|word| word.starts_with("NARAD_"));
    assert!(variables.clone().count() > 30);

    let check = |more: &[&str]| {
        let mut command = narad("", &["serve", "--check", "--config=~/narad.toml"]);
        command
            .args(more)
            .env("HOME", &home.dir)
            .env("NARAD_LOG", "")
            .envs(variables.clone().map(|name| (name, "")));
        let ended = command.output().unwrap();
        (ended.status.code(), text(&ended))
    };

    let (code, told) = check(&[]);
    let data = home.dir.join("data");
    says(
        &told,
        &[
            "can be used",
            data.to_str().unwrap(),
            "localhost:7000 is served at",
        ],
    );
    assert!(code == Some(0) && !data.exists());

    assert_eq!(check(&["--data-dir=~somebody/data"]).0, Some(2));
    assert_eq!(check(&["--dead-after-ms=1s"]).0, Some(2));
    assert_eq!(check(&["--data-dir=~"]).0, Some(1), "it holds other things");
}

#[test]
fn a_topic_is_made_in_the_first_moment_of_a_cluster_and_json_is_exact() {
    let mut cluster = founders("first-moment", 3, &[]);
    let server = cluster.nodes[0].addr();
    cluster.nodes[0].start();
    wait_for("it listens", || std::net::TcpStream::connect(&server).ok());

    let create = [
        "topic",
        "create",
        "t",
        "--partitions",
        "1",
        "--retention-ms",
        "7d",
        "--timeout",
        "1m",
    ];
    let mut early = narad(&server, &create).spawn().unwrap();
    cluster.nodes[1].start();
    cluster.nodes[2].start();
    assert!(early.wait().unwrap().success());
    cluster.wait_ready();

    produce(&server, "t", &numbered("a", 5));
    for node in &cluster.nodes {
        let full = |list: serde_json::Value| {
            (list["topics"][0]["partitions"][0]["hwm"] == 5).then_some(())
        };
        wait_for("the lists have the figures", || {
            full(json(&node.addr(), &["topic", "list"])).and(full(node.get("/v1/topics")?))
        });
        assert!(
            node.member(&node.id).unwrap()["incarnation"]
                .as_u64()
                .unwrap()
                < 1 << 53
        );
    }
}
