//! A node that starts before its name and its address exist, as after a power cut.

use crate::support::{founders, wait_for};
use std::process::Command;

/// Gives the node a network with only loopback, and the hosts file `$0`.
const ISOLATE: &str = r#"ip link set lo up && mount --bind "$0" /etc/hosts && exec "$@""#;

#[test]
fn a_node_that_has_run_before_waits_for_both_and_a_new_one_does_not_as_root() {
    narad_launch::skip_without!(Root);
    let mut cluster = founders("late-network", 1, &["--insecure"]);
    let hosts = cluster.dir.join("hosts");
    std::fs::write(&hosts, "").unwrap();
    let node = &mut cluster.nodes[0];
    let addr = format!("queue1.test:{}", node.port);

    let go_late = |node: &mut crate::support::Node| {
        let starter = [
            "unshare",
            "-nm",
            "sh",
            "-c",
            ISOLATE,
            hosts.to_str().unwrap(),
        ];
        node.starter = starter.map(String::from).into();
        node.set("--listen", &addr);
        node.set("--peers", &format!("n1={addr}"));
    };

    go_late(node);
    node.start();
    assert_eq!(node.wait_end().code(), Some(2));

    node.starter.clear();
    node.relocate(node.port);
    node.set("--peers", &format!("n1={}", node.addr()));
    node.start_ready();
    assert!(node.stop().success());

    go_late(node);
    let earlier_bytes = node.log().len();
    node.start();
    let wait_logged = |part| wait_for(part, || node.log()[earlier_bytes..].find(part));
    wait_logged("this machine can resolve");

    std::fs::write(&hosts, "10.9.0.1 queue1.test\n").unwrap();
    wait_logged("bring up the interface");

    let mut add_address = Command::new("nsenter");
    add_address.args(["-n", "-t", &node.pid().to_string()]);
    add_address.args("ip addr add 10.9.0.1/32 dev lo".split(' '));
    assert!(add_address.status().unwrap().success());
    wait_logged("the metadata is confirmed");
}
